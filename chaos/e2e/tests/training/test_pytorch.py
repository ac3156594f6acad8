"""Runs docs/examples/finetune.py across nodes. GPUs come from the fake NVML; training runs on the CPU with gloo."""

import json
import os
import re
import shutil
import subprocess
import sys
from importlib.metadata import distributions, version
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from cluster import Cluster, lease_args, wait
from fake_driver import FakeDriver
from lab import lab
from tenancy import Tenant, await_sandboxes

ROOT = Path(__file__).parents[4]
TRAINING_TIMEOUT = 900
# The model is downloaded once, before the jobs. Four ranks share this machine's cores.
WORKLOAD_ENV = [f"HF_HOME={os.environ['HF_HOME']}", "HF_HUB_OFFLINE=1", "OMP_NUM_THREADS=1"]


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        for index in range(3):
            cluster.add(env=FakeDriver(cluster.root / f"driver-{index}", 2).env)
        assert [node["simulated"] for node in cluster.view().values()] == [False] * 3
        cluster.ok("price", "set", "h100", "3.60")
        yield cluster


def finetune(cluster, zones, *args):
    flags = [*(f"--env={variable}" for variable in WORKLOAD_ENV), *(f"--zone={zone}" for zone in zones)]
    command = ["torchrun", ROOT / "docs/examples/finetune.py", *args]
    return cluster.spawn(*lease_args(command, "--nodes", 2, *flags, gpus="2xh100"))


def losses(job):
    return [float(loss) for loss in re.findall(r"'loss': '?([\d.]+)", job.output())]


def assert_billed(cluster, lease, exit_code):
    ended = cluster.reaches(lease, "ended")
    bill = cluster.json("bill", lease)
    billed_ms = sum(line["until_ms"] - line["from_ms"] - line["unpaid_ms"] for line in bill["lines"])
    assert ended["exit_code"] == exit_code
    assert bill["is_final"]
    assert 0 < billed_ms <= ended["since_ms"] - ended["requested_ms"]
    # At $3.60 an hour, a GPU costs one microdollar per millisecond.
    assert bill["total_micros"] == 2 * billed_ms


def download_model():
    snapshot_download(
        "distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*"
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="sandboxes need root")
def test_a_sandboxed_tenant_uploads_trains_across_nodes_and_fetches_the_model():
    download_model()
    shared = sorted({sys.prefix, sys.base_prefix, os.environ["HF_HOME"]} - {"/usr"})
    with lab() as network, Cluster() as cluster:
        config = cluster.root / "holdfast.toml"
        config.write_text("".join(f"[[workloads.volumes]]\npath = '{path}'\n" for path in shared))
        for _ in range(2):
            cluster.add("--config", config, "--simulate", "2xh100", machine=network.machine())
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "blue")
        shutil.copy(ROOT / "docs/examples/finetune.py", tenant.project)
        (tenant.project / "corpus.txt").write_text(" ".join((ROOT / "LICENSE").read_text().split()[:110]))
        flags = [*(f"--env={variable}" for variable in WORKLOAD_ENV), *(f"--volume={path}" for path in shared)]
        lease = ["run", "2xh100", "--nodes", 2, "--for", "1h", "--yes", "--name", "tune", "--output", "model", *flags]
        command = [f"{sys.prefix}/bin/torchrun", "finetune.py", "corpus.txt", "--block-size", 32, "--batch-size", 2]
        argv = tenant.argv(*lease, "--", *command)
        options = {"env": tenant.env, "cwd": tenant.project, "input": "", "timeout": TRAINING_TIMEOUT}
        done = subprocess.run(argv, capture_output=True, text=True, check=False, **options)
        assert done.returncode == 0, done.stderr
        assert "rank 1 of 2" in done.stdout
        tenant.ok("cp", "tune:model", ".")
        assert (tenant.project / "model/model.safetensors").stat().st_size > 300e6


def test_two_jobs_train_across_nodes_at_once(cluster):
    download_model()
    text = cluster.root / "corpus.txt"
    text.write_text(" ".join((ROOT / "LICENSE").read_text().split()[:110]))
    jobs = {}
    # Both jobs have a rank on the node in zone a.
    for zones in ("ab", "ac"):
        output = cluster.root / f"model-{zones}"
        output.mkdir()
        # Saving blocks on this pipe until the test reads it, so whatever arrives before then is live output.
        os.mkfifo(output / "config.json")
        jobs[output] = finetune(cluster, zones, text, "--output", output, "--block-size", 32, "--batch-size", 2)

    for job in jobs.values():
        for line in ("rank 0 of 2", "rank 1 of 2", "train_runtime"):
            job.expect(line, TRAINING_TIMEOUT)
        first, _, last = losses(job)
        assert last < first
    leases = cluster.json("leases")["leases"]
    assert [lease["status"] for lease in leases] == ["active", "active"]
    placements = sorted(sorted(member["label"] for member in lease["members"]) for lease in leases)
    assert placements == [["n0", "n1"], ["n0", "n2"]]

    for output, job in jobs.items():
        with os.fdopen(os.open(output / "config.json", os.O_RDONLY | os.O_NONBLOCK)) as config:
            assert job.process.wait(TRAINING_TIMEOUT) == 0, job.output()
            assert json.load(config)["model_type"] == "gpt2"
        # 82 million parameters in fp32.
        assert (output / "model.safetensors").stat().st_size > 300e6
    for lease in leases:
        assert_billed(cluster, lease["id"], exit_code=0)


def test_a_failing_job_reports_its_error_and_frees_its_gpus(cluster):
    job = finetune(cluster, "", "missing.txt")
    assert job.process.wait(TRAINING_TIMEOUT) == 1, job.output()
    assert "No such file or directory: 'missing.txt'" in job.output()
    (lease,) = cluster.json("cluster", "state")["leases"]
    assert_billed(cluster, lease["id"], exit_code=1)
    wait(lambda: cluster.json("cluster", "status")["devices_free"] == 6, "all GPUs to be free")


def test_doctor_reports_the_installed_versions(cluster):
    node = cluster.nodes[0]
    result = cluster.cli(
        "doctor", "--json", "--data", node.data, "--timeout=10m", env=node.env, timeout=TRAINING_TIMEOUT
    )
    checks = {check["name"]: check for check in json.loads(result.stdout)["checks"]}
    (cudnn,) = {each.version for each in distributions() if each.name.startswith("nvidia-cudnn-cu")}
    assert result.returncode == 0, checks
    assert [checks[name]["status"] for name in ("driver", "cuda", "cudnn")] == ["ok"] * 3
    assert checks["cudnn"]["detail"].split(".") == cudnn.split(".")[:3]
    assert checks["pytorch"]["detail"].startswith(version("torch"))
    assert checks["tensorflow"]["detail"] == "not installed"
