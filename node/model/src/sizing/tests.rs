#![allow(clippy::unwrap_used)]
use serde_json::json;

use super::*;
use crate::architecture::tests::{llama, published};
use crate::search::{Fixed, Search, vllm_flags};

fn gpu(name: &str) -> Gpu {
    let (memory_mib, compute_capability) = match name {
        "H100-80" | "H800-80" => (81_559, 90),
        "H20-96" => (97_871, 90),
        "H200" | "H20-141" => (143_771, 90),
        "A100-40" => (40_960, 80),
        "A100-80" => (81_920, 80),
        "RTX3090" | "RTX4090" => (24_564, 86),
        "L4" => (23_034, 89),
        "RTX5070Ti" => (16_303, 120),
        _ => panic!("unknown GPU {name}"),
    };
    Gpu {
        memory_mib,
        compute_capability,
    }
}

/// Loads a model's config. One that the test data lacks is derived from a related model's, with its model card's sizes.
fn model(name: &str) -> Architecture {
    let (moe, same) = ("Qwen--Qwen3-235B-A22B", json!({}));
    let (file, changes) = match name {
        "llama3.1-8b" => ("meta-llama--Meta-Llama-3.1-8B", same),
        "llama3.1-405b" => ("meta-llama--Meta-Llama-3.1-405B", same),
        "llama2-70b" => ("meta-llama--Meta-Llama-3.1-70B", json!({ "vocab_size": 32000 })),
        "llama3.2-90b" => ("meta-llama--Meta-Llama-3.1-70B", json!({ "num_hidden_layers": 100 })),
        "qwen3-235b-a22b" => (moe, same),
        "qwen3-coder-480b" => (
            moe,
            json!({ "hidden_size": 6144, "num_hidden_layers": 62, "num_attention_heads": 96,
            "num_key_value_heads": 8, "num_experts": 160, "moe_intermediate_size": 2560 }),
        ),
        "qwen3-coder-30b" => (
            moe,
            json!({ "hidden_size": 2048, "num_hidden_layers": 48, "num_attention_heads": 32, "moe_intermediate_size": 768 }),
        ),
        "qwen2.5-14b" => (
            "Qwen--Qwen3-32B",
            json!({ "num_hidden_layers": 48, "num_attention_heads": 40, "intermediate_size": 13824 }),
        ),
        "gpt-oss-120b" => ("openai--gpt-oss-120b", same),
        "deepseek-v3" => ("deepseek-ai--DeepSeek-V3", same),
        "glm-5" => ("zai-org--GLM-5", same),
        "mixtral-8x7b" => ("mistralai--Mixtral-8x7B-v0.1", same),
        _ => panic!("unknown model {name}"),
    };
    published(file, changes)
}

#[holdfast_test_macros::needs_data]
#[test]
fn inference_verdicts_match_reported_outcomes() {
    let path = holdfast_base::testing::data_path("sizing/fit_truth.csv");
    let mut mismatches = Vec::new();
    // Columns: 0 case, 1 model, 2 quantization, 3 GPUs per stage, 4 `pp`, 5 GPU, 6 memory utilization, 7 FP8 KV cache,
    // 8 data-parallel attention, 9 context length, 10 whether it fit.
    for row in csv::Reader::from_path(path).unwrap().records().map(Result::unwrap) {
        let (model, number) = (model(&row[1]), |at: usize| row[at].parse::<u32>().unwrap());
        let workload = Workload {
            quant: Quant::from_str(&row[2], false).unwrap(),
            kv_dtype: if number(7) == 1 { KvDtype::Fp8 } else { KvDtype::Bf16 },
            context: number(9),
            utilization: row[6].parse().unwrap(),
            ..Workload::new(&model, Task::Inference)
        };
        let (tp, dp) = if number(8) == 1 { (1, number(3)) } else { (number(3), 1) };
        let layout = Layout {
            tp,
            pp: number(4),
            dp,
            cp: 1,
            ep: dp > 1,
        };
        let estimate = Case {
            model: &model,
            workload,
            gpu: gpu(&row[5]),
            layout,
        }
        .estimate();
        println!("{} {estimate:?}", &row[0]);
        if estimate.verdict != if number(10) == 1 { Verdict::Fits } else { Verdict::No } {
            mismatches.push((row[0].to_owned(), estimate.verdict));
        }
    }
    // T01 depends on which FP8 checkpoint is used. T09 failed only because that vLLM did not yet chunk its prefill.
    assert_eq!(
        mismatches,
        [
            ("T01".to_owned(), Verdict::Borderline),
            ("T09".to_owned(), Verdict::Fits)
        ]
    );
}

#[holdfast_test_macros::needs_data]
#[test]
fn training_verdicts_match_reported_outcomes() {
    for (name, gpus, gpu_name, task, optimizer, context, verdict) in [
        (
            "glm-5",
            416,
            "H100-80",
            Task::Full,
            Optimizer::Adamw,
            2_048,
            Verdict::Fits,
        ),
        (
            "glm-5",
            208,
            "H100-80",
            Task::Lora,
            Optimizer::Adamw,
            2_048,
            Verdict::Fits,
        ),
        (
            "llama3.2-90b",
            8,
            "A100-80",
            Task::Full,
            Optimizer::Adamw,
            2_048,
            Verdict::No,
        ),
        (
            "llama2-70b",
            8,
            "A100-80",
            Task::Full,
            Optimizer::Adamw8bit,
            2_048,
            Verdict::Fits,
        ),
        (
            "llama2-70b",
            2,
            "RTX3090",
            Task::Qlora,
            Optimizer::Adamw,
            512,
            Verdict::Fits,
        ),
    ] {
        let model = &model(name);
        let workload = Workload {
            optimizer,
            context,
            ..Workload::new(model, task)
        };
        let search = Search {
            model,
            workload,
            gpu: gpu(gpu_name),
            node_gpus: 8,
            fixed: Fixed::default(),
        };
        let estimate = search.best(gpus).unwrap().estimate();
        assert_eq!(estimate.verdict, verdict, "{name} {task:?}: {estimate:?}");
    }
}

#[test]
fn the_kv_cache_splits_no_further_than_its_heads_unless_the_context_is_split() {
    let model = &Architecture::parse(&llama()).unwrap();
    let per_token = |tp, cp| {
        let workload = Workload {
            context: 1,
            ..Workload::new(model, Task::Inference)
        };
        let layout = Layout {
            tp,
            cp,
            ..Layout::SINGLE
        };
        layout.check(model, workload.task).map(|()| {
            Case {
                model,
                workload,
                gpu: gpu("L4"),
                layout,
            }
            .memory()
            .kv_cache_bytes
                >> 10
        })
    };
    assert_eq!(
        [(1, 1), (8, 1), (32, 1), (32, 4)].map(|(tp, cp)| per_token(tp, cp)),
        [128, 16, 16, 4].map(Ok)
    );
    assert!(per_token(3, 1).is_err() && per_token(8, 2).is_err());
}

#[holdfast_test_macros::needs_data]
#[test]
fn a_million_tokens_of_latent_attention_need_context_parallelism() {
    let model = &model("glm-5");
    let workload = Workload {
        quant: Quant::Fp8,
        kv_dtype: KvDtype::Fp8,
        context: 1 << 20,
        ..Workload::new(model, Task::Inference)
    };
    let search = |fixed| Search {
        model,
        workload,
        gpu: gpu("H200"),
        node_gpus: 8,
        fixed,
    };
    let plain = search(Fixed {
        tp: Some(8),
        ..Fixed::default()
    })
    .best(8)
    .unwrap();
    assert_eq!(plain.verdict(), Verdict::No);
    assert_eq!(
        vllm_flags(&search(Fixed::default()).smallest(64).unwrap())[4..].join(" "),
        "--tensor-parallel-size 8 --decode-context-parallel-size 4 --kv-cache-dtype fp8 --quantization fp8"
    );
}

#[test]
fn the_longest_context_is_the_last_that_fits() {
    let model = &Architecture::parse(&llama()).unwrap();
    let mut case = Case {
        model,
        workload: Workload::new(model, Task::Inference),
        gpu: gpu("RTX4090"),
        layout: Layout::SINGLE,
    };
    let longest = case.estimate().context_max;
    for (context, verdict) in [
        (longest, Verdict::Fits),
        (longest + 1, Verdict::Borderline),
        (2 * longest, Verdict::No),
    ] {
        case.workload.context = context;
        assert_eq!(case.verdict(), verdict);
    }
}
