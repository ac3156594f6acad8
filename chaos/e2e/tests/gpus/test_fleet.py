"""Fleet health on real nodes with simulated GPUs."""

import json
import signal

import pytest

from cluster import Cluster, wait

# Counts up, and saves each number as a checkpoint and when it is stopped.
COUNTER = """cd "$HOLDFAST_CHECKPOINT_DIR"; n=$(cat count 2>/dev/null || echo 0); echo "resumed $n"
save() { echo $n >count.tmp; mv count.tmp count; }
trap 'save; echo "stopped $n"; exit 143' TERM
save; while :; do n=$((n + 1)); sleep 0.2; done"""


def start(cluster, count, config, *flags):
    for index in range(count):
        file = cluster.root / f"n{index}.toml"
        file.write_text("storage.segment_mib = 8\ngateway.port = 0\n" + config.replace("NODE", f"n{index}"))
        own = [*(flags if index == 0 else []), "--config", file]
        cluster.add("--simulate", "1xh100", *own).serve_flags = own
    wait(lambda: sum(node["voter"] for node in cluster.view().values()) >= min(count, 3), "the voters")


def warnings(cluster):
    return [json.loads(line)["data"] for line in cluster.ok("--json", "events", "--type", "health-warned").splitlines()]


def test_a_job_leaves_a_degrading_gpu_before_it_fails():
    with Cluster() as cluster:
        errors = [f"{second}s gpu0 ecc-single {second}" for second in range(1, 120)]
        (cluster.root / "faults").write_text("\n".join([*errors, "120s gpu0 ecc-double 1"]))
        start(cluster, 3, "", "--simulate-script", cluster.root / "faults")
        cluster.ok("health", "policy", "--migrate")
        lease = cluster.lease(COUNTER, "--checkpoints", "--prefer", "zone:a=10")
        cluster.reaches(lease, "active")
        assert cluster.node_of(lease).name == "n0"
        wait(lambda: (shown := cluster.json("show", lease))["epoch"] == 2 and shown["status"] == "active", "the move")
        worst = cluster.json("health")["gpus"][0]
        assert (worst["node"], worst["grade"], worst["score"]) == ("n0", "healthy", 100)
        assert "corrected ECC errors" in worst["evidence"][0]
        assert [warning["kind"] for warning in warnings(cluster)] == ["gpu-risk"]
        assert cluster.node_of(lease).name != "n0"

        # A long lease takes the GPU only when no other is free.
        others = [cluster.lease("sleep 600", "--prefer", "zone:a=10") for _ in range(2)]
        assert [cluster.reaches(one, "active")["members"][0]["label"] == "n0" for one in others] == [False, True]
        token = cluster.token("metrics")
        assert "holdfast_risk_warnings 1" in cluster.http("GET", "/metrics", token=token)[1]

        wait(lambda: cluster.json("utilization")["total"]["hours"]["busy"] > 0, "a reading, which comes once a minute")
        report = cluster.json("utilization")
        hours = report["total"]["hours"]
        assert report["complete"] and hours["failover"] > 0 and hours["no_demand"] > 0
        assert report["total"]["energy_kwh"] > 0 and [row["name"] for row in report["tenants"]] == ["default"]
        print(cluster.ok("health"), cluster.ok("utilization"), cluster.ok("why", lease))


def test_an_idle_lease_is_warned_and_then_released():
    with Cluster() as cluster:
        (cluster.root / "faults").write_text("0s gpu0 idle")
        sensors = "sensors.command = 'echo coolant_c=41.5; echo optical_rx_dbm=garbage'"
        start(cluster, 1, sensors, "--simulate-script", cluster.root / "faults")
        cluster.ok("health", "policy", "--idle-warn", "2s", "--idle-release", "3s")
        result = cluster.run("sleep 600")
        assert result.returncode == 66 and "its GPUs have been idle for 2s; it is released in 3s" in result.stderr
        assert [warning["kind"] for warning in warnings(cluster)] == ["idle-lease"] * 2
        rollups = wait(lambda: cluster.ok("--json", "events", "--type", "rollup-reported"), "a rollup")
        assert json.loads(rollups.splitlines()[0])["data"]["rollups"][0]["coolant_decic"] == 415
        assert cluster.json("health")["gpus"][0]["score"] == 0
        metrics = cluster.http("GET", "/metrics", token=cluster.token("metrics"))[1]
        assert 'sensor="coolant_c"} 41.5' in metrics and 'sensor="optical_rx_dbm"' not in metrics
        assert "its GPUs stayed idle, so it is released" in cluster.ok("why", warnings(cluster)[0]["lease"])
        spec = {"devices": 1, "duration_ms": 600_000, "kind": "service", "command": ["sleep", "600"]}
        fake_service = json.loads(
            cluster.http("POST", "/v1/leases", spec, token=cluster.token("operator", "--tenant", "default"))[1]
        )["lease"]
        assert cluster.reaches(fake_service, "ended")["end_reason"] == "released"


@pytest.fixture
def five():
    with Cluster() as cluster:
        command = f"echo NODE >> {cluster.root}/updated; ! cat {cluster.root}/NODE.broken"
        start(cluster, 5, f"maintenance = {{ command = '{command}', reboot = 'touch {cluster.root}/NODE.reboot' }}")
        yield cluster


def maintain(cluster, *flags):
    """Runs maintenance to its end, and restarts each node that asks for it."""
    following = cluster.spawn("maintenance", "start", "--deadline", "10m", *flags)

    def step():
        for node in cluster.nodes:
            if (reboot_request := cluster.root / f"{node.name}.reboot").exists():
                reboot_request.unlink()
                assert not node.workload_pids()
                node.stop(signal.SIGKILL)
                node.start()
        return not following.alive()

    wait(step, "the maintenance", 300)
    return following


def test_a_rolling_update_loses_no_progress_and_stops_at_a_failure(five):
    leases = [five.lease(COUNTER, "--checkpoints") for _ in range(2)]
    for lease in leases:
        wait(lambda lease=lease: five.checkpoints(lease), "a checkpoint")
    (five.root / "n3.broken").write_text("the driver did not load")
    failed = maintain(five, "n0", "n3", "n1", "n2", "n4")
    assert failed.process.returncode == 65 and "n3 failed: the command failed" in failed.output()
    assert "the driver did not load" in five.json("maintenance", "status")["reason"]
    assert (five.root / "updated").read_text().split() == ["n0", "n3"]
    assert [name for name, node in five.view().items() if node["cordoned"]] == ["n3"]

    (five.root / "n3.broken").unlink()
    resumed = maintain(five, "--resume", "--parallel", 2)
    assert resumed.process.returncode == 0, resumed.output()
    assert sorted((five.root / "updated").read_text().split()) == ["n0", "n1", "n2", "n3", "n3", "n4"]
    assert not any(node["cordoned"] for node in five.view().values())
    for lease in leases:
        five.reaches(lease, "active")
        lines = [line.split() for line in five.ok("logs", lease).splitlines()]
        resumes, stops = ([int(words[1]) for words in lines if words[0] == word] for word in ("resumed", "stopped"))
        assert stops and resumes == [0, *stops]
    print(resumed.output())
