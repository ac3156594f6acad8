//! Whether an old vLLM image can serve a model, and whether the `finetune` recipe can train it.

use serde_json::Value;

/// The catalog's older vLLM releases: version, contemporary transformers version, and prefixes of unsupported
/// architectures.
const RELEASES: [([u32; 3], [u32; 3], &str); 2] = [
    ([0, 8, 5], [4, 51, 3], "GptOss MiMo NemotronH"),
    (
        [0, 10, 2],
        [4, 56, 2],
        "DeepseekV32 DeepseekV4 Gemma4 GlmMoeDsa KimiK25 KimiK3 MiMoV2 MiniMaxM2 MiniMaxM3 Qwen3VL Qwen3_5 Step3p7",
    ),
];

/// The newest transformers that the `finetune` recipe installs.
pub const TRANSFORMERS: &str = "5.27.1";
/// The keys of `MODEL_FOR_CAUSAL_LM_MAPPING_NAMES` in that version.
const CAUSAL_MODELS: &str = include_str!("causal_models.txt");

/// Whether [`TRANSFORMERS`] loads a model as a causal language model without remote code.
pub fn can_train(config: &Value) -> bool {
    CAUSAL_MODELS
        .split_whitespace()
        .any(|kind| config["model_type"] == kind)
}

/// Why an image is too old.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TooOld {
    /// It lacks `--nnodes`.
    #[error("is too old to serve on several nodes")]
    Nodes,
    /// It has no implementation of the model.
    #[error("is too old for this model's architecture")]
    Architecture,
    /// A newer transformers saved the model. Only a hint, because the architecture may still be an old one.
    #[error("may be too old for this model, which a later transformers saved")]
    Library,
}

fn version(text: &str) -> Option<[u32; 3]> {
    let mut numbers = text
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse().ok());
    Some([numbers.next()?, numbers.next()?, numbers.next()?])
}

/// Checks an image by its reference. Returns `None` if it has no known problem.
pub fn too_old(reference: &str, config: &Value, nodes: u32) -> Option<TooOld> {
    let own = version(reference.split_once("vllm/vllm-openai:v")?.1)?;
    let later = || RELEASES.iter().filter(|(release, ..)| own <= *release);
    let (_, library, _) = later().next()?;
    let architecture = config["architectures"][0].as_str().unwrap_or_default();
    if nodes > 1 {
        Some(TooOld::Nodes)
    } else if later()
        .flat_map(|(.., unsupported)| unsupported.split(' '))
        .any(|prefix| architecture.starts_with(prefix))
    {
        Some(TooOld::Architecture)
    } else {
        (version(config["transformers_version"].as_str()?)? > *library).then_some(TooOld::Library)
    }
}
