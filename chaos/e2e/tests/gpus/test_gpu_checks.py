"""Active checks on real daemons with the fake NVML and CUDA drivers."""

import fcntl
import json
import re
import signal
import time

import pytest

from cluster import Cluster, processes, wait
from fake_cuda import FakeCuda
from fake_driver import FakeDriver
from gpu_host import GpuHost


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def driver(cluster):
    return FakeCuda(cluster.root / "driver", 2)


def start(cluster, config, *flags, env=None):
    path = cluster.root / f"n{len(cluster.nodes)}.toml"
    path.write_text(config)
    node = cluster.add("--config", path, *flags, env=env, role="worker")
    node.serve_flags = ["--config", path]
    return node


def gpus(cluster):
    return sorted(cluster.json("gpus")["gpus"], key=lambda gpu: gpu.get("details", {}).get("index", 0))


def health_states(cluster):
    """The API calls a GPU's health state its `grade`."""
    return [gpu["grade"] for gpu in gpus(cluster)]


def results(cluster, name, field="outcome"):
    return [check[field] for gpu in gpus(cluster) for check in gpu.get("checks", []) if check["name"] == name]


def await_outcomes(cluster, name, *outcomes):
    wait(lambda: results(cluster, name) == list(outcomes), f"{name} {outcomes}")


def kernel_check(node):
    """The process ID of the one kernel check that is running."""
    daemon = node.daemon.process.pid
    (pid,) = [pid for pid, (parent, args) in processes().items() if parent == daemon and "gpu-check" in args]
    return pid


def test_a_host_is_unschedulable_while_cuda_cannot_start(cluster, driver):
    driver.inject("driver cuda_init !802")
    start(cluster, "", env=driver.env)
    assert set(health_states(cluster)) == {"suspect"}
    await_outcomes(cluster, "kernel", "failed", "failed")
    lease = cluster.lease("sleep 600")
    assert "802" in gpus(cluster)[0]["reason"]
    assert wait(lambda: cluster.json("show", lease)["waits_because"], "the scheduler")
    driver.inject("driver cuda_init ok")
    assert cluster.reaches(lease, "active")["gpus_checked_ms"]
    assert "last passed" in cluster.ok("gpus", env={"COLUMNS": "300"})


@pytest.mark.parametrize("reboots", [False, True])
def test_no_job_starts_where_cuda_has_broken_since_the_last_check(cluster, driver, reboots):
    node, starts = start(cluster, "", env=driver.env), cluster.root / "starts"
    starts.touch()

    def submit():
        return [cluster.lease(f"echo >>{starts}; sleep 600") for _ in range(2)]

    leases = submit() if reboots else []
    wait(lambda: len(starts.read_text()) == len(leases), "the first starts")
    starts.write_text("")
    driver.inject("driver cuda_init !802")
    if reboots:
        node.power_off()
        node.start()
    leases = leases or submit()
    await_outcomes(cluster, "kernel", "failed", "failed")
    assert health_states(cluster) == ["suspect"] * 2 and not starts.read_text()
    driver.inject("driver cuda_init ok")
    for lease in leases:
        cluster.reaches(lease, "active")


def test_a_host_without_libcuda_is_not_checked(cluster):
    start(cluster, "", env=FakeDriver(cluster.root / "driver", 2).env)
    assert cluster.run("true").returncode == 0
    assert health_states(cluster) == ["healthy"] * 2 and not results(cluster, "kernel")


def test_a_kernel_driver_without_libcuda_is_a_fault(cluster):
    host = GpuHost(cluster)
    host.sh("mount -t tmpfs tmpfs /proc/driver; mkdir /proc/driver/nvidia; touch /proc/driver/nvidia/version")
    host.add()
    await_outcomes(cluster, "kernel", "failed", "failed")
    assert "cannot load CUDA" in gpus(cluster)[0]["reason"]


def test_a_tenant_sees_the_check_before_its_launch(cluster, driver):
    start(cluster, "", env=driver.env)
    cluster.lease("sleep 600")
    time.sleep(65)
    submitted_ms, lease = time.time() * 1000, cluster.lease("sleep 600")
    wait(lambda: cluster.reaches(lease, "active")["gpus_checked_ms"] > submitted_ms - 2000, "the pass")


def test_a_failed_lease_has_its_gpu_checked(cluster, driver):
    start(cluster, "", env=driver.env)
    assert cluster.run(f"echo gpu cuda_kernel wrong >>{driver.state}; sleep 1; false").returncode == 1
    wait(lambda: sorted(health_states(cluster)) == ["healthy", "suspect"], "the check")


@pytest.mark.parametrize(("xid", "then"), [(74, "exit 1"), (74, "sleep 600"), (95, "exit 1")])
def test_a_job_that_crashes_or_stalls_after_a_gpu_fault_moves(cluster, driver, xid, then):
    driver.inject("gpu utilization 100", "gpu power_mw 120000")
    start(cluster, "", env=driver.env)
    fault = f"echo gpu$CUDA_VISIBLE_DEVICES xid {xid} >>{driver.state}; {then}"
    lease = cluster.lease(f"if mkdir {cluster.root}/once; then sleep 1; {fault}; fi", "--stall", "10s")
    ended = cluster.reaches(lease, "ended")
    assert (ended["exit_code"], ended["epoch"]) == (0, 2)
    assert f"xid {xid}" in cluster.ok("why", lease).lower()


def test_a_stall_on_a_faulty_gpu_is_credited_although_the_job_saves_on_sigterm(cluster, driver):
    driver.inject("gpu utilization 100", "gpu power_mw 120000")
    start(cluster, "", env=driver.env)
    (tariff := cluster.root / "tariff.toml").write_text("gpus.h100.on_demand = 3600")
    cluster.ok("tariff", "apply", tariff)
    script = f"""cd $HOLDFAST_CHECKPOINT_DIR; [ -e model.pt ] && exit; trap 'echo >model.pt; exit 0' TERM
        sleep 1; echo gpu$CUDA_VISIBLE_DEVICES xid 74 >>{driver.state}; sleep 600 & wait"""
    ended = cluster.reaches(cluster.lease(script, "--stall=15s", "--checkpoints"), "ended")
    (account,) = cluster.json("balance")["accounts"]
    assert ended["exit_code"] == 0 and 0 < -account["balance_micros"] < ended["charged_micros"] / 2


def test_a_crash_during_a_fabric_fault_is_retried_three_times(cluster, driver):
    start(cluster, "", env=driver.env)
    lease = cluster.lease(f"echo gpu fabric_state 2 >>{driver.state}; sleep 6; false")
    for epoch in (1, 2, 3):
        wait(lambda: "out of service" in (cluster.json("show", lease)["waits_because"] or ""), "the move")
        driver.inject("gpu fabric_state 3")
        assert cluster.reaches(lease, "active")["epoch"] == epoch + 1
    assert cluster.reaches(lease, "ended")["exit_code"] == 1


def test_maintenance_awaits_its_command_and_stops_at_a_failed_check(cluster, driver):
    cluster.add(gpus=False)
    config = """maintenance.command = 'mkdir began || exit 0; sleep 10; exit 3'
        checks.diag = { command = '! test -e broken', after = ['maintenance'] }"""
    node = start(cluster, config, env=driver.env)
    await_outcomes(cluster, "diag", "passed", "passed")
    run = cluster.spawn("maintenance", "start", "n1")
    wait((cluster.root / "began").exists, "the command")
    node.stop(signal.SIGKILL)
    node.start()
    assert run.process.wait(60) == 65 and "exit status: 3" in run.output()
    (cluster.root / "broken").touch()
    assert cluster.cli("maintenance", "start", "--resume").returncode == 65
    assert "diag check failed" in cluster.json("maintenance", "status")["reason"] and cluster.view()["n1"]["cordoned"]
    (cluster.root / "broken").unlink()
    cluster.ok("maintenance", "start", "--resume")
    assert cluster.run("true", gpus="2xh100").returncode == 0


def test_a_cleared_gpu_is_unschedulable_until_its_failed_check_passes(cluster, driver):
    config = "checks.diag = {{ command = 'sleep 2; echo >>runs; {} -e repaired', every = '1d' }}"
    node = start(cluster, config.format("ls --mistyped"), env=driver.env)

    def fails(times):
        wait(lambda: len((cluster.root / "runs").read_text()) == times, f"run {times}")
        await_outcomes(cluster, "diag", "failed", "failed")

    await_outcomes(cluster, "diag", "failed", "failed")
    lease = cluster.lease("true")
    node.stop()
    (cluster.root / "n0.toml").write_text(config.format("test"))
    node.start()
    fails(2)
    assert "until it passes the diag check" in cluster.ok("node", "clear-gpu", gpus(cluster)[1]["id"])
    fails(3)
    assert cluster.json("show", lease)["epoch"] == 0
    faulty, healthy = (gpu["id"] for gpu in gpus(cluster))
    cluster.ok("node", "quarantine-gpu", faulty)
    cluster.ok("node", "clear-gpu", healthy)
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    assert health_states(cluster) == ["quarantined", "healthy"]
    (cluster.root / "repaired").touch()
    cluster.ok("node", "clear-gpu", faulty)
    await_outcomes(cluster, "diag", "passed", "passed")
    assert health_states(cluster) == ["healthy"] * 2


def test_a_hang_holds_one_gpu_without_making_it_dirty(cluster, driver):
    driver.inject("gpu1 cuda_kernel hang")
    node = start(cluster, "checks.kernel.timeout = '20s'", env=driver.env)
    await_outcomes(cluster, "kernel", "passed", "pending")
    driver.inject(f"gpu1 compute {kernel_check(node)}:900")
    assert cluster.run("sleep 4").returncode == 0
    assert health_states(cluster) == ["healthy", "suspect"]
    driver.inject("gpu1 compute none")
    wait(lambda: "timed out after 20s" in gpus(cluster)[1]["reason"], "the timeout")
    node.stop()
    driver.inject("gpu1 cuda_kernel ok")


def test_a_restart_ends_the_hung_check_of_a_killed_daemon(cluster, driver):
    driver.inject("gpu1 cuda_kernel hang")
    node = start(cluster, "", env=driver.env)
    await_outcomes(cluster, "kernel", "passed", "pending")
    pid = kernel_check(node)
    node.stop(signal.SIGKILL)
    node.start()
    wait(lambda: pid not in processes(), "the end of the orphaned check", 20)
    node.stop()


def test_a_restart_checks_only_idle_gpus(cluster, driver):
    node = start(cluster, "", env=driver.env)
    lease = cluster.lease("sleep 600")
    cluster.reaches(lease, "active")
    driver.inject("gpu cuda_kernel wrong")
    node.stop()
    node.start()
    await_outcomes(cluster, "kernel", *("passed" if gpu["leased"] else "failed" for gpu in gpus(cluster)))
    cluster.reaches(lease, "active")
    assert sorted(health_states(cluster)) == ["healthy", "suspect"]
    cluster.ok("release", lease)
    await_outcomes(cluster, "kernel", "failed", "failed")
    node.stop()
    (cluster.root / "n0.toml").write_text("checks.kernel.enabled = false")
    node.start()
    wait(lambda: health_states(cluster) == ["healthy"] * 2, "the holds to end")


def test_clearing_and_maintenance_need_a_pass(cluster, driver):
    cluster.add(gpus=False)
    config = """maintenance.command = 'true'
        checks.kernel.timeout = '5s'
        checks.diag = { command = 'echo >>runs; seq 100000', after = ['fault', 'maintenance'] }"""
    start(cluster, config, env=driver.env)

    def has_run(times):
        wait(lambda: len((cluster.root / "runs").read_text()) == times, f"run {times}")
        await_outcomes(cluster, "diag", "passed", "passed")

    await_outcomes(cluster, "diag", "passed", "passed")
    gpu = gpus(cluster)[0]["id"]
    assert cluster.ok("check", "show", "diag", gpu).endswith("99999\n100000\n")
    driver.inject("gpu0 xid 48", "gpu0 cuda_context !214")
    has_run(2)
    assert health_states(cluster) == ["quarantined", "healthy"]
    cleared = cluster.cli("node", "clear-gpu", gpu)
    assert cleared.returncode == 65 and "214" in cleared.stderr
    assert health_states(cluster) == ["suspect", "healthy"]
    driver.inject("gpu0 cuda_context ok")
    cluster.ok("node", "clear-gpu", gpu)
    assert health_states(cluster) == ["healthy"] * 2

    driver.inject("driver cuda_init !802")
    assert cluster.cli("maintenance", "start", "n1").returncode == 65
    assert "kernel check failed" in cluster.json("maintenance", "status")["reason"]
    assert results(cluster, "kernel") == ["pending"] * 2
    assert "back in service" in cluster.ok("node", "clear-gpu", gpu)
    driver.inject("driver cuda_init ok")
    cluster.ok("maintenance", "start", "--resume")
    wait(lambda: health_states(cluster) == ["healthy"] * 2, "the kernel check")
    has_run(3)


def test_a_failure_survives_a_restart_and_a_missing_command_is_inconclusive(cluster, driver):
    config = """[checks]
        missing = { command = 'no-such-program', every = '1s' }
        diag = { command = '. ./gpu$CUDA_VISIBLE_DEVICES', every = '1s', timeout = '3s', per_gpu = true }"""
    (cluster.root / "gpu0").write_text("echo '| Memory | Fail |'; echo +--+; exit 226")
    (cluster.root / "gpu1").write_text("true")
    node = start(cluster, config, env=driver.env)
    await_outcomes(cluster, "diag", "failed", "passed")
    await_outcomes(cluster, "missing", "inconclusive", "inconclusive")
    (cluster.root / "gpu0").write_text("true")
    node.stop(signal.SIGKILL)
    node.start()
    # The monitor lifts a suspect grade after a minute of good readings.
    time.sleep(65)
    assert health_states(cluster) == ["suspect", "healthy"]
    assert gpus(cluster)[0]["reason"] == "diag check failed: exit code 226: | Memory | Fail |"
    assert (
        'holdfast_gpu_checks{outcome="failed"} 1' in cluster.http("GET", "/metrics", token=cluster.token("operator"))[1]
    )
    (cluster.root / "gpu1").write_text("sleep 600")
    cluster.ok("node", "clear-gpu", gpus(cluster)[0]["id"])
    await_outcomes(cluster, "diag", "passed", "failed")
    assert gpus(cluster)[1]["reason"] == "diag check failed: timed out after 3s"


def test_a_command_yields_to_leases_and_drains_and_leaves_nothing_behind(cluster, driver):
    # Both processes inherit the lock and ignore SIGTERM, and one leaves the process group.
    (cluster.root / "burn").write_text("trap '' TERM; exec 9>lock; flock 9; setsid sleep 200 & touch up; sleep 200")
    node = start(cluster, "checks.burn = { command = 'sh burn', every = '1d' }", env=driver.env)
    is_alone = f"flock -n {cluster.root}/lock true"

    def is_running():
        wait((cluster.root / "up").exists, "the command")
        (cluster.root / "up").unlink()
        await_outcomes(cluster, "burn", "running", "running")

    is_running()
    assert "free (check burn)" in cluster.ok("gpus", env={"COLUMNS": "300"})
    # DCGM's workers are children of its own daemon. They are tolerated during the check, but not at a launch.
    driver.inject("gpu compute 1:9000")
    time.sleep(4)
    assert cluster.view()["n0"]["devices_free"] == 2 and not cluster.json("leases")["leases"]
    lease = cluster.lease(f"test -e {cluster.root}/clean && {is_alone}")
    wait(lambda: "dirty" in health_states(cluster), "the leftover process")
    (cluster.root / "clean").touch()
    driver.inject("gpu compute none")
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    is_running()
    assert cluster.run(is_alone, "--plan", "spot").returncode == 0
    is_running()
    node.stop(signal.SIGKILL)
    node.start()
    assert cluster.run(is_alone).returncode == 0
    is_running()
    cluster.ok("node", "drain", "n0")
    await_outcomes(cluster, "burn", "pending", "pending")
    time.sleep(5)
    with (cluster.root / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_stall_triggers_a_command_on_the_gpus_of_the_job(cluster):
    (cluster.root / "faults").write_text("0s gpu0 stall\n0s gpu1 stall")
    config = "checks.nccl = { command = '! test -e broken', after = ['stall'], per_gpu = true }"
    start(cluster, config, "--simulate", "2xh100", "--simulate-script", "faults")
    await_outcomes(cluster, "nccl", "passed", "passed")
    (cluster.root / "broken").touch()
    used = cluster.reaches(cluster.lease("sleep 600", "--stall", "5s"), "ended")["members"][0]["devices"]
    await_outcomes(cluster, "nccl", *("failed" if gpu["id"] in used else "passed" for gpu in gpus(cluster)))


def test_only_an_operator_gets_an_unbilled_lease(cluster):
    cluster.add("--simulate", "1xh100")
    spec = {"devices": 1, "duration_ms": 60_000, "command": ["sleep", "1"], "unbilled": True}
    tenant = cluster.token("tenant", "--tenant", "default")
    assert cluster.http("POST", "/v1/leases", spec, token=tenant)[0] == 403
    status, body = cluster.http("POST", "/v1/services", {"name": "free", "instance": spec}, token=tenant)
    assert status >= 400 and "unbilled" in body
    lease = json.loads(cluster.http("POST", "/v1/leases", spec, token=cluster.token("operator"))[1])["lease"]
    ended = cluster.reaches(lease, "ended")
    assert (ended["exit_code"], ended["charged_micros"]) == (0, 0)


def test_maintenance_passes_mig_instances_beside_a_quarantined_gpu(cluster, driver):
    keys = ["name NVIDIA H100 80GB HBM3 MIG 1g.10gb", "memory_total_mib 9984", "memory_used_mib 0"]
    driver.inject("gpu0 mig 1", *(f"gpu0.{at} {key}" for at in (0, 1) for key in [*keys, "memory_reserved_mib 0"]))
    start(cluster, "", "--simulate", "1xa100")
    start(cluster, "maintenance.command = 'true'\nchecks.kernel.timeout = '10s'", env=driver.env)
    driver.inject("gpu1 xid 95")
    wait(lambda: "quarantined" in health_states(cluster), "the quarantine")
    wait(lambda: cluster.cli("maintenance", "start", "n1").returncode == 0, "the run")
    assert wait(lambda: re.findall(r"n1 +(done|failed)", cluster.ok("maintenance", "status")), "its end") == ["done"]
