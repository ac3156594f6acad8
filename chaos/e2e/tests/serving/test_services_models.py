"""Models that `fit` does not know, gated models, models in volumes, and old engines."""

import json
import re
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from cluster import HOST, Cluster, wait
from origins import serve
from tenancy import Tenant, await_sandboxes, configure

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
    spec = cluster.json(*tune, "2xh100")["order"]
    assert (spec["devices"], spec["environment"]["SPREAD"]) == (2, "1")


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


def test_finetune_checks_the_libraries_that_it_installs(cluster):
    reference = cluster.env["HF_ENDPOINT"].removeprefix("http://") + "/pytorch/pytorch:2"
    tune = ["data.jsonl", "1xh100", "--dry-run"]
    for image, code in (("pytorch", 64), (reference, 64), ("own/image:1", 0), ("none", 0)):
        result = cluster.cli("finetune", "lab/new", *tune, f"--image={image}")
        version = re.search(r'transformers (\S+) has no causal language model of type "new"', result.stderr)[1]
        assert result.returncode == code, (image, result.stderr)
    assert f"transformers>=5,<={version}'" in cluster.ok("recipe", "show", "finetune")
    result = cluster.cli("finetune", "lab/oss", *tune, "--image=pytorch")
    assert result.returncode == 0 and "transformers" not in result.stderr


def write_model(directory, config=LLAMA, dtype="BF16", shards=("model.safetensors",)):
    """Each shard has 4 MB."""
    directory.mkdir(parents=True)
    (directory / "config.json").write_text(json.dumps(config))
    header = json.dumps({"w": {"dtype": dtype, "data_offsets": [0, 4_000_000 - 128]}}).encode().ljust(120)
    for shard in shards:
        (directory / shard).write_bytes(((120).to_bytes(8, "little") + header).ljust(4_000_000))
    if len(shards) > 1:
        (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": dict(enumerate(shards))}))


@pytest.fixture(scope="module")
def owner(cluster):
    """A sandboxed tenant with models in the volumes `weights` and `other`."""
    with Cluster() as own:
        own.add(*configure(own, settings="gateway.port = 0"))
        await_sandboxes(own)
        tenant = Tenant(own, "owner")
        tenant.env |= {name: value for name, value in cluster.env.items() if name.startswith("HF_")}
        root = tenant.project / "all"
        write_model(root / "llama")
        write_model(root / "fp32", {"model_type": "new"}, "F32", WEIGHTS[:2])
        write_model(root / "bf16", {"model_type": "new"})
        write_model(root / "empty", shards=())
        write_model(root / "partial", shards=WEIGHTS[:2])
        (root / "partial" / WEIGHTS[1]).unlink()
        write_model(root / "clone")
        (root / "clone/model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\n")
        (root / "my links").mkdir()
        for name in ("config.json", "model.safetensors"):
            (root / "my links" / name).symlink_to(f"../bf16/{name}")
        for volume, source in (("weights", "all/."), ("other", "all/llama/.")):
            tenant.ok("volume", "create", volume)
            tenant.ok("cp", source, f"{volume}:")
        (tenant.project / "data.jsonl").write_text('{"text": "a"}\n{"text": "b"}\n')
        yield tenant


def test_files_are_sized_by_their_own_precision_wherever_they_are(owner):
    names = ["all/fp32", "all/bf16", "weights:fp32", "@weights:/bf16/", "weights:my links", "/models/fp32"]
    for name in names:
        report = json.loads(owner.ok("--json", "fit", name, "--volume=weights:/models:ro"))
        assert report["parameters"] == 2_000_000, name
    assert "weights:/fp32" in report["configurations"][0]["command"]
    with serve() as hub:
        files = {path.name: path.read_bytes() for path in (owner.project / "all/fp32").iterdir()}
        hub.commit(files, hub)
        tree = [{"path": name, "size": len(data)} for name, data in files.items()]
        hub.routes["/api/models/lab/tiny/tree/main"] = 200, json.dumps(tree).encode(), {}
        owner.cluster.env["HF_ENDPOINT"] = hub.url
        assert owner.cluster.json("fit", "lab/tiny")["parameters"] == 2_000_000


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        ("weights:lama", "weights:/lama has no config.json"),
        ("/models", "weights:/ has no config.json"),
        ("/models2/llama", "VOLUME:PATH"),
        ("wieghts:llama", "wieghts"),
        ("weights:empty", "has no weights"),
        ("weights:partial", f"lacks {WEIGHTS[1]}"),
        ("weights:clone", "Git LFS pointer"),
    ],
)
def test_a_wrong_path_in_a_volume_is_rejected(owner, model, reason):
    for command in (["service", "create", "bad", "--model", model], ["finetune", model, "data.jsonl"]):
        assert reason in owner.fails(*command, "1xh100", "--yes", "--volume=weights:/models")[1]


@pytest.fixture(scope="module")
def engine(owner):
    """Flags that replace Python with a script, which reads the model and tries to write beside it."""
    script = owner.cluster.root / "shared/python3"
    script.write_text('#!/bin/sh\nwc -c <"$MODEL/model.safetensors"; touch "$MODEL/x"; echo "base $BASE_MODEL."\n')
    script.chmod(0o755)
    return ["--detach", f"--volume={script.parent}:/tools:ro", "--env=PATH=/tools:/holdfast/bin:/usr/bin:/bin"]


def test_a_model_in_a_volume_is_tuned_and_then_served_read_only(owner, engine):
    lease = owner.ok("finetune", "/models/llama", "data.jsonl", "--yes", "--volume=weights:/models", *engine).strip()
    assert owner.cluster.reaches(lease, "ended")["exit_code"] == 0
    log = (result := owner.cli("logs", lease)).stdout + result.stderr
    assert all(text in log for text in (b"4000000", b"Read-only", b"base weights:/llama.")), log
    (adapter := owner.project / "tuned").mkdir()
    (adapter / "adapter_config.json").write_text('{"r": 8, "base_model_name_or_path": "weights:/llama"}')
    (adapter / "adapter_model.safetensors").write_text("a")
    owner.ok("service", "create", "tuned", "--model=tuned", "--yes", *engine)
    wait(lambda: re.search(b"(?s)4000000.*Read-only", owner.cli("service", "logs", "tuned").stdout), "the engine")
    owner.ok("service", "delete", "tuned")


def test_another_model_leaves_nothing_of_the_old_one(owner, engine):
    def deploy(verb, model, *flags):
        view = json.loads(owner.ok("--json", "service", verb, "chat", "--yes", "--model", model, *flags))
        job, variables = view["instance"]["job"], view["instance"]["environment"]
        mounts = {one["source"]: one["target"] for one in job["volumes"]}
        assert mounts.pop(f"{owner.cluster.root}/shared") and variables["NAME"] == "alias"
        assert ("upload" in job, bool(variables["HOLDFAST_MODELS"])) == (model == "all/llama", model == "lab/oss")
        return variables["MODEL"], mounts

    assert deploy("create", "all/llama", "--served-model-name=alias", *engine) == ("model", {})
    assert deploy("update", "weights:llama") == ("/model-volume/llama", {"weights": "/model-volume"})
    assert deploy("update", "other:") == ("/model-volume", {"other": "/model-volume"})
    assert deploy("update", "lab/oss") == ("lab/oss", {})
    assert deploy("update", "/m/llama", "--volume=weights:/m") == ("/m/llama", {"weights": "/m"})
    assert deploy("update", "/m/bf16") == ("/m/bf16", {"weights": "/m"})
    before = json.loads(owner.ok("--json", "service", "show", "chat"))["snapshots"]
    owner.ok("cp", "all/llama", "weights:later")
    assert deploy("update", "weights:later") == ("/m/later", {"weights": "/m"})
    assert json.loads(owner.ok("--json", "service", "show", "chat"))["snapshots"] != before
    assert deploy("update", "/o", "--volume=other:/o", "--env=TEMPLATE=/o/chat") == ("/o", {"other": "/o"})
    assert deploy("update", "all/llama") == ("model", {"other": "/o"})
    owner.ok("service", "delete", "chat")
