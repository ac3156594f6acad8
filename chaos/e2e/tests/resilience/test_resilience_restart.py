"""An announced restart freezes no job, is billed in full and is no outage, also when the quorum stops with it."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, Node, wait
from heartbeat import Heartbeat

GPUS = ("--simulate", "2xh100")
# Three node leases, so a freeze would last for eight seconds.
DOWNTIME_S = 12
# How long workloads keep running after a daemon has announced its stop.
RESTART_GRACE_S = 120


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


def grow_and_start_jobs(cluster, size):
    """Returns a job on each node, and one across the first two."""
    while len(cluster.nodes) < size:
        cluster.add(*GPUS)
    cluster.reset()
    # `machine_level` is the cluster version.
    wait(lambda: cluster.json("cluster", "status")["machine_level"] >= 24, "the cluster version")
    wait(lambda: size < 3 or all(node["voter"] for node in cluster.view().values()), "three voters")
    jobs = [Heartbeat(cluster, "--zone", zone) for zone in "abc"[:size]]
    return jobs + ([Heartbeat(cluster, "--nodes", 2, gpus="2xh100")] if size > 1 else [])


def restart(nodes, down=DOWNTIME_S):
    with ThreadPoolExecutor() as pool:
        list(pool.map(Node.stop, nodes))
        time.sleep(down)
        list(pool.map(Node.start, nodes))
    # The supervisors' fencing deadlines are short again. Without node lease renewals, they would expire in this time.
    time.sleep(8)


def assert_undisturbed(jobs):
    for job in jobs:
        assert job.longest_pause() < 2
        assert job.downtime() == (0, 0)
        ran, billed = job.finish()
        assert billed == pytest.approx(ran, abs=2)


@pytest.mark.parametrize(("size", "stopped"), [(1, 1), (2, 1), (2, 2)], ids=["only-node", "voter-of-two", "both"])
def test_small_cluster(cluster, size, stopped):
    jobs = grow_and_start_jobs(cluster, size)
    restart(cluster.nodes[:stopped])
    assert_undisturbed(jobs)


def test_only_the_time_beyond_the_restart_grace_is_an_unbilled_outage(cluster):
    jobs = grow_and_start_jobs(cluster, 2)
    restart(cluster.nodes[:1], RESTART_GRACE_S + DOWNTIME_S)
    for job in jobs:
        pause, (outages, down_ms) = job.longest_pause(), job.downtime()
        assert DOWNTIME_S <= pause < RESTART_GRACE_S
        assert (outages, down_ms / 1000) == (1, pytest.approx(pause, abs=4))
        ran, billed = job.finish()
        assert billed == pytest.approx(ran - pause, abs=3)


@pytest.mark.parametrize("stopped", [1, 2, 3], ids=["leader", "quorum", "all"])
def test_three_voters(cluster, stopped):
    jobs = grow_and_start_jobs(cluster, 3)
    leader, view = cluster.json("cluster", "status")["leader"], cluster.view()
    restart(sorted(cluster.nodes, key=lambda node: view[node.name]["id"] != leader)[:stopped])
    assert_undisturbed(jobs)


def test_a_failover_after_a_restart_does_not_wait_for_the_restart_grace(cluster):
    for job in grow_and_start_jobs(cluster, 3):
        job.finish()
    job = Heartbeat(cluster)
    node = cluster.node_of(job.lease)
    restart([node], 0)
    # Only the supervisor's deadline stops the first process.
    node.daemon.process.kill()
    wait(lambda: len(job.runs()) == 2, "the failover", RESTART_GRACE_S / 2)
    time.sleep(1)
    first, second = job.runs()
    assert first[-1] < second[0]


def test_a_job_that_starts_while_its_daemon_stops_keeps_running():
    with Cluster() as cluster:
        local, _, gang = grow_and_start_jobs(cluster, 2)
        local.finish()
        gang.finish()
        voter, other = cluster.nodes
        # The idle voter delays its stop until the other node is unreachable, and the job starts meanwhile.
        other.daemon.process.kill()
        voter.daemon.process.terminate()
        voter.daemon.expect("received a stop signal")
        job = Heartbeat(cluster, "--zone", "a")
        wait(lambda: not voter.daemon.alive(), "the daemon to exit")
        time.sleep(DOWNTIME_S)
        assert job.longest_pause() < 2
