use super::*;

const PIPELINE: &str = r#"{"_class_name": "P", "unet": ["diffusers", "U"], "text_encoder": ["transformers", "T"],
    "scheduler": ["diffusers", "S"], "safety_checker": [null, null], "force_zeros": true}"#;

fn reader(command: &str) -> Reader {
    Reader::of(&BTreeMap::new(), &[command.to_owned()], "").unwrap()
}

fn index(shards: &str) -> String {
    let map = BTreeMap::from_iter(shards.split(' ').chain(shards.split(' ')).enumerate());
    serde_json::json!({ "metadata": { "total_size": 1 }, "weight_map": map }).to_string()
}

/// Returns those of the `large` files that are selected.
fn select(command: &str, small: &[(&str, &str)], large: &str) -> String {
    let open = |path: &str| {
        let text = small.iter().find(|(known, _)| *known == path).unwrap().1;
        Ok(Box::new(text.as_bytes()) as Box<dyn Read>)
    };
    let sizes = small.iter().map(|(path, text)| (*path, text.len() as u64));
    let files = BTreeMap::from_iter(sizes.chain(large.split_whitespace().map(|path| (path, 1 << 30))));
    let mut chosen = Repository { files, open: &open }.select(&reader(command)).unwrap();
    assert!(small.iter().all(|(path, _)| chosen.remove(*path)));
    Vec::from_iter(chosen).join(" ")
}

#[test]
fn without_a_manifest_one_format_is_selected() {
    for (listed, expected) in [
        (
            "a.safetensors a.bin original/a.safetensors onnx/a.onnx",
            "a.safetensors",
        ),
        ("a.bin a.h5", "a.bin"),
        (
            "unet/a.bin unet/a.safetensors vae/a.safetensors",
            "unet/a.safetensors vae/a.safetensors",
        ),
        ("q4.gguf q8.gguf", ""),
        (
            "model.safetensors model.fp16.safetensors pytorch_model.bin",
            "model.safetensors",
        ),
        (
            "pytorch_model.bin optimizer.bin checkpoint-9/model.safetensors",
            "pytorch_model.bin",
        ),
        ("consolidated.safetensors", "consolidated.safetensors"),
    ] {
        assert_eq!(
            select("", &[("config.json", "{}"), ("pooling/config.json", "")], listed),
            expected
        );
    }
    let config = [("config.json", r#"{"transformers_weights": "b.safetensors"}"#)];
    assert_eq!(select("", &config, "model.safetensors b.safetensors"), "b.safetensors");
}

#[test]
fn gguf_is_selected_if_it_is_the_only_format_and_the_variant_leaves_one_model() {
    let shards = "Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf";
    let all = format!("m-Q4_K.gguf m-Q4_K_M.gguf m-F16.gguf m-BF16.gguf {shards}");
    for (command, listed, expected) in [
        ("", "m.gguf", "m.gguf"),
        ("", shards, shards),
        ("", "m-F16.gguf mmproj-F16.gguf", "m-F16.gguf mmproj-F16.gguf"),
        ("", "m.gguf model.safetensors", "model.safetensors"),
        ("--variant q4_k", &all, "m-Q4_K.gguf"),
        ("--variant F16", &all, "m-F16.gguf"),
        ("--variant Q8_0", &all, shards),
        ("--variant Q2_K", &all, ""),
    ] {
        assert_eq!(select(command, &[], listed), expected);
    }
}

#[test]
fn a_pipeline_gets_its_components_in_one_variant_and_format() {
    let small = [
        ("model_index.json", PIPELINE),
        ("scheduler/scheduler_config.json", "{}"),
    ];
    let unused = "sd_xl.safetensors safety_checker/model.safetensors vae_1_0/diffusion_pytorch_model.safetensors \
        unet/model.onnx_data unet/openvino_model.bin";
    let (text, unet) = ("text_encoder/model", "unet/diffusion_pytorch_model");
    let both = format!("{text}.safetensors {unet}.safetensors {unet}.fp16.safetensors {unet}.non_ema.safetensors");
    for (command, listed, expected) in [
        ("", &*both, format!("{text}.safetensors {unet}.safetensors")),
        (
            "train.py --variant=fp16",
            &both,
            format!("{text}.safetensors {unet}.fp16.safetensors"),
        ),
        (
            "",
            &format!("{text}.fp16.safetensors {unet}.fp16.safetensors"),
            format!("{text}.fp16.safetensors {unet}.fp16.safetensors"),
        ),
        (
            "",
            &format!("text_encoder/pytorch_model.bin {unet}.bin {unet}.safetensors"),
            format!("text_encoder/pytorch_model.bin {unet}.bin"),
        ),
    ] {
        assert_eq!(select(command, &small, &format!("{listed} {unused}")), expected);
    }
    let (full, half) = (index("a.safetensors"), index("b.safetensors c.safetensors"));
    let sharded = [
        small[0],
        ("text_encoder/model.safetensors.index.json", &full),
        ("text_encoder/model.safetensors.index.fp16.json", &half),
    ];
    let listed = "text_encoder/a.safetensors text_encoder/b.safetensors text_encoder/c.safetensors";
    assert_eq!(select("", &sharded, listed), "text_encoder/a.safetensors");
    assert_eq!(
        select("--variant fp16", &sharded, listed),
        "text_encoder/b.safetensors text_encoder/c.safetensors"
    );
}

#[test]
fn an_index_names_the_shards_unless_it_is_stale() {
    let shards = "model-00001-of-00002.safetensors model-00002-of-00002.safetensors";
    let text = index(shards);
    let small = [("model.safetensors.index.json", &*text)];
    let old = "model-00001-of-00001.safetensors";
    assert_eq!(
        select("", &small, &format!("{shards} {old} original/model.safetensors")),
        shards
    );
    assert_eq!(select("", &small, old), old);
    assert_eq!(select("", &[(small[0].0, "damaged")], shards), shards);
}

#[test]
fn mistrals_own_format_is_for_vllm() {
    let (shard, own) = ("model-00001-of-00001.safetensors", "consolidated.safetensors");
    let text = index(shard);
    for (command, expected) in [
        ("python train.py --use_vllm", shard),
        ("exec vllm serve \"$MODEL\"", own),
        ("python -m vllm.entrypoints.openai.api_server --load-format auto", own),
        ("/opt/bin/vllm serve m --load_format=hf", shard),
        ("python -m sglang.launch_server --load-format mistral", own),
    ] {
        let small = [("model.safetensors.index.json", &*text)];
        assert_eq!(
            select(command, &small, &format!("{shard} {own}")),
            expected,
            "{command}"
        );
        assert_eq!(select(command, &small, shard), shard);
    }
    let with = |format: &str| {
        let variables = BTreeMap::from([(FORMAT_VARIABLE.to_owned(), format.to_owned())]);
        Reader::of(&variables, &[], "vllm/vllm-openai:latest").map(|reader| reader.prefers_consolidated)
    };
    assert_eq!(
        ["", "hf", "gguf"].map(|format| with(format).ok()),
        [Some(true), Some(false), None]
    );
}

#[test]
fn every_module_of_a_sentence_transformer_gets_its_weights() {
    let modules = (
        "modules.json",
        r#"[{"idx": 0, "path": ""}, {"path": "1_Pooling"}, {"path": "2_Dense"}]"#,
    );
    let listed = "model.safetensors pytorch_model.bin 2_Dense/pytorch_model.bin openvino/openvino_model.bin";
    assert_eq!(
        select("", &[modules], listed),
        "2_Dense/pytorch_model.bin model.safetensors"
    );
    let routed = "2_Dense/model.safetensors query_0_Transformer/model.safetensors";
    assert_eq!(select("", &[modules, ("router_config.json", "{}")], routed), routed);
}
