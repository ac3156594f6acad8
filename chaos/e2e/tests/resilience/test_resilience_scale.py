"""Scalability mechanisms: batched rank reports, a replication thread for learners, and Raft's thread priority."""

import json
import os
import signal
from pathlib import Path

import pytest

from cluster import Cluster, processes, wait

PHASES = ("prepared", "started", "exited")


@pytest.fixture(scope="module")
def cluster():
    """Three voters and a learner."""
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "1xh100")
        cluster.add("--simulate", "1xh100", role="worker")
        yield cluster


def log_indexes(cluster, lease, phase):
    """Returns the log index of each rank's report."""
    lines = cluster.ok("events", "--json", "--lease", lease, "--type", f"allocation-{phase}").splitlines()
    return [json.loads(line)["id"].split(".")[0] for line in lines]


def test_each_phase_of_a_gang_takes_one_entry(cluster):
    batched = set()

    def run():
        lease = cluster.lease("sleep 600", gpus="4xh100")
        cluster.reaches(lease, "active")
        cluster.ok("release", lease)
        cluster.reaches(lease, "ended")
        for phase in PHASES:
            indexes = log_indexes(cluster, lease, phase)
            assert len(indexes) == 4
            if len(set(indexes)) == 1:
                batched.add(phase)
        return len(batched) == len(PHASES)

    # On a busy machine, a rank may miss the batching window.
    wait(run, "one entry for each phase")


def test_an_exit_is_recorded_while_other_ranks_run_and_a_failure_stops_them(cluster):
    lease = cluster.lease('test "$NODE_RANK" = 0 || exec sleep 600', "--retries", "0", gpus="4xh100")
    wait(lambda: log_indexes(cluster, lease, "exited"), "the exit of rank 0")
    cluster.reaches(lease, "active")
    pids = cluster.node_of(lease, 1).workload_pids()
    os.kill(
        next(pid for pid, (_, args) in processes().items() if pid in pids and args[:1] == ["sleep"]), signal.SIGKILL
    )
    assert cluster.reaches(lease, "ended")["exit_code"] == 137
    _, failure, *stopped = log_indexes(cluster, lease, "exited")
    assert len(stopped) == 2
    assert failure not in stopped


@pytest.mark.skipif(os.geteuid() != 0, reason="raising a priority needs root")
def test_only_the_threads_of_consensus_have_a_raised_priority(cluster):
    def raised(node):
        pid = node.daemon.process.pid
        base, found = os.getpriority(os.PRIO_PROCESS, pid), []
        for task in Path(f"/proc/{pid}/task").iterdir():
            try:
                found.append(
                    ((task / "comm").read_text().strip(), base - os.getpriority(os.PRIO_PROCESS, int(task.name)))
                )
            except OSError:
                continue  # The thread has ended.
        return sorted(thread for thread in found if thread[1] > 0)

    assert raised(cluster.nodes[1]) == [("holdfast-log", 15), ("learners", 10), ("lease", 15), ("raft", 15)]
    assert raised(cluster.nodes[3]) == [("lease", 5)]
