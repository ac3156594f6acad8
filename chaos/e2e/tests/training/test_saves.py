"""Unusual saves, their sizes and their names. n0 is the only voter, and jobs start on n1."""

import json

import pytest

from cluster import Cluster, wait

IDLE = "while :; do sleep 0.1; done"


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        (tools := cluster.root / "bin").mkdir()
        cluster.add("--simulate", "2xh100")
        cluster.add("--simulate", "2xh100", env={"PATH": f"{tools}:{cluster.env['PATH']}"})
        yield cluster


def submit(cluster, first, later="true"):
    script = f"cd $HOLDFAST_CHECKPOINT_DIR; if [ $HOLDFAST_EPOCH = 1 ]; then {first}; else {later}; fi"
    return cluster.lease(["sh", "-ec", script, cluster.binary], "--checkpoints", "--prefer=zone:b=1")


def warns(cluster, lease, text):
    wait(lambda: text in (cluster.json("show", lease).get("failover", {}).get("warning") or ""), text, 120)


def test_saves_without_their_marker_survive_but_displace_no_complete_one(cluster):
    cluster.add("--simulate", "2xh100", role="worker")
    unmarked = "mkdir checkpoint-2; echo 2 >checkpoint-2/training_args.bin"
    complete = "mkdir checkpoint-1; echo {} >checkpoint-1/trainer_state.json"
    later = "echo found $(find . -type f | sort).; echo 3 >final.pt"
    alone = submit(cluster, f"{unmarked}; {IDLE}", later)
    beside = submit(cluster, f"{complete}; {unmarked}; {IDLE}", later)
    warns(cluster, alone, "committed, but may be incomplete: trainer_state.json is missing")
    warns(cluster, beside, "checkpoint-2 is stored in .incomplete/")
    cluster.nodes[1].power_off()
    cluster.prints(alone, "found ./checkpoint-2/training_args.bin.")
    cluster.prints(beside, "found ./.incomplete/checkpoint-2/training_args.bin ./checkpoint-1/trainer_state.json.")
    cluster.reaches(beside, "ended")
    assert "resuming from checkpoint-1" in cluster.ok("why", beside)
    cluster.ok("checkpoint", "download", beside)
    kept = [cluster.root / beside / path for path in (".incomplete/checkpoint-2/training_args.bin", "final.pt")]
    assert [path.read_text() for path in kept] == ["2\n", "3\n"]


def test_a_counted_checkpoint_is_named_and_keeps_its_hard_links_and_attributes(cluster):
    python = "python3 -c 'import os; print(os.{})'".format
    write, read = python('setxattr("a.pt", "user.loss", b"0.1")'), python('getxattr("best/b", "user.loss")')
    first = f"echo 12 >a.pt; cp a.pt copy; mkdir best; ln a.pt best/b; {write}; touch run; chmod 4755 run; {IDLE}"
    lease = submit(cluster, first, f"echo found $(stat -c %h a.pt best/b copy) $({read}) $(stat -c %a run).")
    name = wait(lambda: cluster.checkpoints(lease), "a checkpoint")[0]["name"]
    warns(cluster, lease, "run will be restored without its set-user-ID")
    cluster.ok("migrate", lease)
    cluster.prints(lease, "found 2 2 1 b'0.1' 755.")
    assert cluster.reaches(lease, "ended")["checkpoint_step"] == 1
    assert f"resuming from {name}" in cluster.ok("why", lease)
    for command in ("show", "why", "checkpoints", "checkpoint download"):
        assert "step" not in cluster.ok(*command.split(), lease).lower()


@pytest.mark.parametrize(("rotation", "listed", "stored"), [("true", 5, 5), ("rm -rf step$((n - 2))", 2, 4)])
def test_older_steps_are_listed_and_billed_once(cluster, rotation, listed, stored):
    (tariff := cluster.root / "tariff.toml").write_text("fees.transfer_per_gb = 1")
    wait(lambda: cluster.cli("tariff", "apply", tariff).returncode == 0, "the tariff")
    # With its marker, a step has 1,000 bytes.
    save = f"mkdir step$n; head -c 999 /dev/urandom >step$n/w; {rotation}; $0 checkpoint commit step$n"
    lease = submit(cluster, f"for n in 1 2 3 4 5; do {save}; done")
    cluster.reaches(lease, "ended")
    assert cluster.checkpoints(lease)[0]["contents"]["total_bytes"] == listed * 1000
    assert cluster.json("storage", "show")["leases"][0]["checkpoint_bytes"] == stored * 1000
    metered = cluster.ok("--json", "events", "--type=transfer-metered").splitlines()
    assert sum(json.loads(line)["data"]["bytes"] for line in metered) == 5000


def test_a_host_that_shuts_down_replicates_the_last_save(cluster):
    node, systemctl = cluster.nodes[1], cluster.root / "bin/systemctl"
    lease = submit(cluster, f"trap 'sleep 2; echo saved >state; exit 0' TERM; echo ready; {IDLE}", "cat state")
    cluster.prints(lease, "ready")
    node.stop()
    node.start()
    assert cluster.reaches(lease, "active")["epoch"] == 1
    systemctl.write_text("#!/bin/sh\necho stopping; exit 1")
    systemctl.chmod(0o755)
    node.stop()
    node.kill_workloads()
    cluster.prints(lease, "saved")


def test_a_host_that_shuts_down_starts_no_lease(cluster):
    node, systemctl = cluster.nodes[1], cluster.root / "bin/systemctl"
    saving = submit(cluster, f"trap 'echo saving; sleep 8; exit 0' TERM; echo ready; {IDLE}")
    cluster.prints(saving, "ready")
    systemctl.write_text("#!/bin/sh\necho stopping; exit 1")
    systemctl.chmod(0o755)
    node.daemon.process.terminate()
    cluster.prints(saving, "saving")
    late = cluster.lease(f"touch {cluster.root}/started", "--zone=b")
    node.daemon.process.wait(60)
    assert not (cluster.root / "started").exists()
    systemctl.unlink()
    node.start()
    assert cluster.reaches(late, "ended")["exit_code"] == 0


def test_a_write_that_a_stop_cuts_short_replaces_nothing(cluster):
    first = "echo all-of-it >w.bin; sleep 6; (echo half; sleep 999) >w.bin"
    lease = submit(cluster, first, "echo found $(cat w.bin).")
    warns(cluster, lease, "still open")
    cluster.ok("migrate", lease)
    cluster.prints(lease, "found all-of-it.")


def test_a_restored_file_that_stays_open_stays_protected(cluster):
    later = "exec 3<>replay.dat; for i in $(seq 99); do printf $i >&3; echo $i >epoch_$i.bin; sleep 4; done"
    lease = submit(cluster, f"echo 000000 >replay.dat; {IDLE}", later)
    wait(lambda: cluster.checkpoints(lease), "a checkpoint")
    cluster.ok("migrate", lease)
    wait(lambda: any(one["step"] >= 4 for one in cluster.checkpoints(lease)), "later epochs")
    cluster.ok("checkpoint", "download", lease)
    assert (cluster.root / lease / "replay.dat").read_text().startswith("123")
