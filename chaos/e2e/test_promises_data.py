"""Data: after a restart, a protected directory equals a state that its job journalled, no older than `show` said."""

import json
import random
import time
from pathlib import Path

import pytest

from cluster import Cluster, wait
from test_promises import SEEDS

STYLES = ("renamed", "pair", "linked", "trainer", "rotated")
SAVER = Path(__file__).parent / "jobs/saver.py"


def starts(journal):
    found = ([json.loads(line) for line in path.read_text().split("\n")[:-1]] for path in sorted(journal.iterdir()))
    return [lines for lines in found if lines]


def promised(cluster, lease, journal, count):
    """Returns the moment that `show` says a failover would go back to, once that follows this start's second save."""
    saves = [line["at"] for lines in starts(journal)[count - 1 :] for line in lines if line["event"] == "saved"]
    asked, lost_ms = time.time(), cluster.json("show", lease).get("failover", {}).get("would_lose_ms")
    return lost_ms is not None and len(saves) > 1 and asked - lost_ms / 1000 > saves[1] and asked - lost_ms / 1000


def restart_and_judge(cluster, jobs, fault, draw):
    counts = {lease: len(wait(lambda j=journal: starts(j), "the start")) for lease, journal in jobs.items()}
    moments = {
        lease: wait(lambda at=lease: promised(cluster, at, jobs[at], counts[at]), f"a save of {jobs[lease].name}")
        for lease in jobs
    }
    time.sleep(draw.uniform(0, 2))
    if fault == "migrate":
        for lease in jobs:
            cluster.ok("migrate", lease)
    else:
        for node in {cluster.node_of(lease) for lease in jobs}:
            node.power_off()
            if len(cluster.nodes) < 3:
                node.start()
    for lease, journal in jobs.items():
        after = wait(lambda at=lease: starts(jobs[at])[counts[at] :], "the restart")
        before, found = starts(journal)[counts[lease] - 1], after[0][0]["tree"]
        oldest = max(index for index, line in enumerate(before) if line["at"] < moments[lease])
        differences = [set(line["tree"].items()) ^ set(found.items()) for line in before[oldest:]]
        assert not min(differences, key=len), f"{journal.name} after {fault} has {sorted(found)}"


def start_savers(cluster, seed, draw, styles, zone):
    jobs = {}
    for style in styles:
        (journal := cluster.root / style).mkdir()
        command = ["/usr/bin/python3", SAVER, journal, seed, style, draw.choice([1, 1.5, 2])]
        jobs[cluster.lease(command, "--checkpoints", "--prefer", f"zone:{zone}=1000")] = journal
    return jobs


@pytest.mark.parametrize("seed", SEEDS)
def test_data(seed):
    draw = random.Random(seed)
    with Cluster() as cluster:
        (cluster.add_voters if seed % 2 else cluster.add)("--simulate", "8xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        jobs = start_savers(cluster, seed, draw, STYLES, "a")
        for fault in ("power", "migrate"):
            restart_and_judge(cluster, jobs, fault, draw)
