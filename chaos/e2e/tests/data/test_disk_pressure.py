"""Stored data is evicted or moved to make room for workloads. n0 has a small disk, and the other nodes have room."""

import os
import shutil
import subprocess

import pytest

from cluster import Cluster, wait

MIB = 1 << 20
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs root")


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        (cluster.root / "small.toml").write_text("storage = { segment_mib = 8, reserve_mib = 0 }")
        (disk := cluster.root / "n0").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m,mode=700", "tmpfs", disk], check=True)
        try:
            add(cluster)
            wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
            yield cluster
        finally:
            cluster.nodes[0].power_off()
            subprocess.run(["umount", "--lazy", disk], check=False)


def add(cluster):
    return cluster.add("--config", cluster.root / "small.toml", "--simulate", "1xh100", role="worker")


def free_mib(cluster):
    return shutil.disk_usage(cluster.nodes[0].data).free // MIB


def fill(mib):
    """Writes slowly only at the end, where a real disk has gigabytes left."""
    return f"head -c {mib - 50}M /dev/zero >0; for n in $(seq 50); do head -c 1M /dev/zero >$n || exit; sleep 0.4; done"


def store(cluster, kind, zone):
    """Stores 70 MiB, and returns a function that checks them."""
    (project := cluster.root / "project").mkdir()
    (source := (project if kind == "upload" else cluster.root) / "w").write_bytes(os.urandom(70 * MIB))
    flags, script = {
        "checkpoint": (["--checkpoints"], f"cp {source} $HOLDFAST_CHECKPOINT_DIR"),
        "output": (["--output=w"], f"cp {source} ."),
        "upload": ([], "true"),
    }[kind]
    job = ["run", "1xh100", "--for=1h", "-y", "--name=old", "--zone", zone, *flags, "--", "sh", "-c", script]
    cluster.ok(*job, cwd=project)

    def check():
        (copy := cluster.root / "copy").mkdir()
        cluster.ok(*(["checkpoint", "download", "old"] if kind == "checkpoint" else ["cp", "old:w"]), copy)
        assert (copy / "w").read_bytes() == source.read_bytes()

    return check


def stored_mib(node):
    return int(
        subprocess.run(["du", "-sm", node.data / "checkpoints"], capture_output=True, check=False).stdout.split()[0]
    )


@pytest.mark.parametrize("kind", ["checkpoint", "output", "upload"])
def test_a_second_replica_is_released_for_a_job(cluster, kind):
    other = add(cluster)
    check = store(cluster, kind, "b")
    assert stored_mib(cluster.nodes[0]) >= 70
    result = cluster.run(f"{fill(free_mib(cluster) + 10)}; echo epoch $HOLDFAST_EPOCH", "--zone=a")
    assert (result.returncode, result.stdout) == (0, "epoch 1\n"), result.stderr
    assert stored_mib(other) >= 70
    check()


def test_a_replica_moves_before_the_disk_is_full(cluster):
    writer = add(cluster)
    check = store(cluster, "checkpoint", "b")
    add(cluster)
    cluster.lease(f"head -c {free_mib(cluster) - 35}M /dev/zero >data; sleep 600", "--zone=a")
    wait(lambda: stored_mib(cluster.nodes[0]) < 5, "the move")
    assert cluster.checkpoints("old")[0]["replicas"] == 2
    writer.power_off()
    check()


def test_a_cache_is_evicted_for_a_replica_from_a_draining_node(cluster):
    add(cluster)
    third = add(cluster)
    cluster.ok("node", "drain", "n0")
    check = store(cluster, "checkpoint", "b")
    assert stored_mib(third) >= 70
    cluster.ok("uncordon", "n0")
    script = f"head -c {free_mib(cluster) - 95}M /dev/zero >$HOLDFAST_CACHE_DIR/data"
    assert cluster.run(script, "--zone=a", "--output=none").returncode == 0
    for name in ("n1", "n2"):
        cluster.ok("node", "drain", name)
    assert stored_mib(cluster.nodes[0]) >= 70
    check()


def test_the_last_replica_stays_and_the_job_fails_over(cluster):
    writer = add(cluster)
    check = store(cluster, "checkpoint", "b")
    writer.power_off()
    script = f"[ $HOLDFAST_EPOCH = 1 ] || exit 0; {fill(free_mib(cluster) + 10)}; exit 1"
    lease = cluster.lease(script, "--zone=a")
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    assert "stored data has filled the disk of node n0" in cluster.ok("why", lease)
    assert cluster.json("why", lease)["outages"]
    check()


@pytest.mark.parametrize("others", [0, 1])
def test_a_job_is_not_killed_for_the_copies_of_its_checkpoints(cluster, others):
    for _ in range(others):
        add(cluster)
    script = """cd $HOLDFAST_CHECKPOINT_DIR; for n in $(seq 7); do mkdir step$n
    for part in $(seq 25); do head -c 1M /dev/urandom >>step$n/w || exit; sleep 0.1; done
    rm -rf step$((n - 2)); $0 checkpoint commit step$n --timeout 60s || exit; done; echo epoch $HOLDFAST_EPOCH"""
    result = cluster.run(["sh", "-c", script, cluster.binary], "--checkpoints", "--zone=a")
    assert (result.returncode, result.stdout.splitlines()[-1]) == (0, "epoch 1"), result.stderr


def test_a_first_start_leaves_a_node_whose_disk_is_full(cluster):
    add(cluster)
    store(cluster, "upload", "b")
    (cluster.nodes[0].data / "foreign").write_bytes(bytes((free_mib(cluster) - 15) * MIB))
    job = ["run", "1xh100", "--for=1h", "-y", "--prefer=zone:a=1000", "--", "sh", "-c", "echo epoch $HOLDFAST_EPOCH"]
    assert cluster.ok(*job, cwd=cluster.root / "project") == "epoch 2\n"


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_job_fails_over_when_other_data_fills_the_disk(cluster, nodes):
    for _ in range(nodes - 1):
        add(cluster)
    full, failed = cluster.root / "full", cluster.root / "failed"
    script = f"""[ $HOLDFAST_EPOCH = 1 ] || exit 0; until [ -e {full} ]; do sleep 0.1; done
    fallocate -l 20M save || {{ touch {failed}; exit 1; }}
    until [ -e {failed} ]; do sleep 0.1; done; sleep 0.2; exit 2"""
    lease = cluster.lease(script, gpus=f"{nodes}xh100")
    cluster.reaches(lease, "active")
    add(cluster)
    (cluster.nodes[0].data / "foreign").write_bytes(bytes((free_mib(cluster) - 1) * MIB))
    full.touch()
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    assert "has filled the disk of node n0" in cluster.ok("why", lease)


def test_files_that_no_checkpoint_has_outlast_a_disk_that_others_fill(cluster):
    again = cluster.root / "again"
    script = f"until [ -e {again} ]; do sleep 0.1; done; echo kept >out/result; exit 1"
    lease = cluster.lease(script, "--checkpoint-dir=out")
    cluster.reaches(lease, "active")
    (foreign := cluster.nodes[0].data / "foreign").write_bytes(bytes((free_mib(cluster) - 5) * MIB))
    again.touch()
    cluster.reaches(lease, "ended")
    assert not cluster.checkpoints(lease)
    # This shows that an eviction has run since.
    later = cluster.nodes[0].data / "executor/downloads/unused"
    later.mkdir(parents=True)
    wait(lambda: not later.exists(), "an eviction")
    foreign.unlink()
    cluster.ok("cp", f"{lease}:out/result", cluster.root / "result")
    assert (cluster.root / "result").read_text() == "kept\n"
