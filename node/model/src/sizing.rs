//! Estimates the GPU memory of the most loaded rank, and whether it fits. Inference follows vLLM; docs/models.md has
//! the method.

use clap::ValueEnum;
use serde::Serialize;

use crate::architecture::{Architecture, Basis, Cache};
pub use crate::quant::Quant;

/// Bytes in a GiB.
pub const GIB: f64 = (1_u64 << 30) as f64;
/// The longest context that is planned for.
pub const CONTEXT_MAX: u32 = 1 << 24;
/// CUDA reports about this much less than NVML does.
const DRIVER_BYTES: f64 = 0.55 * GIB;

/// The format of the KV cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum KvDtype {
    /// 16 bits.
    #[value(aliases = ["auto", "fp16", "bfloat16", "float16"])]
    Bf16,
    /// 8 bits.
    #[value(aliases = ["fp8_e4m3", "fp8_e5m2"])]
    Fp8,
}

/// How the model is used: inference or a kind of fine-tuning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Task {
    /// Serve it.
    #[value(alias = "serve")]
    Inference,
    /// Train all weights.
    #[value(aliases = ["train", "sft"])]
    Full,
    /// Train adapters on frozen weights.
    Lora,
    /// The same on 4-bit weights.
    Qlora,
}

/// The optimizer of full fine-tuning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Optimizer {
    /// Mixed precision: 16 bytes for each parameter.
    Adamw,
    /// Pure bf16 with 8-bit states: 6 bytes.
    #[value(name = "adamw-8bit")]
    #[serde(rename = "adamw-8bit")]
    Adamw8bit,
}

/// The task and settings that determine memory use.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Workload {
    /// Inference or a kind of fine-tuning.
    pub task: Task,
    /// The format of the weights.
    pub quant: Quant,
    /// The format of the KV cache.
    pub kv_dtype: KvDtype,
    /// Tokens in one sequence.
    pub context: u32,
    /// Sequences of that length at once, on one data-parallel rank.
    pub batch: u32,
    /// The fraction of GPU memory that may be used.
    pub utilization: f64,
    /// The optimizer of full fine-tuning.
    pub optimizer: Optimizer,
    /// The rank of LoRA adapters.
    pub lora_rank: u32,
}

impl Workload {
    /// The defaults: the checkpoint as it is, with vLLM's memory limit.
    pub fn new(model: &Architecture, task: Task) -> Self {
        let (context, utilization) = match task {
            Task::Inference => (32_768, 0.92),
            _ => (2_048, 1.0),
        };
        Self {
            task,
            quant: match task {
                Task::Inference => model.quant,
                Task::Qlora => Quant::Int4,
                Task::Full | Task::Lora => Quant::Bf16,
            },
            kv_dtype: KvDtype::Bf16,
            context: context.min(model.context_max.unwrap_or(context)),
            batch: 1,
            utilization,
            optimizer: Optimizer::Adamw,
            lora_rank: 16,
        }
    }
}

/// One kind of GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gpu {
    /// Total memory, as NVML reports it.
    pub memory_mib: u32,
    /// CUDA compute capability times ten; 0 when unknown.
    pub compute_capability: u16,
}

/// How a model is spread over `tp × pp × dp` GPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Layout {
    /// Tensor parallelism: ranks that share each matrix.
    pub tp: u32,
    /// Pipeline parallelism: stages that share the layers.
    pub pp: u32,
    /// Data parallelism. In inference, only experts are shared among its ranks; in training, all state is (FSDP).
    pub dp: u32,
    /// Context parallelism: ranks that share a sequence, among the `tp` in inference and the `dp` in training.
    pub cp: u32,
    /// Expert parallelism: each of a stage's ranks has whole experts.
    pub ep: bool,
}

impl Layout {
    /// One GPU.
    pub const SINGLE: Self = Self {
        tp: 1,
        pp: 1,
        dp: 1,
        cp: 1,
        ep: false,
    };

    /// The GPUs that it takes.
    pub fn gpus(self) -> u32 {
        self.tp.saturating_mul(self.pp).saturating_mul(self.dp)
    }

    /// Fails with the reason if an engine would reject it.
    pub fn check(self, model: &Architecture, task: Task) -> Result<(), String> {
        let Self { tp, pp, dp, cp, ep } = self;
        let cp_max = match model.cache {
            Cache::Heads { count, .. } if !(count as u32).is_multiple_of(tp) && !tp.is_multiple_of(count as u32) => {
                return Err(format!("--tp {tp} does not suit the model's {count} KV heads"));
            }
            _ if task != Task::Inference => dp,
            Cache::Heads { count, .. } => (tp / count as u32).max(1),
            Cache::Latent { .. } => tp,
        };
        match model.experts {
            _ if !model.heads.is_multiple_of(tp) => Err(format!(
                "--tp {tp} does not divide the model's {} attention heads",
                model.heads
            )),
            _ if pp > model.layers => Err(format!("--pp {pp} exceeds the model's {} layers", model.layers)),
            _ if !cp_max.is_multiple_of(cp) => Err(format!(
                "--cp {cp} must divide {cp_max}, the ranks that can share a sequence in this layout"
            )),
            None if ep && model.basis.has_layers() => Err("--ep needs a mixture-of-experts model".to_owned()),
            Some(experts) if ep && tp * dp > experts.count => Err(format!(
                "--ep has more ranks than the model's {} experts",
                experts.count
            )),
            _ => Ok(()),
        }
    }
}

/// Whether a workload fits, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// With room for the estimate's error.
    Fits,
    /// Within the estimate's error.
    Borderline,
    /// It runs out of memory.
    No,
}

/// Bytes on the fullest rank.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Memory {
    /// The model's weights.
    pub weights_bytes: u64,
    /// The KV cache and recurrent state.
    pub kv_cache_bytes: u64,
    /// Gradients, optimizer state and adapters.
    pub optimizer_bytes: u64,
    /// Activations, logits and layers that are gathered or dequantised.
    pub activations_bytes: u64,
    /// The CUDA context and communication buffers.
    pub runtime_bytes: u64,
}

impl Memory {
    /// Total bytes.
    pub fn total(&self) -> f64 {
        let parts = [
            self.weights_bytes,
            self.kv_cache_bytes,
            self.optimizer_bytes,
            self.activations_bytes,
            self.runtime_bytes,
        ];
        parts.iter().map(|bytes| *bytes as f64).sum()
    }
}

/// The result of sizing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Estimate {
    /// Whether it fits.
    pub verdict: Verdict,
    /// The memory that the fullest rank needs.
    pub memory: Memory,
    /// The memory available to one rank.
    pub usable_bytes: u64,
    /// The longest context whose verdict is `fits`, regardless of what the model was trained for; 0 if none.
    pub context_max: u32,
}

/// A model and a workload on GPUs.
#[derive(Debug, Clone, Copy)]
pub struct Case<'a> {
    /// The model.
    pub model: &'a Architecture,
    /// The workload to size.
    pub workload: Workload,
    /// The GPU with the least memory.
    pub gpu: Gpu,
    /// A layout that [`Layout::check`] accepts.
    pub layout: Layout,
}

impl Case<'_> {
    /// Estimates memory use, and binary-searches for the longest context that fits.
    pub fn estimate(self) -> Estimate {
        let (mut fits, mut fails) = (0, CONTEXT_MAX + 1);
        while fails - fits > 1 {
            let mut tried = self;
            tried.workload.context = fits.midpoint(fails);
            *if tried.verdict() == Verdict::Fits {
                &mut fits
            } else {
                &mut fails
            } = tried.workload.context;
        }
        Estimate {
            verdict: self.verdict(),
            memory: self.memory(),
            usable_bytes: self.usable() as u64,
            context_max: fits,
        }
    }

    pub(crate) fn verdict(self) -> Verdict {
        if self.model.basis == Basis::Unknown {
            return Verdict::Borderline;
        }
        let memory = self.memory();
        let (spare, overhead) = (
            self.usable() - memory.total(),
            memory.activations_bytes as f64 + memory.runtime_bytes as f64,
        );
        // Quantised checkpoints differ in what they leave in 16 bits; the largest leave all attention.
        let is_guess = self.workload.task == Task::Inference
            && self.workload.quant != self.model.quant
            && self.model.basis.has_layers();
        let margin = self.model.basis.margin() * memory.weights_bytes as f64;
        let unquantised = if is_guess {
            self.weights(true) - memory.weights_bytes as f64
        } else {
            0.0
        };
        // Reported overheads exceed the estimate more often than not, so the band is wider on that side.
        match spare {
            _ if spare >= margin + unquantised + 0.25 * overhead + 0.05 * memory.kv_cache_bytes as f64 => Verdict::Fits,
            _ if spare >= -0.1 * overhead => Verdict::Borderline,
            _ => Verdict::No,
        }
    }

    fn usable(self) -> f64 {
        (f64::from(self.gpu.memory_mib) * GIB / 1_024.0 - DRIVER_BYTES).max(0.0) * self.workload.utilization
    }

    /// The fullest stage's share of the layers.
    fn stage_fraction(self) -> f64 {
        f64::from(self.model.layers.div_ceil(self.layout.pp)) / f64::from(self.model.layers)
    }

    fn memory(self) -> Memory {
        // NCCL's buffers in GiB, on top of 0.3 GiB for the CUDA context.
        let communication = match self.layout.gpus() {
            1 => 0.0,
            // Data-center GPUs open many more NCCL channels.
            _ if self.gpu.memory_mib >= 70 << 10 => 1.5,
            _ => 0.3,
        };
        let memory = match self.workload.task {
            Task::Inference => self.inference(),
            _ => self.training(),
        };
        Memory {
            runtime_bytes: ((0.3 + communication) * GIB) as u64,
            ..memory
        }
    }

    /// Bytes of the weights on one rank, without FSDP.
    fn weights(self, is_attention_unquantised: bool) -> f64 {
        let (model, Layout { tp, pp, dp, ep, .. }, quant) = (self.model, self.layout, self.workload.quant);
        let (all, ranks) = (model.parameters, f64::from(tp));
        let is_mxfp4_moe = quant == Quant::Mxfp4 && model.experts.is_some();
        let bytes_per_parameter = |quant: Quant| {
            model
                .exceptions
                .int4_bytes
                .filter(|_| quant == Quant::Int4)
                .unwrap_or(quant.bytes())
        };
        let dense = if is_mxfp4_moe { 2.0 } else { bytes_per_parameter(quant) };
        let kv_ranks = match model.cache {
            Cache::Heads { count, .. } => count.min(ranks),
            Cache::Latent { .. } => 1.0,
        };
        let attention = all.attention / ranks + all.key_value / kv_ranks + all.replicated;
        let experts = model.experts.map_or(0.0, |experts| {
            let (sharing, width) = (f64::from(tp * dp), experts.width);
            // MXFP4 kernels pad both sides of a rank's slice of an expert.
            let padded = |width: f64| {
                if is_mxfp4_moe {
                    (width / 128.0).ceil() * 128.0 * (model.hidden / 256.0).ceil() * 256.0 / model.hidden
                } else {
                    width
                }
            };
            let share = match ep {
                true => f64::from(experts.count.div_ceil(tp * dp)) / f64::from(experts.count) * padded(width) / width,
                false => padded(width / sharing) / width,
            };
            all.experts * share * bytes_per_parameter(quant)
        });
        let bytes = |own: Option<Quant>| own.filter(|_| quant == model.quant).map_or(dense, bytes_per_parameter);
        let attention = attention
            * if is_attention_unquantised {
                2.0
            } else {
                bytes(model.exceptions.attention)
            };
        let layers = attention + all.mlp / ranks * bytes(model.exceptions.mlp) + experts;
        // The first stage has the embedding, and the last one the output layer.
        let outer = if pp > 1 {
            model.vocabulary * model.hidden
        } else {
            all.outer
        };
        layers * self.stage_fraction() + outer * 2.0 / ranks
    }

    fn inference(self) -> Memory {
        let (model, workload, layout) = (self.model, self.workload, self.layout);
        // vLLM's default limits on sequences and tokens in one step, which it reserves memory for.
        let is_large = self.gpu.memory_mib >= 70 << 10 && self.gpu.compute_capability != 80;
        let (sequences, step_tokens) = if is_large { (1_024.0, 8_192.0) } else { (256.0, 2_048.0) };
        let element = if workload.kv_dtype == KvDtype::Fp8 { 1.0 } else { 2.0 };
        let per_token = match model.cache {
            Cache::Heads { count, width } => 2.0 * (count / f64::from(layout.tp)).ceil() * width * element,
            // Every rank has all of MLA's cache. Sparse attention keeps RoPE in 16 bits, and a scale for each 128 elements.
            Cache::Latent { rank, rope, index } if index > 0.0 && element == 1.0 => {
                (rank + index) * 1.031_25 + 2.0 * rope
            }
            Cache::Latent { rank, rope, index } => (rank + rope) * element + index * 1.031_25,
        };
        let (context, (sliding, window)) = (f64::from(workload.context), model.sliding);
        let tokens = model.full_layers * context + sliding * context.min(window + step_tokens);
        let sequence = tokens * per_token / f64::from(layout.cp) + model.state_bytes / f64::from(layout.tp);
        // Sampling makes about eight copies of the 32-bit logits.
        let logits = sequences * model.vocabulary * 32.0;
        let routed = model.experts.map_or(0.0, |experts| {
            step_tokens * f64::from(experts.per_token) * model.hidden * 6.0
        });
        let layer = step_tokens * 6.0 * (model.hidden + self.mlp_width() / f64::from(layout.tp));
        Memory {
            weights_bytes: self.weights(false) as u64,
            kv_cache_bytes: (sequence * f64::from(workload.batch) * self.stage_fraction()) as u64,
            activations_bytes: (logits.max(layer) + routed) as u64,
            ..Memory::default()
        }
    }

    /// The mean width of the MLPs that a token passes in one layer.
    fn mlp_width(self) -> f64 {
        let model = self.model;
        let active = model.parameters.mlp + model.parameters.experts - (model.total() - model.active());
        active / (3.0 * model.hidden * f64::from(model.layers))
    }

    /// Assumes fully sharded state, gradient checkpointing and flash attention.
    fn training(self) -> Memory {
        let (model, workload, layout) = (self.model, self.workload, self.layout);
        let (all, layers) = (model.parameters, f64::from(model.layers));
        let share = self.stage_fraction() / f64::from(layout.tp * layout.dp);
        // `outer` is the embedding, the output layer and any vision encoder.
        let inner = model.total() - all.outer;
        // Gradients and optimizer state: the optimizer's bytes per parameter, less 2 for the weights.
        let state = match (workload.task, workload.optimizer) {
            (Task::Full, Optimizer::Adamw) => model.total() * 14.0,
            (Task::Full, Optimizer::Adamw8bit) => model.total() * 4.0,
            // An adapter on each matrix but the routed experts: 32-bit weights, gradients and two moments.
            _ => f64::from(workload.lora_rank) * (layers * 11.0 * model.hidden + all.mlp / model.hidden) * 16.0,
        };
        let experts_share = match (model.experts, layout.ep) {
            (Some(_), true) => 1.0 / f64::from(layout.dp),
            _ => 1.0,
        };
        let layer = (inner - all.experts * (1.0 - experts_share)) / layers / f64::from(layout.tp);
        // FSDP gathers a layer and prefetches the next; full fine-tuning also has that layer's gradients.
        let gathered = match (layout.dp, workload.task) {
            (1, _) => 0.0,
            (_, Task::Full) => layer * 3.0 * 2.0,
            _ => layer * 2.0 * workload.quant.bytes(),
        };
        let dequantised = if workload.task == Task::Qlora {
            self.mlp_width() * model.hidden * 4.0
        } else {
            0.0
        };
        // Each layer's input, one recomputed layer, and the logits in 16 and 32 bits with their gradient.
        let per_token =
            layers * model.hidden * 2.0 + 32.0 * model.hidden + 16.0 * self.mlp_width() + 14.0 * model.vocabulary;
        let tokens = f64::from(workload.context) * f64::from(workload.batch) / f64::from(layout.tp * layout.cp);
        let outer = if layout.pp > 1 {
            model.vocabulary * model.hidden
        } else {
            all.outer
        };
        Memory {
            weights_bytes: (inner * workload.quant.bytes() * share + outer * 2.0 / f64::from(layout.tp * layout.dp))
                as u64,
            optimizer_bytes: (state * share) as u64,
            activations_bytes: (tokens * per_token + gathered + dequantised) as u64,
            ..Memory::default()
        }
    }
}

#[cfg(test)]
mod tests;
