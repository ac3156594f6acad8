"""Leases without GPUs: what they see, what limits them, where they run and what they cost."""

import json
import os
import subprocess
from collections.abc import Iterator

import pytest

from cluster import Cluster, wait
from tenancy import Tenant, await_sandboxes, configure, run_args

NO_GPU = "--no-gpu"
PRINT_GPUS_AND_OOM_SCORE = (
    'echo "[${CUDA_VISIBLE_DEVICES-unset}]" $(ls /dev | grep ^gpu) $(cat /proc/self/oom_score_adj)'
)


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """One node with 8 GPUs and 64 cores, of which it can spare 8."""
    with Cluster() as cluster:
        cluster.add(*configure(cluster, egress=False))
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    yield shared
    shared.reset()


def apply_tariff(cluster: Cluster, text: str, *flags: str) -> None:
    (file := cluster.root / "tariff.toml").write_text(text)
    cluster.ok("tariff", "apply", file, *flags)


def test_a_default_cluster_runs_one_until_its_tariff_has_no_price() -> None:
    with Cluster() as cluster:
        cluster.add("--simulate", "8xh100")
        result = cluster.run(PRINT_GPUS_AND_OOM_SCORE, "-e", "CUDA_VISIBLE_DEVICES=0", gpus=NO_GPU)
        assert result.stdout == "[] 1000\n", result.stderr
        assert "(no GPU, $0.05/h)" in result.stderr
        assert "0.04 USD per core-hour and 0.005 USD per GiB-hour" in cluster.ok("price", "list")
        apply_tariff(cluster, 'currency = "EUR"\ngpus.h100 = 3', "--replace")
        assert "the tariff has no [cpu] prices" in cluster.run("true", gpus=NO_GPU).stderr


def test_a_sandbox_sees_no_gpu(cluster: Cluster) -> None:
    tenant = Tenant(cluster, "looking")
    assert " gpu" in tenant.run(PRINT_GPUS_AND_OOM_SCORE)
    assert tenant.run(PRINT_GPUS_AND_OOM_SCORE, gpus=NO_GPU) == "[] 1000\n"
    (tenant.project / "job.toml").write_text('no_gpu = true\nfor = "1h"\ncommand = "sleep 600"')
    lease = tenant.ok("run", "-f", "job.toml", "--yes", "--detach").strip()
    cluster.reaches(lease, "active")
    assert tenant.ok("exec", lease, "--", "sh", "-c", PRINT_GPUS_AND_OOM_SCORE) == "[] 1000\n"
    assert all(text in tenant.ok("leases") for text in ("no GPU", "n0"))
    assert "limits: 1 CPU, 2048 MiB of memory" in tenant.ok("show", lease)


def test_an_image_that_asks_for_all_gpus_gets_none(cluster: Cluster) -> None:
    for command in (
        "umoci init --layout layout",
        "umoci new --image layout:1",
        f"umoci raw add-layer --image layout:1 {os.environ['DEBIAN_ROOT']}",
        "umoci config --image layout:1 --config.env NVIDIA_VISIBLE_DEVICES=all --config.env CUDA_VISIBLE_DEVICES=0",
        "skopeo copy --quiet oci:layout:1 oci-archive:debian.tar",
    ):
        subprocess.run(command.split(), cwd=cluster.root, check=True)
    assert (
        Tenant(cluster, "debian").run(PRINT_GPUS_AND_OOM_SCORE, "--image", cluster.root / "debian.tar", gpus=NO_GPU)
        == "[] 1000\n"
    )


def test_its_cpu_and_memory_are_limits(cluster: Cluster) -> None:
    tenant = Tenant(cluster, "limited")
    hog = "exec /usr/bin/python3 -c 'b\"x\" * (300 << 20)'"
    tenant.run(hog, gpus=NO_GPU)
    assert "of 128 MiB; request more with --memory" in tenant.fails(*run_args(hog, "--memory", "128M", gpus=NO_GPU))[1]
    spin = "import time\nstart = time.time()\nwhile time.process_time() < 0.5: pass\nprint(time.time() - start)"
    assert float(tenant.run(f"/usr/bin/python3 -c '{spin}'", "--cpu", "100m", gpus=NO_GPU)) > 3


def test_a_full_pool_delays_no_gpu_lease(cluster: Cluster) -> None:
    tenant = Tenant(cluster, "filling")
    cluster.reaches(first := tenant.start("sleep 600", "--cpu", "4", gpus=NO_GPU), "active")
    waiting = [tenant.start("true", gpus=NO_GPU) for _ in range(7)]
    assert "at most 8 per tenant" in tenant.fails(*run_args("true", gpus=NO_GPU))[1]
    wait(lambda: "can spare 1000m CPU and 2048 MiB" in tenant.ok("why", waiting[0]), "the reason")
    cluster.reaches(Tenant(cluster, "other").start("sleep 600", "--cpu", "4", gpus=NO_GPU), "active")
    assert tenant.run("echo whole", "--cpu", "8", gpus="8xh100") == "whole\n"
    tenant.ok("release", first)
    for lease in waiting:
        ended = cluster.reaches(lease, "ended")
        assert ended["end_reason"] == "completed", tenant.ok("why", lease) + tenant.ok("logs", lease)


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--cpu 9", "at most 8000m CPU and 64000 MiB"),
        ("--memory 1M", "at least 100m CPU and 64 MiB"),
        ("--spot", "on-demand for a lease without GPUs"),
        ("--nodes 2", "absent for a lease without GPUs"),
        ("--gpu-memory 80GB", "absent for a lease without GPUs"),
        ("--zone nowhere", "check the zones"),
        ("1xh100", "cannot be used with"),
    ],
)
def test_what_needs_gpus_or_cannot_fit_is_rejected(cluster: Cluster, flags: str, error: str) -> None:
    assert error in cluster.run("true", *flags.split(), gpus=NO_GPU).stderr


def test_a_tenant_without_a_quota_gets_none(cluster: Cluster) -> None:
    assert "GPU quota is 0" in Tenant(cluster, "held", "--devices", "0").fails(*run_args("true", gpus=NO_GPU))[1]


def test_quote_bill_and_invoice_agree(cluster: Cluster) -> None:
    tenant = Tenant(cluster, "paying")
    apply_tariff(cluster, 'cpu = { per_core_hour = 1000, per_gib_hour = 500 }\ndiscounts.paying = "10%"')
    shape = [NO_GPU, "--cpu", "2", "--memory", "4G", "--for", "3s"]
    [plan] = json.loads(tenant.ok("--json", "quote", *shape, "--grace", "1s"))["plans"]
    assert (plan["micros_per_hour"], plan["total_micros"]) == (3_600_000_000, 3_000_000)
    lease = tenant.ok("lease", *shape, "--grace", "1s", "--yes", "--detach", "--", "sleep", "600").strip()
    cluster.reaches(lease, "ended")
    assert json.loads(tenant.ok("--json", "bill", lease))["total_micros"] == -tenant.balance() == 3_000_000
    [line] = [line for line in tenant.ok("invoice").splitlines() if lease in line]
    assert "CPU and memory time, on-demand, 10 % discount" in line
    assert line.endswith(" 3.00")


def test_it_prefers_a_worker_without_gpus_and_survives_its_loss(cluster: Cluster) -> None:
    worker = cluster.add(role="worker", gpus=False)
    await_sandboxes(cluster)
    lease = Tenant(cluster, "moving").start("echo epoch $HOLDFAST_EPOCH; sleep 600", gpus=NO_GPU)
    cluster.prints(lease, "epoch 1")
    assert cluster.node_of(lease) is worker
    worker.power_off()
    cluster.prints(lease, "epoch 2")
    assert cluster.node_of(lease) is cluster.nodes[0]
