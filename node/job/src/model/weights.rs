//! Chooses the files of a repository that the workload's library will read.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read};
use std::ops::Bound;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor};

/// More than any tokenizer. A larger file is downloaded only if it is among the chosen weights.
const SMALL_BYTES_MAX: u64 = 64 << 20;
/// Formats of weights, best first. Repositories often hold the same weights in several.
pub(super) const FORMATS: [&str; 2] = [".safetensors", ".bin"];
/// Read only if a repository has neither of those.
pub(super) const GGUF: &str = ".gguf";
/// The names under which transformers, diffusers and PEFT look for weights.
const STEMS: [&str; 4] = ["model", "pytorch_model", "diffusion_pytorch_model", "adapter_model"];
/// Mistral's own format, which vLLM prefers and transformers cannot read.
const CONSOLIDATED: &str = "consolidated";
/// More files than any index names.
const SHARDS_MAX: usize = 16_000;
const VARIANT_VARIABLE: &str = "HOLDFAST_MODEL_VARIANT";
const FORMAT_VARIABLE: &str = "HOLDFAST_MODEL_FORMAT";

/// How a workload loads its models.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reader {
    /// The `variant` of `from_pretrained`, such as `fp16`.
    variant: Option<String>,
    prefers_consolidated: bool,
}

impl Reader {
    /// Takes it from the workload's variables, or else from its command and its image's name.
    pub(super) fn of(variables: &BTreeMap<String, String>, command: &[String], image: &str) -> io::Result<Self> {
        let is_separator = |letter: char| !letter.is_alphanumeric() && !"-_".contains(letter);
        let words = command.iter().flat_map(|argument| argument.split(is_separator));
        let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
        let flag = |name: &str| Some(words.windows(2).rfind(|pair| pair[0].replace('_', "-") == name)?[1]);
        let variable = |name: &str| {
            variables
                .get(name)
                .map(String::as_str)
                .filter(|value| !value.is_empty())
        };
        let prefers_consolidated = match (variable(FORMAT_VARIABLE), flag("--load-format")) {
            (Some("mistral"), _) => true,
            (Some("hf"), _) => false,
            (Some(other), _) => {
                let why = format!("{FORMAT_VARIABLE} must be hf or mistral, not {other:.40}");
                return Err(io::Error::other(why));
            }
            (None, None | Some("auto")) => words.contains(&"vllm") || image.contains("vllm"),
            (None, Some(format)) => format == "mistral",
        };
        Ok(Self {
            variant: variable(VARIANT_VARIABLE).or(flag("--variant")).map(str::to_owned),
            prefers_consolidated,
        })
    }

    /// Differs between readers that may get different files.
    pub(super) fn key(&self) -> String {
        let format = if self.prefers_consolidated { "mistral" } else { "hf" };
        format!("{format} {}", self.variant.as_deref().unwrap_or_default())
    }
}

/// The distinct values of an index's `weight_map`, which has up to a million tensors.
struct Shards(BTreeSet<String>);

impl<'de> Deserialize<'de> for Shards {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(BTreeSet::new()))
    }
}

impl<'de> Visitor<'de> for Shards {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a map from tensors to files")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((IgnoredAny, file)) = map.next_entry()? {
            self.0.extend((self.0.len() < SHARDS_MAX).then_some(file));
        }
        Ok(self)
    }
}

#[derive(Deserialize)]
struct Index {
    weight_map: Shards,
}

#[derive(Deserialize)]
struct Config {
    transformers_weights: String,
}

/// An entry of sentence-transformers' `modules.json`.
#[derive(Deserialize)]
struct Module {
    path: String,
}

/// A repository's listing, and a way to read its small files.
pub(super) struct Repository<'a> {
    /// Sizes by path.
    pub(super) files: BTreeMap<&'a str, u64>,
    pub(super) open: &'a dyn Fn(&str) -> io::Result<Box<dyn Read + 'a>>,
}

fn join(directory: &str, name: &str) -> String {
    format!("{directory}/{name}").trim_start_matches('/').to_owned()
}

fn directory_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(directory, _)| directory)
}

impl Repository<'_> {
    /// Returns the small files, and one set of weights for each part of the model.
    pub(super) fn select(&self, reader: &Reader) -> io::Result<BTreeSet<String>> {
        let all = BTreeSet::from_iter(self.files.keys().map(|path| directory_of(path)));
        let (mut chosen, mut formats) = (BTreeSet::new(), FORMATS);
        let components = self.components(&all)?;
        // diffusers reads safetensors only if every component has them.
        if (components.iter()).any(|part| self.has_format(part, ".bin") && !self.has_format(part, ".safetensors")) {
            formats.reverse();
        }
        // Without a manifest, a model is at the top, or else its parts are in directories.
        for directories in [components, self.modules(&all)?, vec![""], Vec::from_iter(all)] {
            for directory in directories {
                chosen.extend(self.weights(directory, formats, reader)?);
            }
            if !chosen.is_empty() {
                break;
            }
        }
        if chosen.is_empty() {
            chosen.extend(self.gguf(reader));
        }
        let small = self.files.iter().filter(|(_, size)| **size <= SMALL_BYTES_MAX);
        chosen.extend(small.map(|(path, _)| (*path).to_owned()));
        Ok(chosen)
    }

    /// The files of llama.cpp's format, if the variant leaves one quantization. Most repositories have dozens.
    fn gguf(&self, reader: &Reader) -> Vec<String> {
        let variant = reader.variant.as_deref().map(str::to_lowercase);
        let (mut files, mut models) = (Vec::new(), BTreeSet::new());
        for (path, stem) in self
            .files
            .keys()
            .filter_map(|path| Some((path, path.strip_suffix(GGUF)?)))
        {
            // A shard is NAME-00001-of-00003.
            let shard = stem.rsplit_once("-of-").and_then(|(first, _)| first.rsplit_once('-'));
            let model = shard.map_or(stem, |(model, _)| model).to_lowercase();
            let has = |variant: &String| {
                model
                    .strip_suffix(variant)
                    .is_some_and(|rest| !rest.ends_with(char::is_alphanumeric))
            };
            // A vision model needs its projector with any quantization.
            if model.rsplit('/').next().is_some_and(|name| name.starts_with("mmproj")) {
                files.push((*path).to_owned());
            } else if variant.as_ref().is_none_or(has) {
                files.push((*path).to_owned());
                models.insert(model);
            }
        }
        if models.len() == 1 { files } else { Vec::new() }
    }

    /// Returns `None` for a file that is missing, above `bytes_max` or of another shape.
    fn json<T: DeserializeOwned>(&self, path: &str, bytes_max: u64) -> io::Result<Option<T>> {
        if self.files.get(path).is_none_or(|size| *size > bytes_max) {
            return Ok(None);
        }
        Ok(serde_json::from_reader(BufReader::new((self.open)(path)?)).ok())
    }

    fn manifest<T: DeserializeOwned>(&self, path: &str) -> io::Result<Option<T>> {
        // Unlike an index, it is parsed into memory.
        self.json(path, 1 << 20)
    }

    /// The directories of a diffusers pipeline. A component is a list that starts with its library, or with null if unused.
    fn components<'d>(&self, directories: &BTreeSet<&'d str>) -> io::Result<Vec<&'d str>> {
        let mut index = self.manifest::<serde_json::Value>("model_index.json")?;
        if index.is_none() {
            index = self.manifest("modular_model_index.json")?;
        }
        let index = index.unwrap_or_default();
        Ok(Vec::from_iter(
            directories.iter().copied().filter(|name| index[name][0].is_string()),
        ))
    }

    /// The directories of sentence-transformers' modules. A router has its own modules below it.
    fn modules<'d>(&self, directories: &BTreeSet<&'d str>) -> io::Result<Vec<&'d str>> {
        let modules: Vec<Module> = self.manifest("modules.json")?.unwrap_or_default();
        let paths = BTreeSet::from_iter(modules.iter().map(|module| module.path.as_str()));
        let is_router = |path: &str| paths.contains(path) && self.has(&join(path, "router_config.json"));
        let is_module = |path: &&str| paths.contains(path) || is_router(directory_of(path));
        Ok(Vec::from_iter(directories.iter().copied().filter(is_module)))
    }

    fn has(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    fn of_format<'s>(&'s self, directory: &'s str, format: &'s str) -> impl Iterator<Item = (&'s str, u64)> {
        let prefix = join(directory, "");
        let from = self
            .files
            .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let files = from
            .map(|(path, size)| (*path, *size))
            .take_while(move |(path, _)| path.starts_with(&prefix));
        files.filter(move |(path, _)| path.ends_with(format) && directory_of(path) == directory)
    }

    fn has_format(&self, directory: &str, format: &str) -> bool {
        self.of_format(directory, format).next().is_some()
    }

    /// One set of weights in a directory, in the order in which the libraries look for them.
    fn weights(&self, directory: &str, formats: [&str; 2], reader: &Reader) -> io::Result<Vec<String>> {
        if !formats.iter().any(|format| self.has_format(directory, format)) {
            return Ok(Vec::new());
        }
        let is_consolidated = |path: &str| path.starts_with(&join(directory, CONSOLIDATED));
        let consolidated = self.of_format(directory, FORMATS[0]).map(|(path, _)| path);
        let consolidated = Vec::from_iter(consolidated.filter(|path| is_consolidated(path)).map(str::to_owned));
        if reader.prefers_consolidated && !consolidated.is_empty() {
            return Ok(consolidated);
        }
        let mut names = Vec::new();
        // Some repositories have only a half-precision variant.
        for variant in reader.variant.as_deref().into_iter().chain(["", "fp16", "bf16"]) {
            let dot = if variant.is_empty() { "" } else { "." };
            for (format, stem) in formats.iter().flat_map(|format| STEMS.map(|stem| (format, stem))) {
                names.push(format!("{stem}{dot}{variant}{format}"));
                names.push(format!("{stem}{format}.index{dot}{variant}.json"));
            }
        }
        let config = self.manifest::<Config>(&join(directory, "config.json"))?;
        for name in config
            .map(|config| config.transformers_weights)
            .into_iter()
            .chain(names)
        {
            let mut set = vec![join(directory, &name)];
            if name.ends_with(".json") {
                let shards = self.json::<Index>(&set[0], SMALL_BYTES_MAX)?.into_iter();
                set = Vec::from_iter(
                    shards
                        .flat_map(|index| index.weight_map.0)
                        .map(|shard| join(directory, &shard)),
                );
            }
            // A conversion may have left the index of the original shards behind.
            if !set.is_empty() && set.iter().all(|path| self.has(path)) {
                return Ok(set);
            }
        }
        // Other names: vLLM reads every file of the best format, and single-file checkpoints have no convention.
        let large = formats.into_iter().map(|format| {
            let files = self.of_format(directory, format);
            let files = files.filter(|(path, size)| *size > SMALL_BYTES_MAX && !is_consolidated(path));
            Vec::from_iter(files.map(|(path, _)| path.to_owned()))
        });
        let mut sets = large.chain([consolidated]);
        Ok(sets.find(|set| !set.is_empty()).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests;
