"""Models that `fit` does not know, gated models, and old engines."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from cluster import HOST, Cluster

SHAPE = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32}
LLAMA = {"model_type": "llama", "vocab_size": 128256, "num_key_value_heads": 8, **SHAPE}
WEIGHTS = ["model-1.safetensors", "model-2.safetensors", "consolidated.safetensors", "pytorch_model.bin"]
ROUTES = {
    "/lab/new/resolve/main/config.json": {"model_type": "new", "limit": float("inf")},
    "/lab/listed/resolve/main/config.json": {**LLAMA, "model_type": "new"},
    "/api/models/lab/listed/tree/main": [{"path": name, "size": 32 * 10**9} for name in WEIGHTS],
    "/lab/fp4/resolve/main/config.json": LLAMA,
    "/lab/fp4/resolve/main/hf_quant_config.json": {"quantization": {"quant_algo": "NVFP4"}},
    "/lab/gated/resolve/main/config.json": LLAMA,
    "/lab/oss/resolve/main/config.json": {**LLAMA, "architectures": ["GptOssForCausalLM"]},
    "/lab/branch/resolve/v2/config.json": LLAMA,
    "/api/models/lab/branch/revision/v2": {"sha": "a" * 40},
}


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        is_denied = "gated/resolve" in self.path and self.headers["authorization"] != "Bearer made-up"
        self.send_response(401 if is_denied else 200 if self.path in ROUTES else 404)
        self.end_headers()
        self.wfile.write(json.dumps(ROUTES.get(self.path)).encode())


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster, HTTPServer((HOST, 0), Hub) as hub:
        Thread(target=hub.serve_forever, daemon=True).start()
        (config := cluster.root / "holdfast.toml").write_text("gateway.port = 0")
        node = cluster.add("--simulate", "4xh100", "--config", config)
        # No instance starts, so none installs an engine.
        cluster.ok("cordon", node.name)
        cluster.env |= {"HF_ENDPOINT": f"http://{HOST}:{hub.server_port}", "HF_HOME": str(cluster.root), "HF_TOKEN": ""}
        (cluster.root / "data.jsonl").write_text('{"text": "a"}\n{"text": "b"}\n')
        yield cluster
        hub.shutdown()


def create(cluster, name, *flags):
    return cluster.cli("service", "create", name, f"--model=lab/{name}", "--yes", "--detach", *flags)


def test_named_gpus_need_no_size(cluster):
    tune = ["finetune", "lab/new", "data.jsonl", "--dry-run"]
    for result in (create(cluster, "new"), cluster.cli(*tune), cluster.cli("fit", "lab/new")):
        assert result.returncode == 64 and "name the GPUs" in result.stderr
    result = create(cluster, "new", "2xh100")
    assert result.returncode == 0 and "warning: cannot size lab/new" in result.stderr, result.stderr
    assert "--tensor-parallel-size 2" in result.stderr and "--max-model-len" not in result.stderr
    result = cluster.cli("service", "update", "new", "2xh100", "--model=lab/new", "--context=32K", "--ep", "--yes")
    assert "--max-model-len 32768" in result.stderr and "--enable-expert-parallel" in result.stderr
    order = cluster.json(*tune, "2xh100")["order"]
    assert (order["devices"], order["environment"]["SPREAD"]) == (2, "1")


def test_weight_files_give_an_estimate_that_blocks_nothing(cluster):
    report = cluster.json("fit", "lab/listed", "--gpus=1xh100")
    assert (report["basis"], report["parameters"], report["verdict"]) == ("files", 32 * 10**9, "borderline")
    assert "margin of 20 %" in report["notes"][0]
    result = create(cluster, "listed", "1xh100", "--utilization=0.5")
    assert result.returncode == 0 and "may not fit" in result.stderr, result.stderr


def test_the_format_may_be_in_a_file_of_its_own(cluster):
    for name in ("config.json", "hf_quant_config.json"):
        (cluster.root / name).write_text(json.dumps(ROUTES[f"/lab/fp4/resolve/main/{name}"]))
    assert {cluster.json("fit", model)["quant"] for model in ("lab/fp4", ".", "config.json")} == {"nvfp4"}


def test_the_named_revision_is_sized_and_pinned(cluster):
    assert create(cluster, "branch", "--", "--revision=v2").returncode == 0
    assert f"lab/branch@{'a' * 40}" in cluster.ok("--json", "service", "show", "branch")


def test_a_gated_model_needs_a_token_on_both_sides(cluster):
    assert "hf auth login" in create(cluster, "gated").stderr
    (cluster.root / "token").write_text("made-up\n")
    for result in (create(cluster, "gated"), cluster.cli("finetune", "lab/gated", "data.jsonl", "--dry-run")):
        assert result.returncode == 64 and "holdfast secret set HF_TOKEN" in result.stderr
    cluster.ok("secret", "set", "HF_TOKEN=made-up")
    assert create(cluster, "gated").returncode == 0
    assert ["HF_TOKEN"] in [
        one["instance"].get("job", {}).get("secrets") for one in cluster.json("service", "list")["services"]
    ]


def test_an_old_engine_is_rejected(cluster):
    reference = cluster.env["HF_ENDPOINT"].removeprefix("http://") + "/vllm/vllm-openai:v0.8.5"
    cluster.ok("image", "add", "old", reference)
    for image in ("old", reference):
        result = create(cluster, "oss", f"--image={image}")
        assert result.returncode == 64 and "v0.8.5 is too old for this model" in result.stderr, result.stderr
