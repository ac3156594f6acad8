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
    // Total and active parameters, in billions.
    for (name, total, active) in [
        ("meta-llama--Meta-Llama-3.1-8B", 8.03, 8.03),
        ("meta-llama--Meta-Llama-3.1-405B", 405.9, 405.9),
        ("Qwen--Qwen3-32B", 32.8, 32.8),
        ("Qwen--Qwen3-235B-A22B", 235.1, 22.2),
        ("mistralai--Mixtral-8x7B-v0.1", 46.7, 12.9),
        ("deepseek-ai--DeepSeek-V3", 671.0, 37.5),
        // The model card's 5.1B excludes the embedding.
        ("openai--gpt-oss-120b", 116.8, 5.7),
        // The model card's 40B excludes the embedding and the output layer.
        ("zai-org--GLM-5", 744.0, 41.9),
    ] {
        let model = published(name, json!({}));
        for (computed, expected) in [(model.total(), total), (model.active(), active)] {
            assert!(
                (computed / 1e9 / expected - 1.0).abs() < 0.005,
                "{name}: {computed}, not {expected}B"
            );
        }
    }
}

#[test]
fn an_incomplete_or_invalid_config_is_rejected() {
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
        let message = Architecture::parse(&config).unwrap_err().to_string();
        assert!(message.starts_with(error), "{message}");
    }
}

#[test]
fn python_numbers_are_replaced_only_outside_strings() {
    let read = config::from_python(r#"{"a": [Infinity, -Infinity], "NaN\\": "\"Infinity", "": NaN}"#);
    assert_eq!(
        read.unwrap(),
        json!({ "a": [null, null], "NaN\\": "\"Infinity", "": null })
    );
}

#[test]
fn a_nested_config_has_the_librarys_defaults() {
    let gemma = json!({ "model_type": "gemma3",
        "text_config": { "hidden_size": 2560, "intermediate_size": 10240, "num_hidden_layers": 34, "sliding_window": 1024 },
        "vision_config": { "hidden_size": 1152, "intermediate_size": 4304, "num_hidden_layers": 27 } });
    assert_eq!((Architecture::parse(&gemma).unwrap().total() / 1e8).round(), 43.0);
}

#[test]
fn estimates_match_the_model_cards() {
    let maverick = json!({ "model_type": "llama4_text", "hidden_size": 5120, "intermediate_size": 8192, "vocab_size": 202048,
        "intermediate_size_mlp": 16384, "num_hidden_layers": 48, "num_attention_heads": 40, "num_key_value_heads": 8,
        "num_local_experts": 128, "num_experts_per_tok": 1, "interleave_moe_layer_step": 2, "attention_chunk_size": 8192 });
    let nano = json!({ "model_type": "nemotron_h", "hidden_size": 2688, "intermediate_size": 1856, "vocab_size": 131072,
        "hybrid_override_pattern": "ME".repeat(23) + "******", "num_attention_heads": 32, "num_key_value_heads": 2,
        "head_dim": 128, "mamba_num_heads": 64, "mamba_head_dim": 64, "ssm_state_size": 128, "n_groups": 8,
        "n_routed_experts": 128, "num_experts_per_tok": 6, "moe_intermediate_size": 1856,
        "moe_shared_expert_intermediate_size": 3712 });
    let flash = json!({ "model_type": "deepseek_v4", "hidden_size": 4096, "vocab_size": 129280, "num_hidden_layers": 43,
        "num_attention_heads": 64, "num_key_value_heads": 1, "head_dim": 512, "q_lora_rank": 1024, "o_lora_rank": 1024,
        "o_groups": 8, "n_routed_experts": 256, "n_shared_experts": 1, "num_experts_per_tok": 6, "sliding_window": 128,
        "moe_intermediate_size": 2048, "index_head_dim": 128, "compress_ratios": [0, 4, 128] });
    for (config, total) in [(maverick, 400e9), (nano, 31.6e9), (flash, 284e9)] {
        let model = Architecture::from_similar(&config).unwrap();
        assert!((model.total() / total - 1.0).abs() < 0.01, "{model:?}");
    }
    for config in [
        json!({ "model_type": "llama" }),
        json!([]),
        json!({ "model_type": "nemotron_h" }),
    ] {
        assert_eq!(Architecture::from_similar(&config), None);
    }
}

#[test]
fn mixed_checkpoints_have_a_format_for_each_part() {
    use Quant::{Bf16, Fp8, Nvfp4};
    let group =
        |bits: u32, target: &str| json!({ "weights": { "num_bits": bits, "type": "float" }, "targets": [target] });
    let experts = json!({ "0.ffn.experts": { "quant_algo": "W4A16_NVFP4" } });
    for (scheme, expected) in [
        (
            json!({ "config_groups": { "a": group(8, "0.self_attn"), "b": group(4, "0.mlp") } }),
            (Nvfp4, Some(Fp8)),
        ),
        (
            json!({ "quant_method": "fp8", "quantized_layers": experts }),
            (Nvfp4, Some(Fp8)),
        ),
        (
            json!({ "quant_algo": "MIXED_PRECISION", "quantized_layers": experts }),
            (Nvfp4, Some(Bf16)),
        ),
        (
            json!({ "quant_algo": "NVFP4", "exclude_modules": ["0.self_attn*"] }),
            (Nvfp4, Some(Bf16)),
        ),
        (
            json!({ "quant_algo": null, "kv_cache_quant_algo": "FP8" }),
            (Bf16, None),
        ),
    ] {
        let (quant, exceptions) = format::read(&json!({ "quantization": scheme }), &Value::Null).unwrap();
        assert_eq!((quant, exceptions.attention), expected, "{scheme}");
    }
}

#[test]
fn small_groups_have_more_scales() {
    for (size, bytes) in [(32, Some(0.5625)), (128, None), (-1, None)] {
        let config = json!({ "quantization_config": { "bits": 4, "group_size": size } });
        assert_eq!(format::read(&config, &config).unwrap().1.int4_bytes, bytes);
    }
}
