//! Reads a `config.json` as transformers does: Python's JSON, nested language models and the library's defaults.

use serde_json::{Value, json};

const SIZES: [&str; 9] = [
    "vocab_size",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "max_position_embeddings",
    "sliding_window",
];
/// The defaults of [`SIZES`] in transformers 5.27; 0 where it derives the value or does not use it.
const DEFAULTS: [(&str, [u32; 9]); 7] = [
    ("gemma", [256_000, 3_072, 24_576, 28, 16, 16, 256, 8_192, 0]),
    ("gemma2", [256_000, 2_304, 9_216, 26, 8, 4, 256, 8_192, 4_096]),
    ("gemma3_text", [262_208, 2_304, 9_216, 26, 8, 4, 256, 131_072, 4_096]),
    ("llama", [32_000, 4_096, 11_008, 32, 32, 0, 0, 2_048, 0]),
    ("mistral", [32_000, 4_096, 14_336, 32, 32, 8, 0, 131_072, 4_096]),
    ("qwen2", [151_936, 4_096, 22_016, 32, 32, 32, 0, 32_768, 0]),
    ("qwen3", [151_936, 4_096, 22_016, 32, 32, 32, 128, 32_768, 0]),
];

/// Parses JSON as Python writes it. `Infinity` and `NaN` become null.
pub fn from_python(text: &str) -> serde_json::Result<Value> {
    let (mut strict, mut is_string) = (String::new(), false);
    for part in text.split_inclusive('"') {
        match is_string {
            true => strict += part,
            false => {
                strict += &part
                    .replace("-Infinity", "null")
                    .replace("Infinity", "null")
                    .replace("NaN", "null")
            }
        }
        let backslashes = part.bytes().rev().skip(1).take_while(|byte| *byte == b'\\').count();
        is_string ^= backslashes.is_multiple_of(2);
    }
    serde_json::from_str(&strict)
}

/// The language model's config, which is always an object.
pub(crate) fn language_model(root: &Value) -> Value {
    let nested = [
        "/text_config",
        "/llm_config",
        "/language_config",
        "/thinker_config/text_config",
    ]
    .iter()
    .find_map(|path| root.pointer(path).filter(|text| text.is_object()));
    let Some(mut text) = nested.cloned() else {
        return if root.is_object() { root.clone() } else { json!({}) };
    };
    if text["model_type"].is_null() {
        text["model_type"] = match root["model_type"].as_str() {
            Some(kind @ ("gemma3" | "gemma4" | "llama4")) => format!("{kind}_text").into(),
            kind => kind.into(),
        };
    }
    // transformers saves a nested config without the values that equal its defaults.
    fill_defaults(&mut text);
    text
}

/// Sets the sizes that are absent. As in Python, an explicit null stays.
pub(crate) fn fill_defaults(text: &mut Value) {
    let found = DEFAULTS.iter().find(|(kind, _)| text["model_type"] == *kind);
    for (key, size) in SIZES.into_iter().zip(found.map_or([0; 9], |(_, sizes)| *sizes)) {
        if size > 0 && text.get(key).is_none() {
            text[key] = size.into();
        }
    }
}
