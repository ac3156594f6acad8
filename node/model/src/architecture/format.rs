//! The number formats of a checkpoint, from its `quantization_config` or NVIDIA's `hf_quant_config.json`.

use serde_json::Value;

use super::ConfigError;
use crate::quant::Quant;

/// Parts of a checkpoint whose format may differ from that of most of its weights.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Exceptions {
    pub(crate) attention: Option<Quant>,
    /// Dense MLPs and shared experts.
    pub(crate) mlp: Option<Quant>,
    /// Bytes for each 4-bit integer, where small groups need more scales than usual.
    pub(crate) int4_bytes: Option<f64>,
}

#[derive(Clone, Copy, PartialEq)]
enum Part {
    Attention,
    Mlp,
    Experts,
    /// A class of modules, such as `Linear`.
    All,
}

fn part(module: &str) -> Option<Part> {
    let has = |words: &[&str]| words.iter().any(|word| module.contains(word));
    match module {
        "Linear" => Some(Part::All),
        _ if has(&["vis", "mtp"]) => None,
        _ if has(&["experts"]) && !has(&["shared"]) => Some(Part::Experts),
        _ if has(&["shared_expert", "mlp", "ffn", "up_proj", "down_proj"]) => Some(Part::Mlp),
        _ => has(&["attn", "attention", "mixer", "o_proj"]).then_some(Part::Attention),
    }
}

/// The format that a whole config, a group's `weights` or one layer states.
fn declared_quant(scheme: &Value) -> Option<Quant> {
    let bits = ["bits", "num_bits", "w_bit"]
        .iter()
        .find_map(|key| scheme[key].as_u64());
    let algorithm = scheme["quant_algo"].as_str().unwrap_or_default();
    Some(
        match (
            scheme["quant_method"].as_str().unwrap_or_default(),
            bits,
            scheme["type"] == "float",
        ) {
            ("fp8" | "fbgemm_fp8" | "mxfp8", ..) | (_, Some(8), true) => Quant::Fp8,
            ("mxfp4", ..) => Quant::Mxfp4,
            (_, Some(4), true) if scheme["group_size"] == 32 => Quant::Mxfp4,
            (_, Some(4), true) => Quant::Nvfp4,
            (_, Some(8), false) => Quant::Int8,
            (_, Some(4), false) => Quant::Int4,
            _ if algorithm.contains("NVFP4") => Quant::Nvfp4,
            _ if algorithm.contains("MXFP4") => Quant::Mxfp4,
            _ if scheme["load_in_4bit"] == true || algorithm.starts_with("W4") => Quant::Int4,
            _ if algorithm.contains("FP8") => Quant::Fp8,
            _ if scheme["load_in_8bit"] == true || algorithm.starts_with("W8") => Quant::Int8,
            _ => return None,
        },
    )
}

fn names(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// The format of each module that the config names.
fn modules(config: &Value) -> Vec<(Part, Quant)> {
    let module = |name: &str, scheme: &Value| part(name).zip(declared_quant(scheme));
    match config["quantized_layers"].as_object() {
        Some(layers) => layers
            .iter()
            .filter_map(|(name, scheme)| module(name, scheme))
            .collect(),
        None => groups(config)
            .flat_map(|group| names(&group["targets"]).filter_map(move |name| module(name, &group["weights"])))
            .collect(),
    }
}

fn groups(config: &Value) -> impl Iterator<Item = &Value> {
    config["config_groups"]
        .as_object()
        .into_iter()
        .flat_map(|groups| groups.values())
}

fn most_common_quant(modules: &[(Part, Quant)], part: Part) -> Option<Quant> {
    let count = |quant: &Quant| modules.iter().filter(|module| **module == (part, *quant)).count();
    // Of equally common formats the last wins, which is the widest.
    [Quant::Int4, Quant::Mxfp4, Quant::Nvfp4, Quant::Int8, Quant::Fp8]
        .into_iter()
        .filter(|quant| count(quant) > 0)
        .max_by_key(count)
}

/// Returns the format of most weights, and the exceptions.
pub(super) fn read(root: &Value, text: &Value) -> Result<(Quant, Exceptions), ConfigError> {
    let mut configs = ["quantization_config", "compression_config", "quantization"]
        .iter()
        .flat_map(|key| [&root[key], &text[key]]);
    // A config without an algorithm quantises only the KV cache.
    let Some(config) = configs.find(|config| config.is_object() && config.get("quant_algo") != Some(&Value::Null))
    else {
        // Engines load 32-bit checkpoints in 16 bits.
        return Ok((Quant::Bf16, Exceptions::default()));
    };
    let config = config.get("quantization").unwrap_or(config);
    let modules = modules(config);
    let of = |part| most_common_quant(&modules, part);
    let default_quant = of(Part::All).or(declared_quant(config));
    let quant = of(Part::Experts)
        .or((text["expert_dtype"] == "fp4").then_some(Quant::Mxfp4))
        .or(of(Part::All))
        .or(of(Part::Mlp))
        .or(default_quant)
        .or(groups(config).find_map(|group| declared_quant(&group["weights"])))
        .ok_or_else(|| {
            ConfigError::Invalid(
                "quantization_config",
                "expected 4 or 8 bits in a known format".to_owned(),
            )
        })?;
    let rest = default_quant
        .or((!modules.is_empty()).then_some(Quant::Bf16))
        .filter(|rest| *rest != quant);
    let unquantized = |is_part: fn(&str) -> bool| {
        let lists = ["modules_to_not_convert", "ignore", "ignored_layers", "exclude_modules"];
        let mut ignored = lists.iter().flat_map(|key| names(&config[key]));
        ignored
            .any(|name| part(name).is_some() && is_part(name))
            .then_some(Quant::Bf16)
    };
    let attention = unquantized(|name| {
        let rest = name.split_once("self_attn").map(|(_, rest)| rest);
        rest.is_some_and(|rest| rest.contains("o_proj") || !rest.contains(char::is_alphabetic))
    });
    let mlp = unquantized(|name| name.contains("shared_expert") && !name.contains("gate"));
    let schemes = groups(config).map(|group| &group["weights"]).chain([config]);
    let small_group = schemes
        .filter_map(|scheme| scheme["group_size"].as_f64())
        .find(|size| (1.0..=64.0).contains(size));
    let exceptions = Exceptions {
        // Half a byte for each weight, plus a 16-bit scale for each group.
        int4_bytes: small_group
            .filter(|_| quant == Quant::Int4)
            .map(|size| 0.5 + 2.0 / size),
        attention: attention.or(of(Part::Attention)).or(rest),
        mlp: of(Part::Mlp).or(rest).or(mlp),
    };
    Ok((quant, exceptions))
}
