"""Logs outlive the drained node that wrote them, and their eviction is reported."""

import json
import os
import shutil
import subprocess

import pytest

from cluster import Cluster, wait
from test_resilience_voters import drain, grow


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        (cluster.root / "small.toml").write_text("storage = { segment_mib = 8, reserve_mib = 0 }")
        yield cluster


def test_logs_survive_their_node_and_then_the_holder_of_their_copy(cluster):
    grow(cluster, 3)
    (project := cluster.root / "project").mkdir()
    run = ["run", "1xh100", "--for=1h", "--yes", "--detach"]
    lease = cluster.ok(*run, "--", "sh", "-c", "seq 100000; echo oops >&2", cwd=project).strip()
    gang = cluster.lease("cat /proc/sys/kernel/random/uuid", gpus="6xh100")
    for job in (lease, gang):
        cluster.reaches(job, "ended")
    reads = [[lease], [lease, "--stream=stdout", "--tail=2"], *([gang, f"--rank={rank}"] for rank in range(3))]
    before = [cluster.ok("logs", *read) for read in reads]
    assert before[1] == "99999\n100000\n"
    assert len(set(before)) == len(reads)

    origin = cluster.node_of(lease)
    assert "has logs" not in drain(cluster, origin)
    origin.power_off()
    assert cluster.ok("logs", lease) == before[0]
    removal = cluster.cli("node", "remove", origin.name)
    assert removal.returncode == 0, removal.stderr
    assert "has logs" not in removal.stderr

    holder = next(node for node in cluster.nodes if any(node.data.glob("executor/logs/*/lease-*")))
    assert "has logs" not in drain(cluster, holder)
    cluster.ok("node", "remove", holder.name)
    assert holder.daemon.process.wait(60) == 70
    assert [cluster.ok("logs", *read) for read in reads] == before


def test_a_failed_copy_is_reported_and_draining_again_retries_it(cluster):
    grow(cluster, 2)
    lease = cluster.lease("echo kept")
    cluster.reaches(lease, "ended")
    origin = cluster.node_of(lease)
    peer = next(node for node in cluster.nodes if node is not origin)
    (obstacle := peer.data / "executor/logs").touch()
    assert f"only {origin.name} has logs of {lease};" in drain(cluster, origin)
    obstacle.unlink()
    assert "has logs" not in drain(cluster, origin)
    origin.power_off()
    assert cluster.ok("logs", lease) == "kept\n"


def test_a_holder_that_cannot_pass_on_its_copies_says_so(cluster):
    grow(cluster, 2)
    lease = cluster.lease("echo kept")
    cluster.reaches(lease, "ended")
    origin = cluster.node_of(lease)
    assert "only copy of logs" not in drain(cluster, origin)
    assert "only copy of logs" in drain(cluster, next(node for node in cluster.nodes if node is not origin))


@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs root")
def test_disk_pressure_spares_small_logs_and_reports_deleted_ones(cluster):
    (disk := cluster.root / "n0").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m,mode=700", "tmpfs", disk], check=True)
    try:
        grow(cluster, 1)
        leases = []
        for script in ("echo traceback", "seq 100000", "true"):
            leases.append(cluster.lease(script))
            cluster.reaches(leases[-1], "ended")
        small, large, silent = leases
        (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - (25 << 20)))
        wait(lambda: "was deleted" in cluster.cli("logs", large).stderr, "the eviction")
        for flag in ("--rank=0", "--tail=3", "--since=1h", "--follow"):
            result = cluster.cli("logs", large, flag)
            assert (result.stdout, result.stderr.count("was deleted")) == ("", 1), flag
        assert "was deleted" in json.loads(cluster.ok("--json", "logs", large))["note"]
        assert cluster.ok("logs", small) == "traceback\n"
        assert "missing" not in cluster.cli("logs", silent).stderr
    finally:
        subprocess.run(["umount", "--lazy", disk], check=False)


def test_draining_again_replaces_an_evicted_copy(cluster):
    grow(cluster, 2)
    lease = cluster.lease("echo kept")
    cluster.reaches(lease, "ended")
    origin = cluster.node_of(lease)
    drain(cluster, origin)
    cluster.ok("uncordon", origin.name)
    files = list(cluster.root.glob("n?/executor/logs/*/lease-*/**/*.*"))
    assert files
    for file in files:
        file.write_bytes(b"")
    drain(cluster, origin)
    origin.power_off()
    assert cluster.ok("logs", lease) == "kept\n"
