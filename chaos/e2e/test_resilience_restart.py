"""An announced restart freezes no job, is billed in full and is no outage, also when the quorum stops with it."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, Node, wait
from heartbeat import Heartbeat

GPUS = ("--simulate", "2xh100")
# Three node leases, so a freeze would last for eight seconds.
DOWN = 12
QUIET = 120


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


def grow(cluster, size):
    """Returns a job on each node, and one across the first two."""
    while len(cluster.nodes) < size:
        cluster.add(*GPUS)
    cluster.reset()
    wait(lambda: cluster.json("cluster", "status")["machine_level"] >= 24, "the cluster version")
    wait(lambda: size < 3 or all(node["voter"] for node in cluster.view().values()), "three voters")
    jobs = [Heartbeat(cluster, "--zone", zone) for zone in "abc"[:size]]
    return jobs + ([Heartbeat(cluster, "--nodes", 2, gpus="2xh100")] if size > 1 else [])


def restart(nodes, down=DOWN):
    with ThreadPoolExecutor() as pool:
        list(pool.map(Node.stop, nodes))
        time.sleep(down)
        list(pool.map(Node.start, nodes))
    # The deadlines are short again, and would run out by now if renewals did not reach them.
    time.sleep(8)


def assert_undisturbed(jobs):
    for job in jobs:
        assert job.longest_pause() < 2
        assert job.downtime() == (0, 0)
        ran, billed = job.finish()
        assert billed == pytest.approx(ran, abs=2)


@pytest.mark.parametrize(("size", "stopped"), [(1, 1), (2, 1), (2, 2)], ids=["only-node", "voter-of-two", "both"])
def test_small_cluster(cluster, size, stopped):
    jobs = grow(cluster, size)
    restart(cluster.nodes[:stopped])
    assert_undisturbed(jobs)


def test_only_the_time_beyond_two_minutes_is_an_outage_and_free(cluster):
    jobs = grow(cluster, 2)
    restart(cluster.nodes[:1], QUIET + DOWN)
    for job in jobs:
        pause, (outages, down_ms) = job.longest_pause(), job.downtime()
        assert DOWN <= pause < QUIET
        assert (outages, down_ms / 1000) == (1, pytest.approx(pause, abs=4))
        ran, billed = job.finish()
        assert billed == pytest.approx(ran - pause, abs=3)


@pytest.mark.parametrize("stopped", [1, 2, 3], ids=["leader", "quorum", "all"])
def test_three_voters(cluster, stopped):
    jobs = grow(cluster, 3)
    leader, view = cluster.json("cluster", "status")["leader"], cluster.view()
    restart(sorted(cluster.nodes, key=lambda node: view[node.name]["id"] != leader)[:stopped])
    assert_undisturbed(jobs)


def test_a_failover_after_a_restart_does_not_wait_for_the_two_minutes(cluster):
    for job in grow(cluster, 3):
        job.finish()
    job = Heartbeat(cluster)
    node = cluster.node_of(job.lease)
    restart([node], 0)
    # Only the supervisor's deadline stops the first process.
    node.daemon.process.kill()
    wait(lambda: len(job.runs()) == 2, "the failover", QUIET / 2)
    time.sleep(1)
    first, second = job.runs()
    assert first[-1] < second[0]


def test_a_job_that_starts_while_its_daemon_stops_keeps_running():
    with Cluster() as cluster:
        local, _, gang = grow(cluster, 2)
        local.finish()
        gang.finish()
        voter, other = cluster.nodes
        # The idle voter delays its stop until the other node is unreachable, and the job starts meanwhile.
        other.daemon.process.kill()
        voter.daemon.process.terminate()
        voter.daemon.expect("received a stop signal")
        job = Heartbeat(cluster, "--zone", "a")
        wait(lambda: not voter.daemon.alive(), "the daemon to exit")
        time.sleep(DOWN)
        assert job.longest_pause() < 2
