//! Model lookup and GPU selection, shared by `fit`, `finetune` and `service create --model`.

mod hub;
pub(super) mod market;
pub(super) mod preflight;
pub(super) mod volume;

use std::ffi::OsString;
use std::io::Read;
use std::path::{Path, PathBuf};

use holdfast_base::text;
use holdfast_model::architecture::{Architecture, Basis};
use holdfast_model::config;
use holdfast_model::sizing::CONTEXT_MAX;
use holdfast_model::weights::{self, HEAD_BYTES};
use holdfast_proto::download::MODELS_VARIABLE;
use serde_json::Value;

use self::volume::{Location, Scope};
use super::error::CliError;
use super::lease::LeaseArgs;
use super::terminal::Console;

/// Configs with a list of every quantised module reach a megabyte.
const CONFIG_BYTES_MAX: u64 = 16 << 20;
/// Where NVIDIA's checkpoints state their format.
const QUANT_CONFIG: &str = "hf_quant_config.json";
const ADAPTER_CONFIG: &str = "adapter_config.json";
pub(super) const OFFLINE: &str = "HF_HUB_OFFLINE";

/// Where a model's weights are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Weights {
    Hub(String),
    Directory(PathBuf),
    /// A location in a volume, with the names and sizes of the weight files.
    Volume(Box<Location>, Vec<(String, u64)>),
    /// Only a config was given.
    Absent,
}

pub(super) struct Model {
    pub(super) architecture: Architecture,
    pub(super) weights: Weights,
    /// The directory and rank of a LoRA adapter, whose base model the other fields describe.
    pub(super) adapter: Option<(PathBuf, u32)>,
    config: Value,
    /// Why the config alone gives no exact size.
    sizing_error: Option<String>,
}

/// A local file and its path in an upload.
pub(super) type Files = Vec<(PathBuf, PathBuf)>;

/// Parses a token count, such as a context length: `8192`, `128k`, `1M` or `1,000,000`. As in vLLM, `k` and `m` are
/// decimal and `K` and `M` binary.
pub(super) fn tokens(text: &str) -> Result<u32, String> {
    let text = text.trim().replace([',', '_'], "");
    let units = [('k', 1e3), ('K', 1_024.0), ('m', 1e6), ('M', 1_048_576.0)];
    let with_unit = units
        .iter()
        .find_map(|(suffix, unit)| Some((text.strip_suffix(*suffix)?, *unit)));
    let (number, unit) = with_unit.unwrap_or((&text, 1.0));
    let count = number.parse::<f64>().ok().map(|number| number * unit);
    let count = count.filter(|count| (1.0..=f64::from(CONTEXT_MAX)).contains(count));
    count
        .map(|count| count as u32)
        .ok_or_else(|| "expected 1 to 16M tokens, such as 8192 or 128K".to_owned())
}

/// In commands that size a model, renames `--context` to `--context-length` if its value starts with a digit or `-`, so
/// that it is not parsed as the global flag that selects a cluster. Only arguments after the subcommand and before `--`
/// are changed.
pub(super) fn rewrite_context_flag(arguments: &mut [OsString]) {
    let words: Vec<String> = arguments
        .iter()
        .map(|word| word.to_string_lossy().into_owned())
        .take_while(|word| word != "--")
        .collect();
    let has_model = words
        .iter()
        .any(|word| word == "--model" || word.starts_with("--model="));
    let is_command = |word: &String| word == "fit" || word == "finetune" || (has_model && word.starts_with("service"));
    for at in words.iter().position(is_command).unwrap_or(words.len())..words.len() {
        let Some(rest) = words[at].strip_prefix("--context") else {
            continue;
        };
        let value = rest
            .strip_prefix('=')
            .or(words.get(at + 1).map(String::as_str).filter(|_| rest.is_empty()));
        if value.is_some_and(|value| value.starts_with(|c: char| c.is_ascii_digit() || c == '-')) {
            arguments[at] = format!("--context-length{rest}").into();
        }
    }
}

/// Reads a whole file, and fails if it is longer than `limit` bytes.
pub(super) fn read(path: &Path, limit: u64) -> Result<Vec<u8>, CliError> {
    let (file, mut bytes) = (std::fs::File::open(path).map_err(CliError::at(path))?, Vec::new());
    let stated = file.metadata().map_err(CliError::at(path))?.len();
    if stated > limit
        || file
            .take(limit + 1)
            .read_to_end(&mut bytes)
            .map_err(CliError::at(path))? as u64
            > limit
    {
        return Err(CliError::Usage(format!(
            "{} is larger than {} MiB",
            path.display(),
            limit >> 20
        )));
    }
    Ok(bytes)
}

fn parse(name: &str, bytes: &[u8]) -> Result<Value, CliError> {
    let text = text::decode_strictly(bytes).ok_or_else(|| CliError::Usage(format!("{name} is not UTF-8 text")))?;
    config::from_python(&text).map_err(|error| CliError::Usage(format!("{name}: invalid JSON: {error}")))
}

pub(super) fn read_json(path: &Path, limit: u64) -> Result<Value, CliError> {
    parse(&path.display().to_string(), &read(path, limit)?)
}

impl Model {
    /// Finds a model, and fails unless its architecture can be sized exactly.
    pub(super) async fn find(name: &str, console: &Console<'_>) -> Result<Self, CliError> {
        let mut found = Self::find_any(name, "main", Scope::default(), console).await?;
        found
            .sizing_error
            .take()
            .map_or(Ok(found), |why| Err(CliError::Usage(why)))
    }

    /// Fails if the model's size is unknown, unless the user has specified the GPUs.
    pub(super) fn require_size(&self, has_gpus: bool, console: &mut Console<'_>) -> Result<(), CliError> {
        match self
            .sizing_error
            .as_ref()
            .filter(|_| self.architecture.basis == Basis::Unknown)
        {
            Some(why) if has_gpus => console.note(&format!("warning: cannot size {why}")),
            Some(why) => {
                return Err(CliError::Usage(format!(
                    "{why}; to serve or fine-tune it without sizing, name the GPUs, such as 2xh100"
                )));
            }
            None => {}
        }
        Ok(())
    }

    /// Finds a model by a directory, a config file, a path in a volume or a name on the hub, and sizes it as well as possible.
    pub(super) async fn find_any(
        name: &str,
        revision: &str,
        scope: Scope<'_>,
        console: &Console<'_>,
    ) -> Result<Self, CliError> {
        let (adapter, base) = match Path::new(name).join(ADAPTER_CONFIG) {
            file if file.is_file() && !file.with_file_name("config.json").exists() => {
                let config = read_json(&file, CONFIG_BYTES_MAX)?;
                let found = config["r"].as_u64().zip(config["base_model_name_or_path"].as_str());
                let (rank, base) = found
                    .ok_or_else(|| CliError::Usage(format!("{} names no base model and LoRA rank", file.display())))?;
                (
                    Some((PathBuf::from(name), rank.try_into().unwrap_or(u32::MAX))),
                    base.to_owned(),
                )
            }
            _ => (None, name.to_owned()),
        };
        let revision = &revision.replace('/', "%2F");
        let (config, weights) = read_config(&base, revision, scope, console).await?;
        let parsed = Architecture::parse(&config);
        let sizing_error = parsed.as_ref().err().map(|error| format!("{base}: {error}"));
        let architecture = match parsed.ok().or_else(|| Architecture::from_similar(&config)) {
            Some(architecture) => architecture,
            None => weights
                .estimate(&config, revision, console)
                .await
                .unwrap_or_else(|| Architecture::without_size(&config)),
        };
        Ok(Self {
            architecture,
            weights,
            adapter,
            config,
            sizing_error,
        })
    }

    /// Returns the name or path by which the workload loads the model, and the files to upload. Adds the model's
    /// volume, if any, to `lease`.
    pub(super) fn for_workload(&self, lease: &mut LeaseArgs) -> Result<(String, Files), CliError> {
        let (name, mut files) = match &self.weights {
            Weights::Hub(name) => (name.clone(), Vec::new()),
            Weights::Directory(directory) => ("model".to_owned(), files_of(directory, "model")?),
            Weights::Volume(location, _) => (location.mount(&mut lease.job.volume), Vec::new()),
            Weights::Absent => {
                return Err(CliError::Usage(
                    "a config has no weights; name the model's directory or its Hugging Face name".to_owned(),
                ));
            }
        };
        if let Some((directory, _)) = &self.adapter {
            files.extend(files_of(directory, "adapter")?);
        }
        Ok((name, files))
    }
}

impl Weights {
    async fn estimate(&self, config: &Value, revision: &str, console: &Console<'_>) -> Option<Architecture> {
        let files = self.sizes(revision, console).await;
        let set = weights::select(&files)?;
        let (largest, _) = set.iter().max_by_key(|(_, size)| *size)?;
        let head = self.head(largest, revision, console).await;
        Architecture::from_files(config, &set, &head.unwrap_or_default())
    }

    /// The start of one of the model's files.
    async fn head(&self, file: &str, revision: &str, console: &Console<'_>) -> Option<Vec<u8>> {
        match self {
            Self::Hub(name) => hub::head(&format!("{name}/resolve/{revision}/{file}"), console).await,
            Self::Directory(directory) => {
                let (file, mut bytes) = (std::fs::File::open(directory.join(file)).ok()?, Vec::new());
                file.take(HEAD_BYTES as u64).read_to_end(&mut bytes).ok()?;
                Some(bytes)
            }
            Self::Volume(location, _) => Some(location.head(file, HEAD_BYTES, &console.client().ok()?).await.ok()??.1),
            Self::Absent => None,
        }
    }

    /// The names and sizes of the model's files, as far as they can be listed.
    async fn sizes(&self, revision: &str, console: &Console<'_>) -> Vec<(String, u64)> {
        match self {
            Self::Hub(name) => hub::sizes(name, revision, console).await,
            Self::Directory(directory) => {
                let entries = directory.read_dir().into_iter().flatten().flatten();
                entries
                    .filter_map(|entry| {
                        Some((
                            entry.file_name().into_string().ok()?,
                            entry.path().metadata().ok()?.len(),
                        ))
                    })
                    .collect()
            }
            Self::Volume(_, files) => files.clone(),
            Self::Absent => Vec::new(),
        }
    }
}

/// Returns a model's config, with the `quantization` of its [`QUANT_CONFIG`].
async fn read_config(
    model: &str,
    revision: &str,
    scope: Scope<'_>,
    console: &Console<'_>,
) -> Result<(Value, Weights), CliError> {
    let local = |file: &Path| {
        // `NAME_config.json` goes with `NAME_hf_quant_config.json`.
        let prefix = file.to_str().and_then(|path| path.strip_suffix("config.json"));
        let beside = prefix
            .map(|prefix| PathBuf::from(format!("{prefix}{QUANT_CONFIG}")))
            .filter(|path| path.exists());
        let quant = beside.map(|path| read_json(&path, CONFIG_BYTES_MAX)).transpose()?;
        Ok::<_, CliError>((read_json(file, CONFIG_BYTES_MAX)?, quant))
    };
    let ((mut config, quant), weights) = match (Location::parse(model, scope), PathBuf::from(model)) {
        (Some(location), _) => {
            let client = &console.client()?;
            let configs = (
                location.config(client).await?,
                location.json(QUANT_CONFIG, client).await?,
            );
            let files = location.weights(client).await?;
            (configs, Weights::Volume(Box::new(location), files))
        }
        (_, path) if path.is_dir() => (local(&path.join("config.json"))?, Weights::Directory(path)),
        (_, path) if path.exists() => (local(&path)?, Weights::Absent),
        _ => {
            let name = hub_name(model).ok_or_else(|| {
                CliError::Usage(format!(
                    "`{model}` is not a file, a directory or a Hugging Face model ID such as Qwen/Qwen3-32B; for a model in a volume, write VOLUME:PATH"
                ))
            })?;
            let files = format!("{name}/resolve/{revision}");
            let config = hub::json(name, &format!("{files}/config.json"), console).await?;
            let quant = hub::optional_json(name, &format!("{files}/{QUANT_CONFIG}"), console).await?;
            ((config, quant), Weights::Hub(name.to_owned()))
        }
    };
    if let Some(quant) = quant.filter(|_| config.is_object()) {
        let flat = quant.get("quant_algo").map(|_| &quant);
        config["quantization"] = flat.unwrap_or(&quant["quantization"]).clone();
    }
    Ok((config, weights))
}

/// An offline workload brings its own copy, which may be of an older commit.
fn is_offline(lease: &LeaseArgs) -> bool {
    lease
        .env
        .iter()
        .rfind(|(name, _)| name == OFFLINE)
        .is_some_and(|(_, value)| value != "0")
}

/// Returns the environment variables for downloading a hub model: the mirror, and the commit that `revision` currently
/// resolves to.
pub(super) async fn pin(
    weights: &Weights,
    revision: &str,
    lease: &LeaseArgs,
    console: &mut Console<'_>,
) -> Vec<(&'static str, String)> {
    let mut settings = Vec::from_iter(mirror(console));
    if let Weights::Hub(name) = weights
        && !is_offline(lease)
    {
        let path = format!("api/models/{name}/revision/{}", revision.replace('/', "%2F"));
        let found = hub::json(name, &path, console).await.unwrap_or_default();
        let commit = found["sha"].as_str().unwrap_or_else(|| {
            console.note(&format!(
                "warning: could not resolve {name} to a commit, so each start follows `{revision}`"
            ));
            revision
        });
        settings.push((MODELS_VARIABLE, format!("{name}@{commit}")));
    }
    settings
}

/// A workload downloads from the same mirror as this command.
fn mirror(console: &Console<'_>) -> Option<(&'static str, String)> {
    Some((
        "HF_ENDPOINT",
        (console.env)("HF_ENDPOINT").filter(|url| !url.is_empty())?,
    ))
}

/// Lists only the top-level files of a model's directory; subdirectories hold checkpoints and other formats.
fn files_of(directory: &Path, target: &str) -> Result<Files, CliError> {
    let mut files = vec![(directory.to_owned(), target.into())];
    for entry in directory.read_dir().map_err(CliError::at(directory))? {
        let entry = entry.map_err(CliError::at(directory))?;
        if entry.path().is_file() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            files.push((entry.path(), Path::new(target).join(entry.file_name())));
        }
    }
    if !files.iter().any(|(path, _)| {
        path.extension()
            .is_some_and(|extension| extension == "safetensors" || extension == "bin")
    }) {
        return Err(CliError::Usage(format!(
            "{} has no weights (.safetensors or .bin files)",
            directory.display()
        )));
    }
    files.sort();
    Ok(files)
}

fn hub_name(text: &str) -> Option<&str> {
    let prefixes = [
        "https://huggingface.co/",
        "huggingface.co/",
        "https://hf.co/",
        "hf.co/",
        "hf://",
    ];
    let name = prefixes
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
        .unwrap_or(text)
        .trim_end_matches('/');
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    (name.split('/').count() <= 2 && name.split('/').all(is_part) && !name.ends_with(".json")).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_numeric_context_flag_is_rewritten_to_context_length() {
        for (typed, expected) in [
            (
                "--context 1 fit m --context 8K --context lab",
                "--context 1 fit m --context-length 8K --context lab",
            ),
            (
                "service create s --context=9 --model m -- --context 1",
                "service create s --context-length=9 --model m -- --context 1",
            ),
            ("service list --context 2", "service list --context 2"),
        ] {
            let mut words: Vec<OsString> = typed.split(' ').map(Into::into).collect();
            rewrite_context_flag(&mut words);
            assert_eq!(words.join(" ".as_ref()), expected);
        }
    }

    #[test]
    fn parses_token_counts_and_hub_names() {
        assert_eq!(
            ["8192", "128K", "200k", "1M", "1,000,000"].map(tokens),
            [8_192, 131_072, 200_000, 1 << 20, 1_000_000].map(Ok)
        );
        assert!(
            ["0", "-1", "17M", "many", "NaN"]
                .iter()
                .all(|text| tokens(text).is_err())
        );
        assert_eq!(
            hub_name("https://huggingface.co/Qwen/Qwen3-32B/"),
            Some("Qwen/Qwen3-32B")
        );
        assert!(
            ["./model", "a/../b", "a/b/c", "a?b", "typo.json", ""]
                .iter()
                .all(|text| hub_name(text).is_none())
        );
    }
}
