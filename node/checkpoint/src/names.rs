//! Classifies file names: step numbers, temporary files, pointers and weights.

/// Written into a directory by `holdfast checkpoint commit`.
pub(crate) const COMMIT_MARKER: &str = ".holdfast-commit";
pub(crate) const ORBAX_TEMPORARY: &str = ".orbax-checkpoint-tmp";
pub(crate) const TRAINER_STATE: &str = "trainer_state.json";
/// The directory into which possibly incomplete saves are restored. Nothing in it counts as a step.
pub(crate) const INCOMPLETE: &str = ".incomplete/";
/// The metadata file's path in a shard. A workload's entry of that name is never stored.
pub(crate) const METADATA: &str = "\u{fffd}metadata";
/// Longest name or warning in the log.
const TEXT_CHARS: usize = 500;

/// Removes control characters and truncates, so that the state machine accepts the text.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ").chars().take(TEXT_CHARS).collect()
}

pub(crate) fn is_within(path: &str, directories: &[String]) -> bool {
    directories.iter().any(|directory| path.starts_with(directory))
}

/// Splits a path into its directory, with the trailing slash, and its last component.
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |at| at + 1))
}

pub(crate) fn extension(path: &str) -> &str {
    split(path).1.rsplit_once('.').map_or("", |(_, extension)| extension)
}

/// The number that follows `keyword`: 40 in `epoch=1-step=40.ckpt` for `step`.
pub(crate) fn number_after(name: &str, keyword: &str) -> Option<u64> {
    let rest = name.rsplit_once(keyword)?.1.trim_start_matches(['-', '_', '=', '.']);
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// The step in a name. With `maybe_rank`, names such as `ckpt_1.pt` have none, because ranks are numbered that way too.
pub(crate) fn step(name: &str, maybe_rank: bool) -> Option<u64> {
    // Accelerate numbers its registered objects that way.
    let is_index = maybe_rank || name.starts_with("custom_checkpoint_");
    let ambiguous = ["checkpoint", "ckpt"].into_iter().filter(|_| !is_index);
    ["step", "iteration", "iter", "epoch"]
        .into_iter()
        .chain(ambiguous)
        .find_map(|keyword| number_after(name, keyword))
}

/// The step of a directory of the manifest protocol: `step-40` or `step-000040`, at the top level.
pub(crate) fn manifest_step(directory: &str) -> Option<u64> {
    directory.strip_prefix("step-")?.strip_suffix('/')?.parse().ok()
}

pub(crate) fn without_digits(name: &str) -> String {
    name.replace(|letter: char| letter.is_ascii_digit(), "")
}

/// The name that a temporary file or directory will be renamed to.
pub(crate) fn final_name(name: &str) -> Option<&str> {
    let suffixes = [".tmp", "_tmp", "-tmp", ".temp", ".part", ".partial", ".incomplete"];
    let orbax = name.split_once(ORBAX_TEMPORARY).map(|(name, _)| name);
    orbax
        .or_else(|| suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)))
        .or_else(|| name.strip_prefix("tmp-"))
}

/// A small file that names the newest checkpoint, such as DeepSpeed's `latest`.
pub(crate) fn is_pointer(name: &str) -> bool {
    (name.starts_with("latest") || name.starts_with("last_checkpoint")) && matches!(extension(name), "" | "txt")
}

pub(crate) fn is_weights(path: &str) -> bool {
    matches!(
        extension(path),
        "pt" | "pth"
            | "ckpt"
            | "bin"
            | "safetensors"
            | "distcp"
            | "npy"
            | "npz"
            | "pkl"
            | "h5"
            | "keras"
            | "msgpack"
            | "tar"
    )
}
