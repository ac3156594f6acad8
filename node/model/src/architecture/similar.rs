//! Estimates a model by restating its config as that of a similar, modelled architecture, and correcting the largest differences.

use serde_json::{Value, json};

use super::{Architecture, Basis, Cache, Config, ConfigError, LAYERS_MAX};
use crate::config;

const DENSE: &str = "llama";
const SPARSE: &str = "qwen3_moe";

impl Architecture {
    /// Estimates a model that [`Self::parse`] rejects, if its family is known.
    pub fn from_similar(root: &Value) -> Option<Self> {
        let mut text = config::language_model(root);
        let kind = text["model_type"].as_str()?.to_owned();
        for (key, value) in config_overrides(&kind, &text)?.as_object()? {
            text[key] = value.clone();
        }
        let config = Config(&text);
        let mut model = Self::read(root, &config).ok()?;
        match kind.as_str() {
            "deepseek_v4" | "deepseek_ref" => model.compress_attention(&config).ok()?,
            "gemma4_text" => model.correct_gemma4(&config).ok()?,
            "nemotron_h" => model.separate_blocks(&config).ok()?,
            _ => {}
        }
        Some(Self {
            model_type: kind,
            basis: Basis::Similar,
            ..model
        })
    }

    /// DeepSeek-V4 has low-rank projections, and caches one vector for every few tokens beyond a short window.
    fn compress_attention(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        let (layers, rank) = (f64::from(self.layers), config.size(&["head_dim"])?);
        let (query, output) = (config.size(&["q_lora_rank"])?, config.size(&["o_lora_rank"])?);
        let groups = config.size(&["o_groups"])?;
        self.parameters.attention =
            layers * (f64::from(self.heads) * rank * (query + output) + groups * output * self.hidden);
        self.parameters.replicated += layers * self.hidden * query;
        let ratios = config.0["compress_ratios"]
            .as_array()
            .ok_or(ConfigError::Missing("compress_ratios"))?;
        self.full_layers = ratios
            .iter()
            .filter_map(Value::as_f64)
            .filter(|ratio| *ratio >= 1.0)
            .map(f64::recip)
            .sum();
        self.sliding = (layers, config.size(&["sliding_window"])?);
        self.cache = Cache::Latent {
            rank,
            rope: 0.0,
            index: config.size(&["index_head_dim"])?,
        };
        Ok(())
    }

    /// Gemma 4 has wider heads in its global layers, and may have an embedding for each layer.
    fn correct_gemma4(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        let wider = config.size(&["global_head_dim"])? / config.size(&["head_dim"])?;
        let (layers, heads) = (f64::from(self.layers), config.size(&["num_key_value_heads"])?);
        self.parameters.attention *= 1.0 + (wider - 1.0) * self.full_layers / layers;
        // Fewer global heads would also split over fewer ranks, so their saving is not counted beyond the width.
        self.full_layers *= (wider * config.or(&["num_global_key_value_heads"], heads)? / heads).max(1.0);
        self.parameters.outer += layers * self.vocabulary * config.or(&["hidden_size_per_layer_input"], 0.0)?;
        Ok(())
    }

    /// Each layer of Nemotron-H is only one of Mamba-2, attention, an ungated MLP, or experts.
    fn separate_blocks(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        let blocks = blocks(config.0).unwrap_or_default();
        let [mamba, attention, dense, sparse] = ['M', '*', '-', 'E'].map(|kind| blocks.matches(kind).count() as f64);
        let (all, hidden, layers) = (&mut self.parameters, self.hidden, f64::from(self.layers));
        let inner = config.size(&["mamba_num_heads"])? * config.size(&["mamba_head_dim"])?;
        let state = config.size(&["ssm_state_size"])?;
        all.attention = all.attention * attention / layers
            + mamba * hidden * (3.0 * inner + 2.0 * config.size(&["n_groups"])? * state);
        all.key_value *= attention / layers;
        all.mlp = dense * 2.0 * hidden * config.size(&["intermediate_size"])?;
        if let Some(experts) = &mut self.experts {
            let latent = config.or(&["moe_latent_size"], 0.0)?;
            let input = if latent > 0.0 { latent } else { hidden };
            experts.layers = sparse as u32;
            all.experts = sparse * f64::from(experts.count) * 2.0 * input * experts.width;
            all.mlp += sparse * 2.0 * hidden * (latent + config.size(&["moe_shared_expert_intermediate_size"])?);
            all.replicated *= sparse / layers;
        }
        (self.full_layers, self.state_bytes) = (attention, mamba * inner * state * 4.0);
        Ok(())
    }
}

/// Nemotron-H's layers, a character each.
fn blocks(text: &Value) -> Option<String> {
    let letter = |name: &Value| match name.as_str()? {
        "mamba" | "linear_attention" => Some('M'),
        "attention" | "full_attention" => Some('*'),
        "mlp" => Some('-'),
        "moe" => Some('E'),
        _ => None,
    };
    match text["hybrid_override_pattern"].as_str() {
        Some(pattern) => Some(pattern.to_owned()),
        None => text["layers_block_type"].as_array()?.iter().map(letter).collect(),
    }
}

/// The values to replace in a family's config.
fn config_overrides(kind: &str, text: &Value) -> Option<Value> {
    let layers = text["num_hidden_layers"].as_u64().unwrap_or(0).min(LAYERS_MAX as u64) as usize;
    let layer_types = |slides: &dyn Fn(usize) -> bool| {
        Vec::from_iter((0..layers).map(|layer| {
            if slides(layer) {
                "sliding_attention"
            } else {
                "full_attention"
            }
        }))
    };
    let dense_layers = (0..layers).filter(|layer| text["moe_layer_freq"][layer] == 0).count();
    Some(match kind {
        "deepseek_v4" | "deepseek_ref" | "step3p7" => json!({ "model_type": SPARSE }),
        "gemma4_text" => json!({
            "model_type": if text["enable_moe_block"] == true { SPARSE } else { DENSE },
            "num_experts_per_tok": text["top_k_experts"],
            "shared_expert_intermediate_size": text["intermediate_size"],
        }),
        "llama4_text" => json!({
            "model_type": SPARSE,
            "intermediate_size": text["intermediate_size_mlp"],
            "moe_intermediate_size": text["intermediate_size"],
            "decoder_sparse_step": text["interleave_moe_layer_step"],
            "n_shared_experts": 1,
            "sliding_window": text["attention_chunk_size"],
            "layer_types": layer_types(&|layer| layer % 4 != 3),
        }),
        "mimo" => json!({ "model_type": DENSE }),
        "mimo_v2_flash" => json!({
            "model_type": SPARSE,
            "first_k_dense_replace": dense_layers,
            "layer_types": layer_types(&|layer| text["hybrid_layer_pattern"][layer] == 1),
        }),
        "minimax_m3" | "minimax_m3_vl" => json!({
            "model_type": SPARSE,
            "first_k_dense_replace": dense_layers,
            "intermediate_size": text["dense_intermediate_size"],
            "moe_intermediate_size": text["intermediate_size"],
        }),
        "nemotron_h" => json!({
            "model_type": if blocks(text)?.contains('E') { SPARSE } else { DENSE },
            "num_hidden_layers": blocks(text)?.len(),
        }),
        // Without these, the defaults would describe some other model of the family.
        _ if layers == 0
            || ["hidden_size", "intermediate_size"]
                .iter()
                .any(|key| text[key].is_null()) =>
        {
            return None;
        }
        _ => {
            let mut filled = text.clone();
            config::fill_defaults(&mut filled);
            filled
        }
    })
}
