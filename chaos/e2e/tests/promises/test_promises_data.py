"""Checks checkpoint durability (the Data oracle in docs/testing.md).

After a restart, the checkpoint directory must equal a state that the job recorded in its journal, and be no older than
the recovery point that `holdfast show` reported.
"""

import json
import random
import time
from pathlib import Path

import pytest

from cluster import Cluster, wait
from test_promises import SEEDS

STYLES = ("renamed", "pair", "linked", "trainer", "rotated")
SAVER = Path(__file__).parents[2] / "jobs/saver.py"


def read_attempts(journal):
    """Returns the journal entries of each attempt, oldest first."""
    found = ([json.loads(line) for line in path.read_text().split("\n")[:-1]] for path in sorted(journal.iterdir()))
    return [lines for lines in found if lines]


def recovery_point(cluster, lease, journal, count):
    """Returns the time to which a failover would roll back, or False until that is after the attempt's second save."""
    saves = [line["at"] for lines in read_attempts(journal)[count - 1 :] for line in lines if line["event"] == "saved"]
    queried_at, lost_ms = time.time(), cluster.json("show", lease).get("failover", {}).get("would_lose_ms")
    return (
        lost_ms is not None
        and len(saves) > 1
        and queried_at - lost_ms / 1000 > saves[1]
        and queried_at - lost_ms / 1000
    )


def restart_and_check(cluster, jobs, fault, rng):
    counts = {lease: len(wait(lambda j=journal: read_attempts(j), "the start")) for lease, journal in jobs.items()}
    recovery_points = {
        lease: wait(lambda at=lease: recovery_point(cluster, at, jobs[at], counts[at]), f"a save of {jobs[lease].name}")
        for lease in jobs
    }
    time.sleep(rng.uniform(0, 2))
    if fault == "migrate":
        for lease in jobs:
            cluster.ok("migrate", lease)
    else:
        for node in {cluster.node_of(lease) for lease in jobs}:
            node.power_off()
            if len(cluster.nodes) < 3:
                node.start()
    for lease, journal in jobs.items():
        after = wait(lambda at=lease: read_attempts(jobs[at])[counts[at] :], "the restart")
        before, found = read_attempts(journal)[counts[lease] - 1], after[0][0]["tree"]
        oldest = max(index for index, line in enumerate(before) if line["at"] < recovery_points[lease])
        differences = [set(line["tree"].items()) ^ set(found.items()) for line in before[oldest:]]
        assert not min(differences, key=len), f"{journal.name} after {fault} has {sorted(found)}"


def start_savers(cluster, seed, rng, styles, zone):
    jobs = {}
    for style in styles:
        (journal := cluster.root / style).mkdir()
        command = ["/usr/bin/python3", SAVER, journal, seed, style, rng.choice([1, 1.5, 2])]
        jobs[cluster.lease(command, "--checkpoints", "--prefer", f"zone:{zone}=1000")] = journal
    return jobs


@pytest.mark.parametrize("seed", SEEDS)
def test_data(seed):
    rng = random.Random(seed)
    with Cluster() as cluster:
        (cluster.add_voters if seed % 2 else cluster.add)("--simulate", "8xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        jobs = start_savers(cluster, seed, rng, STYLES, "a")
        for fault in ("power", "migrate"):
            restart_and_check(cluster, jobs, fault, rng)
