"""`holdfast doctor --gpu` on a host with the fake NVML and CUDA drivers."""

import json
import os
import re
import shutil
import signal
from pathlib import Path
from uuid import uuid4

import pytest

import services
from cluster import Cluster, wait
from cuda_host import CudaHost
from fake_toolkit import LIBRARIES


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


def expect(host, name, *patterns):
    assert len(host.rows[name]) == len(patterns), host.rows
    for row, pattern in zip(host.rows[name], patterns, strict=True):
        assert re.match(pattern, row), row


def health_states(cluster, host):
    by_uuid = {gpu["id"]: gpu["grade"] for gpu in cluster.json("gpus")["gpus"]}
    return [by_uuid[uuid] for uuid in host.uuids]


def assert_clean(cluster, host):
    assert cluster.json("leases")["leases"] == []
    assert {lease["so_far_micros"] for lease in cluster.json("leases", "--ended")["leases"]} == {0}
    assert [each["tenant"] for each in cluster.json("tenant", "list")["tenants"] if each["status"] != "closed"] == [
        "default"
    ]
    assert cluster.view()["n0"]["cordoned"] is None
    wait(lambda: not host.node.workload_pids(), "the supervisors to exit")


def is_frozen(host):
    """Whether any lease's freezer cgroup is frozen. `seats` maps each cgroup controller to the lease's cgroup."""
    for record in host.node.data.glob("executor/lease-*/supervisor.json"):
        try:
            cgroup = Path(json.loads(record.read_text())["group"]["seats"]["freezer"]["dir"])
            if any(file.read_text() in ("FROZEN\n", "1\n") for file in cgroup.glob("*freeze*")):
                return True
        except OSError:
            continue
    return False


def test_a_healthy_host_passes_and_doctor_cleans_up(cluster, public, tmp_path):
    for library in re.findall(r"/\S+", services.call("ldd", cluster.binary)):
        (copy := tmp_path / f"root-glibc{library}").parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, copy)
    host = CudaHost(cluster, 2, rdma=True)
    cluster.ok("image", "set", "glibc", public.push(services.build_image(tmp_path, "glibc"), "team/glibc:1"))
    tokens = cluster.ok("token", "list")
    assert host.doctor("--image", "glibc") == 0, host.rows
    expect(host, "kernel", *(f"ok GPU {index} .{uuid}" for index, uuid in enumerate(host.uuids)))
    for name in ("uvm", "cdi", "pcie", "persistence", "gpudirect", "freeze", "health", "coverage"):
        expect(host, name, "ok")
    for name in ("host-copy", "peer-copy"):
        expect(host, name, ".*GPU 0.*GB/s", ".*GPU 1.*GB/s")
    expect(host, "sandbox", "ok GPU 1 works; no other")
    expect(host, "sandbox-image", "ok GPU 1 works in glibc; no other")
    expect(host, "all-reduce", "skipped glibc: Python is not installed")
    assert_clean(cluster, host)
    cluster.ok("tenant", "set", "default", "--trusted=false")
    again = host.start_doctor()
    assert again.process.wait(300) == 0
    assert re.search(r"\nok +sandbox .*\nskipped +sandbox-image .*\nskipped .* is not installed", again.output())
    assert_clean(cluster, host)
    assert cluster.ok("token", "list") == tokens


def test_each_fault_is_reported_for_its_gpu(cluster):
    host = CudaHost(cluster, 4)
    host.driver.inject(
        "gpu0 cuda_kernel wrong", "gpu1 cuda_uuid wrong", "gpu2 cuda_kernel hang", "gpu3 cuda_kernel crash"
    )
    assert host.doctor("--timeout=8s") == 1
    faults = ["wrong kernel result", "not in the lease", "timed out after 8s", "exited with 13"]
    expect(host, "kernel", *(f"error GPU {index} .*{fault}" for index, fault in enumerate(faults)))
    expect(host, "freeze", "skipped")
    wait(lambda: health_states(cluster, host) == ["quarantined", "suspect", "suspect", "suspect"], "the grades")
    assert_clean(cluster, host)


def test_bad_links_and_a_host_without_runc(cluster):
    host = CudaHost(cluster, 2, rdma=True, setup="rm $(command -v runc)")
    host.driver.inject("gpu0 cuda_peer wrong", "gpu1 cuda_copy_ms 500", "gpu1 cuda_p2p 0", "gpu1 cuda_dma_buf 0")
    host.driver.inject("gpu1 pcie_width 4", "gpu1 persistence 0")
    assert host.doctor() == 1
    expect(host, "host-copy", "ok", "warning GPU 1: 0.1 GB/s")
    expect(host, "peer-copy", "error GPU 0 to GPU 1: .*corrupted", "warning .*access to 0 of 1; NVLink to GPU 0")
    expect(host, "health", "error GPU 0 .*corrupted data")
    assert health_states(cluster, host) == ["quarantined", "healthy"]
    expect(host, "pcie", "warning .*GPU 1: x4 of x16")
    expect(host, "persistence", "warning GPU 1: off")
    expect(host, "gpudirect", "warning neither")
    expect(host, "sandbox", "skipped .*runc")
    expect(host, "all-reduce", "skipped .*PyTorch is not installed")


def test_a_sandbox_that_sees_another_gpu_and_memory_that_outlives_a_kill(cluster):
    host = CudaHost(cluster, 2)
    host.driver.inject("gpu0 cuda_exposed 1")
    doctor = host.start_doctor("--json")
    wait(lambda: is_frozen(host), "the freeze")
    host.driver.inject("gpu0 memory_used_mib 4096")
    assert host.read_report(doctor) == 1
    expect(host, "sandbox", f"error CUDA sees {host.uuids[0]}, which is not in the lease")
    expect(host, "freeze", "error GPU 0 .*4096 MiB")
    expect(host, "health", "error GPU 0")
    assert_clean(cluster, host)


def test_tenants_are_left_alone_and_a_context_must_survive_the_freeze(cluster):
    host = CudaHost(cluster, 2)
    cluster.ok("tenant", "set", "holdfast-doctor", "--trusted")
    lease = cluster.lease("sleep 1000", "--plan", "spot")
    before = cluster.reaches(lease, "active")
    doctor = host.start_doctor("--json")
    wait(lambda: is_frozen(host), "the freeze")
    host.driver.inject("gpu cuda_kernel !719")
    assert host.read_report(doctor) == 1
    expect(
        host,
        "kernel",
        *("skipped .*in use" if [uuid] == before["members"][0]["devices"] else "ok" for uuid in host.uuids),
    )
    expect(host, "peer-copy", "skipped")
    expect(host, "sandbox", "skipped .*not created by this test")
    expect(host, "freeze", "error .*719")
    expect(host, "coverage", "warning 1 of 2")
    assert cluster.json("show", lease)["since_ms"] == before["since_ms"]
    assert all(each["trusted"] and each["status"] == "active" for each in cluster.json("tenant", "list")["tenants"])


def test_no_signal_leaves_a_lease(cluster):
    host = CudaHost(cluster, 1)
    for number, code in [(signal.SIGINT, 130), (signal.SIGKILL, -9)]:
        doctor = host.start_doctor("--timeout=15s")
        wait(lambda: is_frozen(host), "the freeze")
        doctor.process.send_signal(number)
        assert doctor.process.wait(60) == code
        if number == signal.SIGINT:
            assert_clean(cluster, host)
    wait(lambda: not cluster.json("leases")["leases"] and not host.node.workload_pids(), "the frozen lease to expire")


def test_mig_instances_are_tested_one_by_one(cluster):
    host = CudaHost(cluster, 1)
    keys = [
        "name NVIDIA H100 80GB HBM3 MIG 1g.10gb",
        "memory_total_mib 9984",
        "memory_reserved_mib 0",
        "memory_used_mib 0",
    ]
    host.driver.inject(*(f"gpu0.{slot} uuid MIG-{uuid4()}" for slot in (0, 1)))
    host.driver.inject(*(f"gpu0.{slot} {key}" for slot in (0, 1) for key in keys), "gpu0 mig 1")
    wait(lambda: cluster.view()["n0"]["devices_free"] == 2, "the instances")
    host.doctor()
    expect(host, "kernel", "ok GPU 0 .MIG-", "ok GPU 0 .MIG-")
    expect(host, "peer-copy", "skipped")
    expect(host, "freeze", "ok")


def test_a_new_model_on_a_host_with_fewer_cores_than_gpus(cluster):
    cluster.add("--simulate", "1xh100")
    affinity = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(affinity)})
    try:
        host = CudaHost(cluster, 3, setup=f"echo gpu name NVIDIA Z900 >>{LIBRARIES}/gpus.txt")
    finally:
        os.sched_setaffinity(0, affinity)
    assert cluster.view()["n1"]["cpu_milli"] < 3000
    assert host.doctor() == 1
    expect(host, "kernel", *["error .*price"] * 3)
    cluster.ok("price", "set", "z900", "1")
    assert host.doctor() == 0, host.rows
    expect(host, "peer-copy", *[".*peer access to 2 of 2"] * 3)


def test_simulated_gpus_and_bad_flags(cluster):
    node = cluster.add("--simulate", "2xh100")
    report = cluster.ok("doctor", "--gpu", "--data", node.data)
    assert re.search(r"skipped +kernel +this node's GPUs are simulated", report)
    assert re.search(r"warning +coverage +no GPU passed", report)
    assert cluster.json("leases", "--ended")["leases"] == []
    for flags in (["--image=ubuntu"], ["--gpu", "--image=./saved.tar"], ["--gpu", "--image="], ["--gpu", "--at=1"]):
        assert cluster.cli("doctor", *flags).returncode == 64
