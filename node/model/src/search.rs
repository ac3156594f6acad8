//! Chooses parallelism layouts, and formats them as vLLM flags.

use crate::architecture::Architecture;
use crate::sizing::{Case, Gpu, KvDtype, Layout, Quant, Task, Verdict, Workload};

/// The parts of a layout that the user has chosen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fixed {
    /// Tensor parallelism.
    pub tp: Option<u32>,
    /// Pipeline parallelism.
    pub pp: Option<u32>,
    /// Data parallelism.
    pub dp: Option<u32>,
    /// Context parallelism.
    pub cp: Option<u32>,
    /// Expert parallelism.
    pub ep: bool,
}

impl Fixed {
    /// Rejects choices that are invalid for the model on any number of GPUs.
    pub fn check(self, model: &Architecture, task: Task) -> Result<(), String> {
        let (tp, pp, ep) = (self.tp.unwrap_or(1), self.pp.unwrap_or(1), self.ep);
        Layout {
            tp,
            pp,
            ep,
            ..Layout::SINGLE
        }
        .check(model, task)
    }
}

/// A workload and one kind of node.
#[derive(Debug, Clone, Copy)]
pub struct Search<'a> {
    /// The model.
    pub model: &'a Architecture,
    /// The workload to size.
    pub workload: Workload,
    /// The GPU.
    pub gpu: Gpu,
    /// GPUs in one node.
    pub node_gpus: u32,
    /// The parallelism that the user has chosen.
    pub fixed: Fixed,
}

fn divisors(number: u32) -> impl DoubleEndedIterator<Item = u32> {
    (1..=number).filter(move |divisor| number.is_multiple_of(*divisor))
}

impl<'a> Search<'a> {
    /// Returns the layout with the fewest GPUs that fits: powers of two within a node, and then whole nodes.
    pub fn smallest(self, gpus_max: u32) -> Option<Case<'a>> {
        let is_valid_count =
            |gpus: &u32| gpus.is_multiple_of(self.node_gpus) || (*gpus < self.node_gpus && gpus.is_power_of_two());
        let cases = (1..=gpus_max)
            .filter(is_valid_count)
            .filter_map(|gpus| self.best(gpus).ok());
        cases.into_iter().find(|case| case.verdict() == Verdict::Fits)
    }

    /// Returns the simplest layout on exactly this many GPUs among those with the best verdict.
    pub fn best(self, gpus: u32) -> Result<Case<'a>, String> {
        let mut problem = None;
        let valid = self.layouts(gpus).into_iter().filter(|layout| {
            let checked = layout.check(self.model, self.workload.task);
            checked.map_err(|why| problem.get_or_insert(why)).is_ok()
        });
        let case = |layout| Case {
            model: self.model,
            workload: self.workload,
            gpu: self.gpu,
            layout,
        };
        let best = valid.map(case).min_by_key(|case| case.verdict());
        best.ok_or_else(|| problem.unwrap_or_else(|| format!("--tp × --pp × --dp must be {gpus}, the number of GPUs")))
    }

    /// Returns the candidate layouts, simplest first.
    fn layouts(self, gpus: u32) -> Vec<Layout> {
        let (fixed, is_inference) = (self.fixed, self.workload.task == Task::Inference);
        let fixed_or = |chosen: Option<u32>, all: Vec<u32>| chosen.map_or(all, |chosen| vec![chosen]);
        // Keep tensor parallelism within a node for bandwidth, unless both `pp` and `dp` are fixed.
        let tp_sizes = divisors(gpus)
            .rev()
            .filter(|tp| *tp <= self.node_gpus || (fixed.pp.is_some() && fixed.dp.is_some()));
        let mut layouts = Vec::new();
        for tp in fixed_or(fixed.tp, if is_inference { tp_sizes.collect() } else { vec![1] }) {
            let rest = gpus / tp;
            let pp = match (fixed.pp, fixed.dp) {
                (Some(pp), _) => pp,
                (None, Some(dp)) => (rest / dp).max(1),
                (None, None) if is_inference && !fixed.ep => rest.max(1),
                (None, None) => 1,
            };
            let dp = fixed.dp.unwrap_or((rest / pp).max(1));
            let ep = fixed.ep
                || self
                    .model
                    .experts
                    .is_some_and(|experts| dp > 1 && tp * dp <= experts.count);
            // An explicit layout is taken literally, and engines default to no context parallelism.
            let cp_max = match (fixed.tp, is_inference) {
                (Some(_), _) => 1,
                (None, true) => tp,
                (None, false) => dp.min(self.node_gpus),
            };
            let all = fixed_or(fixed.cp, divisors(cp_max).collect());
            layouts.extend(
                all.into_iter()
                    .map(|cp| Layout { tp, pp, dp, cp, ep })
                    .filter(|layout| layout.gpus() == gpus),
            );
        }
        if !is_inference && fixed == Fixed::default() && self.model.experts.is_some_and(|experts| gpus > experts.count)
        {
            let stages = divisors(gpus).map(|pp| Layout {
                pp,
                dp: gpus / pp,
                ep: true,
                ..Layout::SINGLE
            });
            layouts.extend(stages);
        }
        layouts
    }
}

/// Returns the flags of `vllm serve` for a case, without those that join nodes.
pub fn vllm_flags(case: &Case<'_>) -> Vec<String> {
    let (Layout { tp, pp, dp, cp, ep }, workload) = (case.layout, case.workload);
    let mut flags = format!("--gpu-memory-utilization {}", workload.utilization);
    // vLLM rejects a length beyond the model's maximum, so let it choose the default when that maximum is unknown.
    let is_default = workload.context == Workload::new(case.model, workload.task).context;
    if case.model.basis.has_layers() || case.model.context_max > Some(workload.context) || !is_default {
        flags = format!("--max-model-len {} {flags}", workload.context);
    }
    for (name, size) in [("tensor", tp), ("pipeline", pp), ("data", dp), ("decode-context", cp)] {
        if size > 1 {
            flags += &format!(" --{name}-parallel-size {size}");
        }
    }
    for (applies, flag) in [
        (ep, " --enable-expert-parallel"),
        (workload.kv_dtype == KvDtype::Fp8, " --kv-cache-dtype fp8"),
        (
            workload.quant == Quant::Fp8 && case.model.quant == Quant::Bf16,
            " --quantization fp8",
        ),
    ] {
        flags += if applies { flag } else { "" };
    }
    flags.split(' ').map(str::to_owned).collect()
}

/// Whether the weights must come from another checkpoint: vLLM converts only from 16 bits to FP8 while it loads.
pub fn needs_other_checkpoint(model: &Architecture, workload: &Workload) -> bool {
    workload.task == Task::Inference
        && workload.quant != model.quant
        && (model.quant, workload.quant) != (Quant::Bf16, Quant::Fp8)
}
