//! The object of a mirrored checkpoint that holds what a bucket cannot: symlinks, directories, modes and times.
//!
//! It has one JSON [`Entry`] on each line. This is a stored format.

use std::fs::Permissions;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use holdfast_checkpoint::archive::Entry;

use crate::bucket::key_name;
use crate::tree::{self, Dir, Kind};

pub(crate) const NAME: &str = ".holdfast-tree.jsonl";
/// In a symlink's target, it stands for the run's directory on its node.
pub(crate) const RUN: &str = "/$HOLDFAST_RUN";
/// Both limits bound the memory that a tenant's bucket can claim.
pub(crate) const BYTES_MAX: usize = 256 << 20;
const ENTRIES_MAX: usize = 1_000_000;
/// The disk space of a directory or a symlink.
const BLOCK_BYTES: u64 = 4096;

pub(crate) fn encode(entries: &[Entry]) -> io::Result<Vec<u8>> {
    let lines = entries.iter().map(|entry| Ok(serde_json::to_string(entry)? + "\n"));
    lines.collect::<io::Result<String>>().map(String::into_bytes)
}

pub(crate) fn decode(text: &[u8]) -> io::Result<Vec<Entry>> {
    let lines = serde_json::Deserializer::from_slice(text)
        .into_iter()
        .take(ENTRIES_MAX + 1);
    match lines.collect::<Result<Vec<_>, _>>()? {
        entries if entries.len() <= ENTRIES_MAX && text.len() <= BYTES_MAX => Ok(entries),
        _ => Err(io::Error::other("the manifest is too large")),
    }
}

/// If the input at `path` is a mirrored checkpoint, replaces its manifest with the entries that it lists. `admit`
/// checks for disk space.
pub fn apply(work: &Dir, path: &str, run: &Path, admit: &dyn Fn(u64) -> io::Result<()>) -> io::Result<()> {
    let Ok(file) = work.read(&Path::new(path).join(NAME)) else {
        return Ok(());
    };
    let (root, mut text) = (work.descend(path.as_ref())?, Vec::new());
    file.take(BYTES_MAX as u64 + 1).read_to_end(&mut text)?;
    for entry in decode(&text).map_err(|error| crate::failed(NAME, &error))? {
        admit(BLOCK_BYTES)?;
        restore(&root, &entry, run).map_err(|error| crate::failed(format!("{NAME} lists {}", entry.path), &error))?;
    }
    root.remove(NAME.as_ref())
}

fn restore(root: &Dir, entry: &Entry, run: &Path) -> io::Result<()> {
    let path = Path::new(&entry.path);
    let write = |kind, content: &mut dyn Read| {
        root.write(
            &tree::Entry {
                path: path.to_owned(),
                mode: entry.mode,
                modified_s: 0,
                kind,
            },
            content,
        )
    };
    if let Some(target) = &entry.link {
        let moved = Path::new(target).strip_prefix(RUN).map(|rest| run.join(rest));
        return write(Kind::Link(moved.unwrap_or_else(|_| target.into())), &mut io::empty());
    }
    if entry.path.ends_with('/') {
        return write(Kind::Directory, &mut io::empty());
    }
    let key = key_name(path);
    if key != entry.path {
        write(Kind::File(entry.bytes), &mut root.read(key.as_ref())?)?;
        root.remove(key.as_ref())?;
    }
    let file = root.read(path)?;
    file.set_modified(UNIX_EPOCH + Duration::from_nanos(entry.modified_ns))?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o777))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn applied(manifest: &str) -> io::Result<tempfile::TempDir> {
        let work = tempfile::tempdir()?;
        fs::create_dir(work.path().join("in"))?;
        for (path, content) in [(NAME, manifest), ("w", "1"), ("../outside", "2")] {
            fs::write(work.path().join("in").join(path), content)?;
        }
        apply(&Dir::open(work.path(), None)?, "in", "/new".as_ref(), &|_| Ok(())).map(|()| work)
    }

    #[test]
    fn a_stored_manifest_is_applied() {
        let manifest = r#"{"path":"w","mode":2541,"bytes":1,"modified_ns":7000000001}
            {"path":"empty/","mode":448}
            {"path":"last","mode":511,"link":"/$HOLDFAST_RUN/checkpoints/w"}"#;
        let work = applied(manifest).unwrap();
        let at = |path| work.path().join("in").join(path);
        let file = at("w").metadata().unwrap();
        assert_eq!((file.mode() & 0o7777, file.mtime(), file.mtime_nsec()), (0o755, 7, 1));
        assert_eq!(at("last").read_link().unwrap(), Path::new("/new/checkpoints/w"));
        assert!(at("empty").is_dir() && !at(NAME).exists());
    }

    #[test]
    fn a_missing_file_and_a_path_outside_the_input_are_rejected() {
        let through_link = r#"{"path":"up","link":".."} {"path":"up/outside"}"#;
        for manifest in [r#"{"path":"absent"}"#, r#"{"path":"../outside"}"#, through_link] {
            assert!(applied(manifest).is_err(), "{manifest}");
        }
    }
}
