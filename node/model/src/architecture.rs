//! A model's shape, read from its `config.json`. Sizes are floats, so that no config can overflow them.

mod format;
mod similar;
mod unknown;

use serde::Serialize;
use serde_json::Value;

use crate::config;
use crate::quant::Quant;

/// `model_type`s whose layers are attention and a gated MLP, or experts that are such MLPs.
const GATED: &str = "cohere cohere2 deepseek_v2 deepseek_v3 deepseek_v32 exaone4 gemma gemma2 gemma3_text glm glm4 glm4_moe \
    glm4_moe_lite glm_moe_dsa gpt_oss granite internlm2 internlm3 kimi_k2 llama minimax_m2 ministral ministral3 mistral mixtral olmo \
    olmo2 olmo3 olmoe phi3 qwen2 qwen2_5_vl qwen2_5_vl_text qwen2_moe qwen2_vl qwen2_vl_text qwen3 qwen3_5_moe_text qwen3_5_text \
    qwen3_moe qwen3_next qwen3_vl_moe_text qwen3_vl_text seed_oss smollm3";
/// Model types whose MLP has two matrices.
const UNGATED: &str = "gpt2 gpt_neox phi starcoder2";
/// Model types that tie the embedding to the output layer unless the config says otherwise.
const TIED: &str = "cohere cohere2 gemma gemma2 gemma3_text gpt2 smollm3 starcoder2";
/// Model types with Gated DeltaNet layers, and an output gate in their attention layers.
const HYBRID: &str = "qwen3_5_moe_text qwen3_5_text qwen3_next";
/// Far above any published size.
const NUMBER_MAX: u64 = 1 << 24;
const LAYERS_MAX: f64 = 4_096.0;

/// Why a config cannot be sized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The layers of this architecture are not modelled.
    #[error("unknown architecture `{0}`")]
    Unknown(String),
    /// A size is absent.
    #[error("the config is incomplete: it lacks `{0}`")]
    Missing(&'static str),
    /// A value makes no sense.
    #[error("the config has an invalid `{0}`: {1}")]
    Invalid(&'static str, String),
}

/// The source of a model's size estimate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Basis {
    /// The config of a modelled architecture.
    Config,
    /// Its config, read as that of a similar architecture.
    Similar,
    /// The sizes of its weight files.
    Files,
    /// The size is unknown.
    Unknown,
}

impl Basis {
    /// The fraction of the weights that must stay free for a verdict of `fits`.
    pub fn margin(self) -> f64 {
        match self {
            Self::Config | Self::Unknown => 0.0,
            Self::Similar => 0.1,
            Self::Files => 0.2,
        }
    }

    /// Whether the model's layers and experts are known.
    pub fn has_layers(self) -> bool {
        matches!(self, Self::Config | Self::Similar)
    }

    /// The caveat to print with an approximate size.
    pub fn caveat(self) -> Option<String> {
        let source = match self {
            Self::Config | Self::Unknown => return None,
            Self::Similar => "a similar architecture",
            Self::Files => "the weight files",
        };
        Some(format!(
            "an estimate from {source}, with a margin of {:.0} %",
            self.margin() * 100.0
        ))
    }
}

/// The KV cache entry of one token in one attention layer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Cache {
    /// Grouped-query attention (GQA): a key and a value for each KV head.
    Heads { count: f64, width: f64 },
    /// Multi-head latent attention (MLA): one compressed vector, and the key of a sparse-attention indexer.
    Latent { rank: f64, rope: f64, index: f64 },
}

/// The routed experts of a MoE model.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Experts {
    /// Experts per MoE layer.
    pub count: u32,
    /// How many a token is routed to.
    pub per_token: u32,
    /// Layers that have experts.
    pub layers: u32,
    /// The number of dense layers before the first MoE layer.
    pub first_layer: u32,
    /// The number of expert groups with group-limited routing; otherwise 1.
    pub groups: u32,
    pub(crate) width: f64,
}

/// Parameters, by how they are sharded and quantised.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Parameters {
    /// The embedding, the output layer and any vision encoder, which stay in 16 bits.
    pub(crate) outer: f64,
    /// Attention matrices that tensor parallelism splits.
    pub(crate) attention: f64,
    /// Key and value projections, which split no further than one head.
    pub(crate) key_value: f64,
    /// MLA's down-projections and routers, of which every rank has a copy.
    pub(crate) replicated: f64,
    /// Dense MLPs and shared experts.
    pub(crate) mlp: f64,
    /// Routed experts.
    pub(crate) experts: f64,
}

/// A decoder-only transformer.
#[derive(Debug, Clone, PartialEq)]
pub struct Architecture {
    /// The config's `model_type`.
    pub model_type: String,
    /// How far its sizes can be trusted.
    pub basis: Basis,
    /// The number of layers.
    pub layers: u32,
    /// The longest context that it was trained or scaled for.
    pub context_max: Option<u32>,
    /// The format of the checkpoint.
    pub quant: Quant,
    /// The routed experts of a MoE model.
    pub experts: Option<Experts>,
    pub(crate) hidden: f64,
    pub(crate) vocabulary: f64,
    pub(crate) heads: u32,
    pub(crate) parameters: Parameters,
    pub(crate) cache: Cache,
    /// Layers that attend to the whole context.
    pub(crate) full_layers: f64,
    /// Layers with a sliding window, and its length.
    pub(crate) sliding: (f64, f64),
    /// Bytes of all recurrent layers' state, for one sequence.
    pub(crate) state_bytes: f64,
    pub(crate) exceptions: format::Exceptions,
}

fn is_listed(names: &str, name: &str) -> bool {
    names.split_whitespace().any(|known| known == name)
}

struct Config<'a>(&'a Value);

impl Config<'_> {
    /// The value of the first of these keys that is set.
    fn optional(&self, keys: &[&'static str]) -> Result<Option<f64>, ConfigError> {
        let Some(key) = keys.iter().find(|key| !self.0[**key].is_null()) else {
            return Ok(None);
        };
        match self.0[key].as_f64() {
            Some(number) if number.fract() == 0.0 && (0.0..=NUMBER_MAX as f64).contains(&number) => Ok(Some(number)),
            _ => Err(ConfigError::Invalid(
                key,
                format!("expected a whole number up to {NUMBER_MAX}"),
            )),
        }
    }

    fn size(&self, keys: &[&'static str]) -> Result<f64, ConfigError> {
        match self.optional(keys)?.ok_or(ConfigError::Missing(keys[0]))? {
            0.0 => Err(ConfigError::Invalid(keys[0], "it is 0".to_owned())),
            size => Ok(size),
        }
    }

    fn or(&self, keys: &[&'static str], default: f64) -> Result<f64, ConfigError> {
        Ok(self.optional(keys)?.filter(|size| *size > 0.0).unwrap_or(default))
    }
}

impl Architecture {
    /// Reads a config. A multimodal model's language model is in `text_config`.
    pub fn parse(root: &Value) -> Result<Self, ConfigError> {
        Self::read(root, &Config(&config::language_model(root)))
    }

    fn read(root: &Value, config: &Config<'_>) -> Result<Self, ConfigError> {
        let kind = config.0["model_type"]
            .as_str()
            .ok_or(ConfigError::Missing("model_type"))?;
        if !is_listed(GATED, kind) && !is_listed(UNGATED, kind) {
            return Err(ConfigError::Unknown(kind.chars().take(64).collect()));
        }
        let (hidden, vocabulary) = (config.size(&["hidden_size", "n_embd"])?, config.size(&["vocab_size"])?);
        let layers = config.size(&["num_hidden_layers", "n_layer"])?;
        if layers > LAYERS_MAX {
            return Err(ConfigError::Invalid(
                "num_hidden_layers",
                format!("more than {LAYERS_MAX}"),
            ));
        }
        let is_tied = [config.0, root]
            .iter()
            .find_map(|config| config["tie_word_embeddings"].as_bool());
        let embeddings = if is_tied.unwrap_or(is_listed(TIED, kind)) {
            1.0
        } else {
            2.0
        };
        let (quant, exceptions) = format::read(root, config.0)?;
        let mut model = Self {
            model_type: kind.to_owned(),
            basis: Basis::Config,
            layers: layers as u32,
            context_max: context_max(config)?,
            quant,
            experts: None,
            hidden,
            vocabulary,
            heads: config.size(&["num_attention_heads", "n_head"])? as u32,
            parameters: Parameters {
                outer: embeddings * vocabulary * hidden + vision_parameters(root)?,
                ..Parameters::default()
            },
            cache: Cache::Heads { count: 1.0, width: 1.0 },
            full_layers: layers,
            sliding: (0.0, 0.0),
            state_bytes: 0.0,
            exceptions,
        };
        model.read_layer_types(config)?;
        match is_listed(
            "deepseek_v2 deepseek_v3 deepseek_v32 glm4_moe_lite glm_moe_dsa kimi_k2",
            kind,
        ) {
            true => model.read_latent_attention(config)?,
            false => model.read_attention(config)?,
        }
        model.read_mlp(config)?;
        Ok(model)
    }

    /// All parameters.
    pub fn total(&self) -> f64 {
        let all = self.parameters;
        all.outer + all.attention + all.key_value + all.replicated + all.mlp + all.experts
    }

    /// The parameters that one token uses.
    pub fn active(&self) -> f64 {
        let unused = |experts: Experts| 1.0 - f64::from(experts.per_token) / f64::from(experts.count);
        self.total() - self.parameters.experts * self.experts.map_or(0.0, unused)
    }

    fn read_layer_types(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        let (layers, kind) = (f64::from(self.layers), self.model_type.as_str());
        let window = config.or(&["sliding_window"], 0.0)?;
        let all_but_every_nth = |period: f64| layers - (layers / period).floor();
        let (sliding, recurrent) = match config.0["layer_types"].as_array() {
            Some(types) => {
                let count = |name: &str| types.iter().filter(|one| *one == name).count() as f64;
                let [full, sliding, recurrent] = ["full_attention", "sliding_attention", "linear_attention"].map(count);
                let full = full + count("indexed_attention") + count("deepseek_sparse_attention");
                if full + sliding + recurrent != layers || types.len() != self.layers as usize {
                    let why = "expected full, sliding or linear attention for each layer".to_owned();
                    return Err(ConfigError::Invalid("layer_types", why));
                }
                (sliding, recurrent)
            }
            None if is_listed(HYBRID, kind) => (0.0, all_but_every_nth(config.size(&["full_attention_interval"])?)),
            None if kind == "gemma2" => (all_but_every_nth(2.0), 0.0),
            None if kind == "gemma3_text" => (all_but_every_nth(config.or(&["sliding_window_pattern"], 6.0)?), 0.0),
            None if kind == "cohere2" => (all_but_every_nth(config.or(&["sliding_window_pattern"], 4.0)?), 0.0),
            None if kind == "gpt_oss" => return Err(ConfigError::Missing("layer_types")),
            // Qwen states a window that it does not use.
            None if window > 0.0 && is_listed("mistral mixtral phi3 starcoder2", kind) => (layers, 0.0),
            None => (0.0, 0.0),
        };
        if sliding > 0.0 {
            self.sliding = (sliding, config.size(&["sliding_window"])?);
        }
        self.full_layers = layers - sliding - recurrent;
        if recurrent > 0.0 {
            let key_width = config.size(&["linear_key_head_dim"])?;
            let keys = config.size(&["linear_num_key_heads"])? * key_width;
            let values = config.size(&["linear_num_value_heads"])? * config.size(&["linear_value_head_dim"])?;
            self.parameters.attention += recurrent * self.hidden * (2.0 * keys + 3.0 * values);
            // The state is in 32-bit floats.
            self.state_bytes = recurrent * values * key_width * 4.0;
        }
        Ok(())
    }

    fn read_attention(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        let (heads, kind) = (f64::from(self.heads), self.model_type.as_str());
        // Only configs from before GQA may omit these: elsewhere the library's defaults are those of one particular model.
        let count = match is_listed("cohere gpt2 gpt_neox llama olmo olmo2 phi phi3", kind) {
            true => config.or(&["num_key_value_heads"], heads)?,
            false => config.size(&["num_key_value_heads"])?,
        };
        let width = match kind.starts_with("gemma")
            || (kind.starts_with("qwen3") && kind != "qwen3_moe")
            || kind == "gpt_oss"
        {
            true => config.size(&["head_dim"])?,
            false => config.or(&["head_dim"], (self.hidden / heads).floor().max(1.0))?,
        };
        if heads % count != 0.0 {
            let why = "it does not divide the number of attention heads".to_owned();
            return Err(ConfigError::Invalid("num_key_value_heads", why));
        }
        let per_head = (self.full_layers + self.sliding.0) * self.hidden * width;
        // The query and output projections, plus the output gate of a hybrid model.
        self.parameters.attention += per_head * heads * if is_listed(HYBRID, kind) { 3.0 } else { 2.0 };
        self.parameters.key_value = per_head * count * 2.0;
        self.cache = Cache::Heads { count, width };
        Ok(())
    }

    fn read_latent_attention(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        let (layers, heads, hidden) = (f64::from(self.layers), f64::from(self.heads), self.hidden);
        let (rank, rope) = (config.size(&["kv_lora_rank"])?, config.size(&["qk_rope_head_dim"])?);
        let (key, value) = (config.size(&["qk_nope_head_dim"])?, config.size(&["v_head_dim"])?);
        let query_rank = config.or(&["q_lora_rank"], 0.0)?;
        let query_input = if query_rank > 0.0 { query_rank } else { hidden };
        let (index, index_heads) = match is_listed("deepseek_v32 glm_moe_dsa", &self.model_type) {
            true => (config.size(&["index_head_dim"])?, config.size(&["index_n_heads"])?),
            false => (0.0, 0.0),
        };
        let indexer = query_input * index_heads * index + hidden * (index + index_heads);
        self.parameters.attention +=
            layers * heads * (query_input * (key + rope) + rank * (key + value) + value * hidden);
        self.parameters.replicated += layers * (hidden * (query_rank + rank + rope) + indexer);
        self.cache = Cache::Latent { rank, rope, index };
        Ok(())
    }

    fn read_mlp(&mut self, config: &Config<'_>) -> Result<(), ConfigError> {
        const COUNT: &[&str] = &["n_routed_experts", "num_experts", "num_local_experts"];
        let kind = self.model_type.as_str();
        // Parameters per unit of MLP width: the up and down projections, and the gate if there is one.
        let per_unit = self.hidden * if is_listed(GATED, kind) { 3.0 } else { 2.0 };
        let mut dense_layers = self.layers;
        if kind.contains("moe")
            || is_listed(
                "deepseek_v2 deepseek_v3 deepseek_v32 gpt_oss kimi_k2 minimax_m2 mixtral qwen3_next",
                kind,
            )
        {
            let (count, per_token) = (
                config.size(COUNT)?,
                config.size(&["num_experts_per_tok", "experts_per_token"])?,
            );
            if per_token > count {
                return Err(ConfigError::Invalid(
                    "num_experts_per_tok",
                    "more than there are experts".to_owned(),
                ));
            }
            let width = match is_listed("gpt_oss minimax_m2 mixtral olmoe", kind) {
                true => config.size(&["intermediate_size"])?,
                false => config.size(&["moe_intermediate_size"])?,
            };
            let types = config.0["mlp_layer_types"].as_array().into_iter().flatten();
            let first = config.or(
                &["first_k_dense_replace"],
                types.take_while(|one| *one == "dense").count() as f64,
            )? as u32;
            let step = config.or(&["decoder_sparse_step"], 1.0)? as u32;
            let dense = config.0["mlp_only_layers"].as_array();
            let is_sparse = |layer: &u32| {
                (layer + 1).is_multiple_of(step) && !dense.is_some_and(|dense| dense.contains(&(*layer).into()))
            };
            let layers = (first..self.layers).filter(is_sparse).count() as u32;
            let shared = config.or(
                &["shared_expert_intermediate_size"],
                config.or(&["n_shared_experts"], 0.0)? * width,
            )?;
            dense_layers -= layers;
            self.parameters.experts = f64::from(layers) * count * width * per_unit;
            self.parameters.mlp = f64::from(layers) * shared * per_unit;
            self.parameters.replicated += f64::from(layers) * count * self.hidden;
            self.experts = Some(Experts {
                count: count as u32,
                per_token: per_token as u32,
                layers,
                first_layer: first,
                groups: config.or(&["n_group"], 1.0)? as u32,
                width,
            });
        }
        if dense_layers > 0 {
            let width = match kind {
                "gpt2" => config.or(&["n_inner"], 4.0 * self.hidden)?,
                _ => config.size(&["intermediate_size"])?,
            };
            self.parameters.mlp += f64::from(dense_layers) * width * per_unit;
        }
        Ok(())
    }
}

fn context_max(config: &Config<'_>) -> Result<Option<u32>, ConfigError> {
    let declared = config
        .optional(&["max_position_embeddings", "n_positions"])?
        .filter(|tokens| *tokens > 0.0);
    let scaled = ["rope_scaling", "rope_parameters"].iter().find_map(|key| {
        let rope = &config.0[key];
        Some(rope["factor"].as_f64()? * rope["original_max_position_embeddings"].as_f64()?)
    });
    Ok(declared.map(|declared| declared.max(scaled.unwrap_or(0.0)) as u32))
}

/// A vision transformer has four attention matrices and two of its MLP in each layer.
fn vision_parameters(root: &Value) -> Result<f64, ConfigError> {
    if !root["vision_config"].is_object() {
        return Ok(0.0);
    }
    let vision = Config(&root["vision_config"]);
    // The defaults are those of CLIP and SigLIP.
    let hidden = vision.or(&["embed_dim", "vt_hidden_size", "hidden_size", "width"], 768.0)?;
    let width = vision.or(&["intermediate_size", "vt_intermediate_size"], 4.0 * hidden)?;
    let layers = vision.or(&["num_hidden_layers", "vt_num_hidden_layers", "depth", "layers"], 12.0)?;
    Ok(layers * hidden * (4.0 * hidden + 2.0 * width))
}

#[cfg(test)]
pub(crate) mod tests;
