//! Models whose layers are not modelled: sized by their weight files, or not at all.

use serde_json::Value;

use super::{Architecture, Basis, Cache, Config, LAYERS_MAX, Parameters, context_max, format};
use crate::quant::Quant;
use crate::{config, weights};

const LAYERS: &[&str] = &["num_hidden_layers", "n_layer", "n_layers", "num_layers"];

impl Architecture {
    /// Reads only the layout constraints of a model of unknown size. Values missing from the config rule out no layout.
    pub fn without_size(root: &Value) -> Self {
        let text = config::language_model(root);
        let config = Config(&text);
        let size = |keys: &[&'static str]| config.size(keys).ok();
        let hidden = size(&["hidden_size", "n_embd", "d_model", "dim"]).unwrap_or(1.0);
        let heads = size(&[
            "num_attention_heads",
            "n_head",
            "n_heads",
            "num_heads",
            "decoder_attention_heads",
        ]);
        let layers = size(LAYERS).unwrap_or(LAYERS_MAX).min(LAYERS_MAX);
        let cache = match (size(&["kv_lora_rank"]), heads) {
            (None, Some(heads)) => Cache::Heads {
                count: size(&[
                    "num_key_value_heads",
                    "n_kv_heads",
                    "num_kv_heads",
                    "multi_query_group_num",
                ])
                .unwrap_or(heads),
                width: size(&["head_dim"]).unwrap_or(hidden / heads),
            },
            (rank, _) => Cache::Latent {
                rank: rank.unwrap_or(0.0),
                rope: size(&["qk_rope_head_dim"]).unwrap_or(0.0),
                index: 0.0,
            },
        };
        let kind = text["model_type"].as_str().unwrap_or("unknown");
        Self {
            model_type: kind.chars().filter(char::is_ascii_graphic).take(64).collect(),
            basis: Basis::Unknown,
            layers: layers as u32,
            context_max: context_max(&config).ok().flatten(),
            quant: format::read(root, &text).map_or(Quant::Bf16, |(quant, _)| quant),
            experts: None,
            hidden,
            vocabulary: size(&["vocab_size"]).unwrap_or(0.0),
            heads: heads.unwrap_or(0.0) as u32,
            parameters: Parameters::default(),
            cache,
            full_layers: size(LAYERS).unwrap_or(0.0),
            sliding: (0.0, 0.0),
            state_bytes: 0.0,
            exceptions: format::Exceptions::default(),
        }
    }

    /// Estimates a model from a set of weight files and the start of the largest. `None` if their format is unknown.
    pub fn from_files(root: &Value, files: &[&(String, u64)], head: &[u8]) -> Option<Self> {
        let (mut model, text) = (Self::without_size(root), config::language_model(root));
        let stated = [&text, root]
            .into_iter()
            .find_map(|config| config["dtype"].as_str().or(config["torch_dtype"].as_str()));
        let has_fp32_weights = weights::is_fp32(head).unwrap_or(stated == Some("float32"));
        let bytes_per_parameter = match format::read(root, &text).ok()?.0 {
            Quant::Bf16 if has_fp32_weights => 4.0,
            quant => quant.bytes(),
        };
        let count = weights::bytes(files) / bytes_per_parameter;
        // Activations follow the MLP's width, which is taken as four times the hidden size.
        model.parameters.mlp = count.min(12.0 * model.hidden * model.hidden * f64::from(model.layers));
        model.parameters.attention = count - model.parameters.mlp;
        model.basis = Basis::Files;
        Some(model)
    }
}
