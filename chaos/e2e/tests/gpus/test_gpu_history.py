"""A GPU's error history outlives changes of its grade, and hangs count against it."""

import signal

import pytest

from cluster import Cluster, wait
from fake_cuda import FakeCuda
from fake_driver import FakeDriver
from tenancy import Tenant


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


def uuid(cluster, index):
    return next(gpu["id"] for gpu in cluster.json("gpus")["gpus"] if gpu["details"]["index"] == index)


def health(cluster, gpu):
    return next(row for row in cluster.json("health")["gpus"] if row["gpu"] == gpu)


def await_grade(cluster, gpu, grade):
    wait(lambda: health(cluster, gpu)["grade"] == grade, grade)


def await_evidence(cluster, gpu, text, timeout=30):
    wait(lambda: text in " ".join(health(cluster, gpu)["evidence"]), text, timeout)
    return health(cluster, gpu)


def test_faults_and_trends_outlive_a_clear_a_drain_and_a_restart(cluster):
    driver = FakeDriver(cluster.root / "driver", 2)
    driver.inject("gpu0 remapped_correctable 70")
    node = cluster.add(env=driver.env)
    gpu, other = uuid(cluster, 0), uuid(cluster, 1)
    await_evidence(cluster, gpu, "remapped rows: 70", 120)
    driver.inject("gpu0 xid 95")
    await_grade(cluster, gpu, "quarantined")
    cluster.ok("gpu", "clear", gpu)
    # A trend needs most of a minute, so this is the old one.
    await_evidence(cluster, gpu, "remapped rows: 70", 15)
    await_evidence(cluster, gpu, "1 fault in 7 days: xid 95")

    node.stop(signal.SIGKILL)
    node.start()
    driver.inject("gpu0 xid 74")
    await_evidence(cluster, gpu, "2 faults in 7 days, the last: xid 74")
    cluster.ok("node", "drain", "n0")
    await_grade(cluster, other, "suspect")
    cluster.ok("node", "uncordon", "n0")
    await_grade(cluster, other, "healthy")
    cluster.ok("gpu", "clear", gpu)
    assert await_evidence(cluster, gpu, "2 faults in 7 days")["grade"] == "healthy"
    assert health(cluster, other)["score"] == 0


def test_the_third_hang_of_an_idle_gpu_is_a_warning(cluster):
    driver = FakeCuda(cluster.root / "driver", 2)
    (config := cluster.root / "node.toml").write_text("checks.kernel.timeout = '5s'")
    driver.inject("gpu1 cuda_kernel hang")
    cluster.add("--config", config, env=driver.env)
    gpu = wait(lambda: len(cluster.json("gpus")["gpus"]) == 2 and uuid(cluster, 1), "both GPUs")
    await_evidence(cluster, gpu, "1 hang in 7 days: the kernel check timed out")
    driver.inject("gpu1 cuda_kernel ok")

    def hang(scope):
        await_grade(cluster, gpu, "healthy")
        driver.inject(f"{scope} fault hang")
        await_grade(cluster, gpu, "suspect")
        driver.inject(f"{scope} fault ok")
        await_grade(cluster, gpu, "healthy")

    hang("gpu")
    hang("gpu1")
    assert not await_evidence(cluster, gpu, "2 hangs").get("warned_ms")
    hang("gpu1")
    assert await_evidence(cluster, gpu, "3 hangs")["warned_ms"]
    assert health(cluster, uuid(cluster, 0))["score"] == 0
    cluster.ok("gpu", "clear", gpu)
    assert not await_evidence(cluster, gpu, "3 hangs").get("warned_ms")
    hang("gpu1")
    assert await_evidence(cluster, gpu, "4 hangs")["warned_ms"]


def test_stalls_warn_only_when_three_tenants_have_had_one(cluster):
    (cluster.root / "faults").write_text("0s gpu0 stall")
    cluster.add("--simulate", "1xh100", "--simulate-script", cluster.root / "faults")
    gpu = cluster.json("gpus")["gpus"][0]["id"]
    tenants = {name: Tenant(cluster, name, "--trusted") for name in "abc"}
    for count, name in enumerate("aaabc", 1):
        lease = tenants[name].start("sleep 600", "--stall", "5s")
        assert cluster.reaches(lease, "ended")["exit_code"] == 124
        row = await_evidence(cluster, gpu, f"{count} hang")
        assert (row["grade"], bool(row.get("warned_ms"))) == ("healthy", name == "c")
    assert not cluster.view()["n0"]["cordoned"]
