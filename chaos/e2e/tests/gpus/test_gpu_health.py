"""How host faults and desktop programs affect a GPU's health state (`grade` in the API), on the fake NVML."""

import json
from pathlib import Path

import pytest

from cluster import Cluster, wait
from fake_driver import FakeDriver
from gpu_host import GpuHost


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


def await_health(cluster, index, grade, reason=""):
    def find():
        gpus = (gpu for gpu in cluster.json("gpus")["gpus"] if gpu.get("details", {}).get("index") == index)
        return next((gpu for gpu in gpus if gpu["grade"] == grade and reason in gpu["reason"]), None)

    return wait(find, f"GPU {index} to be {grade}: {reason}")


def configured(cluster, settings):
    (path := cluster.root / "devices.toml").write_text(f"[devices]\n{settings}\n")
    return "--config", path


def doctor(host, name):
    report = json.loads(host.cli("--json", "doctor", "--python=/nonexistent").stdout)
    return next(check["status"] for check in report["checks"] if check["name"] == name)


def test_an_older_driver_reports_its_fabric_too(cluster):
    host = GpuHost(cluster)
    host.driver.inject("gpu fabric_v2 !13", "gpu fabric_state 2")
    host.add()
    await_health(cluster, 0, "suspect", "fabric manager")
    assert cluster.ok("nodes").count("fabric manager") == 1
    assert doctor(host, "fabric") == "error"
    host.driver.inject("gpu fabric_state 3")
    assert cluster.run("true", gpus="2xh100").returncode == 0


def test_uvm_is_loaded_on_demand_and_is_a_fault_if_that_fails(cluster):
    host = GpuHost(cluster)
    helper = '#!/bin/sh\n[ "$*" = "-u -c=0" -a ! -e /run/broken ] && mknod -m 666 /dev/nvidia-uvm c 510 0\n'
    host.install("/usr/bin/nvidia-modprobe", helper)
    host.sh("rm /dev/nvidia-uvm")
    host.add()
    assert cluster.run("test -c /dev/nvidia-uvm").returncode == 0
    assert "nvidia-uvm is missing" not in cluster.ok("--json", "events", "--after=0")
    host.sh("touch /run/broken; rm /dev/nvidia-uvm")
    await_health(cluster, 1, "suspect", "/dev/nvidia-uvm is missing")
    assert doctor(host, "uvm") == "error"
    host.sh("rm /run/broken")
    await_health(cluster, 1, "healthy")


def test_uvm_is_loaded_without_nvidias_helper(cluster):
    host = GpuHost(cluster)
    host.install("/run/modprobe", "#!/bin/sh\necho 509 $1 >>/run/devices\n")
    host.sh("echo 195 nvidiactl >/run/devices; mount --bind /run/devices /proc/devices")
    host.add(env={"PATH": "/run:/usr/bin:/bin"})
    assert host.sh("stat -c '%a %t:%T' /dev/nvidia-uvm*") == "666 1fd:0\n666 1fd:1\n"
    assert doctor(host, "uvm") == "ok"


def test_a_link_that_is_down_holds_its_gpu_unless_the_operator_accepts_it(cluster, tmp_path):
    driver = FakeDriver(tmp_path, 3)
    driver.inject("gpu nvlink1 switch", "gpu0 nvlink1_state 0", "gpu2 nvlink1_state 2")
    node = cluster.add(env=driver.env)
    await_health(cluster, 0, "suspect", "only 1 of 2 NVLinks")
    driver.inject("gpu0 nvlink1_state 1", "gpu1 nvlink0_state 0")
    await_health(cluster, 1, "suspect", "only 1 of 2 NVLinks")
    assert cluster.run("echo $CUDA_VISIBLE_DEVICES", gpus="2xh100").stdout == "0,2\n"
    node.stop()
    driver.inject("gpu1 fabric_state 2")
    node.start("serve", *configured(cluster, "ignore_nvlinks = true"))
    await_health(cluster, 1, "healthy")


def test_desktop_and_allowed_programs_leave_a_gpu_clean(cluster, tmp_path):
    def program(title, **env):
        return cluster.spawn("-c", 'exec -a "$0" sleep 600', title, binary=Path("bash"), env=env).process.pid

    browser, allowed = program("/opt/chrome\x1b --token=a/b"), program("/opt/sunshine")
    leftover = program("sunshine", HOLDFAST_LEASE="lease-1")
    driver = FakeDriver(tmp_path, 4)
    for index, (pid, mib) in enumerate([(browser, 900), (allowed, 5000), (browser, 3000), (leftover, 5)]):
        lines = f"compute {pid}:{mib}", f"graphics {pid}:{mib}", f"memory_used_mib {mib}"
        driver.inject(*(f"gpu{index} {line}" for line in lines))
    cluster.add(*configured(cluster, 'allowed_programs = ["sunshine", ""]'), env=driver.env)
    await_health(cluster, 2, "dirty", f"process {browser} (chrome)")
    await_health(cluster, 3, "dirty", f"process {leftover} (left by a lease)")
    assert cluster.run("echo $CUDA_VISIBLE_DEVICES", gpus="2xh100").stdout == "0,1\n"


def test_a_job_restarts_on_its_gpu_after_a_contained_memory_error(cluster, tmp_path):
    driver = FakeDriver(tmp_path, 4)
    cluster.add(env=driver.env)
    lease = cluster.lease("echo start; exec sleep 600", "--device", await_health(cluster, 0, "healthy")["id"])
    cluster.prints(lease, "start")
    driver.inject("gpu ecc_double 1", *(f"gpu{index} xid 94" for index in range(3)))
    driver.inject("gpu1 remap_pending 1", "gpu2 xid 95")
    cluster.prints(lease, "start\nstart")
    await_health(cluster, 0, "healthy", "contained")
    assert await_health(cluster, 1, "suspect", "reset")["xid"] is None
    await_health(cluster, 2, "quarantined")
    await_health(cluster, 3, "quarantined")
