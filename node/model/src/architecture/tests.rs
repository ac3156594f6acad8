#![allow(clippy::unwrap_used)]
use serde_json::json;

use super::*;

/// A published config from the public data, with some values replaced.
pub(crate) fn published(name: &str, changes: Value) -> Architecture {
    let path = holdfast_base::testing::data_path(&format!("hardware/model-configs/{name}_config.json"));
    let mut config: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    config
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    Architecture::parse(&config).unwrap()
}

/// The shape of Llama 3.1 8B.
pub(crate) fn llama() -> Value {
    json!({ "model_type": "llama", "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32,
        "num_key_value_heads": 8, "vocab_size": 128256, "max_position_embeddings": 131072 })
}

#[holdfast_test_macros::needs_data]
#[test]
fn parameter_counts_match_the_model_cards() {
    for (name, total, active) in [
        ("meta-llama--Meta-Llama-3.1-8B", 8.03, 8.03),
        ("meta-llama--Meta-Llama-3.1-405B", 405.9, 405.9),
        ("Qwen--Qwen3-32B", 32.8, 32.8),
        ("Qwen--Qwen3-235B-A22B", 235.1, 22.2),
        ("mistralai--Mixtral-8x7B-v0.1", 46.7, 12.9),
        ("deepseek-ai--DeepSeek-V3", 671.0, 37.5),
        // The card leaves the embedding out of its 5.1B.
        ("openai--gpt-oss-120b", 116.8, 5.7),
        // And this one both the embedding and the output layer out of its 40B.
        ("zai-org--GLM-5", 744.0, 41.9),
    ] {
        let model = published(name, json!({}));
        for (ours, theirs) in [(model.total(), total), (model.active(), active)] {
            assert!(
                (ours / 1e9 / theirs - 1.0).abs() < 0.005,
                "{name}: {ours}, not {theirs}B"
            );
        }
    }
}

#[test]
fn nothing_is_guessed() {
    for (key, value, error) in [
        ("model_type", json!("mamba"), "unknown architecture `mamba`"),
        (
            "model_type",
            json!("qwen3"),
            "the config is incomplete: it lacks `head_dim`",
        ),
        (
            "model_type",
            json!("mixtral"),
            "the config is incomplete: it lacks `n_routed_experts`",
        ),
        (
            "hidden_size",
            Value::Null,
            "the config is incomplete: it lacks `hidden_size`",
        ),
        (
            "num_hidden_layers",
            json!(0),
            "the config has an invalid `num_hidden_layers`",
        ),
        ("vocab_size", json!(-1), "the config has an invalid `vocab_size`"),
        (
            "num_key_value_heads",
            json!(7),
            "the config has an invalid `num_key_value_heads`",
        ),
        (
            "layer_types",
            json!(["mamba"]),
            "the config has an invalid `layer_types`",
        ),
        (
            "quantization_config",
            json!({ "quant_method": "aqlm" }),
            "the config has an invalid `quantization_config`",
        ),
    ] {
        let mut config = llama();
        config[key] = value;
        let told = Architecture::parse(&config).unwrap_err().to_string();
        assert!(told.starts_with(error), "{told}");
    }
}
