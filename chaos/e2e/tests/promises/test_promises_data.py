"""Checks what generated writers find in their checkpoint directory after a restart (the Data oracle, docs/testing.md).

A test's name ends in its seed. The job is jobs/writer.py, and data_model.py judges its journal.
"""

import json
import math
import random
import time
from collections import Counter
from pathlib import Path

import pytest

from cluster import LARGE_DISK_MIB, Cluster, wait
from data_model import History, read_tree
from test_promises import SEEDS

STYLES = ("renamed", "pair", "linked", "trainer", "rotated")
WRITER = Path(__file__).parents[2] / "jobs/writer.py"
# Seconds until a snapshot must have a job's steps, and until it must have any other change: "about once a minute".
STEP_DELAY_MAX, CHANGE_DELAY_MAX = 35, 75


def read_attempts(journal):
    """Returns the journal entries of each attempt, oldest first."""
    found = ([json.loads(line) for line in path.read_text().split("\n")[:-1]] for path in sorted(journal.iterdir()))
    return [lines for lines in found if lines]


class Job:
    def __init__(self, cluster, seed, style, zone):
        self.cluster, self.style, self.records = cluster, style, cluster.root / f"{style}-{seed}"
        for name in ("journal", "found"):
            (self.records / name).mkdir(parents=True)
        flags = ["--checkpoint-dir=out", "--retries=20", f"--prefer=zone:{zone}=1000"]
        self.lease = cluster.lease(["/usr/bin/python3", "-S", WRITER, self.records, seed, style], *flags)
        # By attempt: the times up to which its writes and its saves must survive it, and the directory that it found.
        self.recovery_points, self.save_points, self.trees, self.checked = {}, {}, {}, 0

    def attempts(self):
        return read_attempts(self.records / "journal")

    def start(self):
        """The first line of the newest attempt's journal."""
        return (self.attempts() or [[None]])[-1][0]

    def wait(self, condition, what, timeout):
        try:
            wait(condition, f"{what} of {self.records.name}", timeout)
        except TimeoutError as error:
            for command in ("show", "checkpoints", "why", "logs"):
                error.add_note(self.cluster.cli(command, self.lease).stdout)
            error.add_note("\n".join((self.start() or {}).get("writers", [])))
            raise

    def await_start(self, after=0):
        self.wait(lambda: (start := self.start()) and start["at"] > after, "a start", 60)

    def note_recovery_point(self):
        """Returns the time to which Holdfast says that a failover would roll the running attempt back, or else 0."""
        if not (start := self.start()):
            return 0
        listed = self.cluster.checkpoints(self.lease)
        queried_at, shown = time.time(), self.cluster.json("show", self.lease)
        lost_ms = shown.get("failover", {}).get("would_lose_ms")
        if lost_ms is not None and start["attempt"] == f"{shown['epoch']:03}-{shown['attempt']:03}":
            points = [(one["contents"].get("captured") or 0) / 1000 for one in listed]
            # Until the attempt has a checkpoint, `show` counts from its start.
            if any(one["taken"] / 1000 > start["at"] for one in listed):
                points.append(queried_at - lost_ms / 1000)
                self.save_points[start["attempt"]] = points[-1]
            self.recovery_points[start["attempt"]] = max((at for at in points if at > start["at"]), default=0)
        return self.recovery_points.get(start["attempt"], 0)

    def await_snapshot(self):
        """Waits until the running attempt has a snapshot. It must follow the second step, if the job saves steps."""

        def has_snapshot():
            saves = [line["at"] for line in self.attempts()[-1] if line["op"] == "saved"]
            due = 0 if self.style == "none" else saves[1] if saves[1:] else math.inf
            return due < math.inf and self.note_recovery_point() > due

        delay = CHANGE_DELAY_MAX if self.style == "none" else STEP_DELAY_MAX
        self.wait(has_snapshot, "a snapshot", self.start()["at"] + delay - time.time())

    def tree(self, start):
        if start["attempt"] not in self.trees:
            self.trees[start["attempt"]] = read_tree(self.records / "found" / start["attempt"], start["databases"])
        return self.trees[start["attempt"]]

    def check_restarts(self, fault):
        """Yields a finding for each new restart that found a wrong directory."""
        attempts = self.attempts()
        for lines, (start, *_) in zip(attempts[self.checked :], attempts[self.checked + 1 :], strict=False):
            point, saved = (known.get(lines[0]["attempt"], 0) for known in (self.recovery_points, self.save_points))
            history = History(self.tree(lines[0]), lines, point, saved)
            is_same_disk = fault in ("power", "early power") and start["node"] == lines[0]["node"]
            problems = [*(history.check_disk if is_same_disk else history.check_snapshot)(self.tree(start))]
            problems += [f"the saved path {path} dangles" for path in start["dangling"]]
            if problems:
                restart = f"{self.records.name} after {fault}, from {lines[0]['attempt']} to {start['attempt']}"
                title = f"{restart}, on {'the same disk' if is_same_disk else 'a snapshot'}: {len(problems)} problems"
                yield "\n  ".join([title, *problems[:8], *start["writers"]])
        self.checked = len(attempts) - 1


def restart_and_check(cluster, jobs, fault, rng, is_patient=False):
    """Injects a fault into the node that runs most of the jobs, and returns the findings.

    Writers that never rest get a snapshot only once a minute. An unplanned fault waits for that only if `is_patient`.
    """
    if fault in ("power", "loss"):
        for job in jobs:
            if is_patient or job.style != "none":
                job.await_snapshot()
    nodes = {job: cluster.node_of(job.lease) for job in jobs}
    ((node, _),) = Counter(nodes.values()).most_common(1)
    victims = [job for job in jobs if nodes[job] == node or fault in ("migrate", "retry")]
    time.sleep(rng.uniform(0, 1 if fault == "early power" else 2))
    for job in victims:
        job.note_recovery_point()
    # A failover can be over before the disk is mounted again.
    injected_at = time.time()
    if fault in ("migrate", "drain", "retry"):
        for job in victims:
            job.recovery_points[job.start()["attempt"]] = math.inf
    else:
        node.power_off()
    if fault == "drain":
        cluster.spawn("node", "drain", node.name)
    elif fault in ("power", "early power"):
        node.start()
    for job in victims:
        if fault == "migrate":
            cluster.ok("migrate", job.lease)
        elif fault == "retry":
            (job.records / "fail").touch()
    for job in victims:
        job.await_start(injected_at)
    if fault == "loss":
        node.start()
    elif fault == "drain":
        cluster.ok("uncordon", node.name)
    findings = [finding for job in victims for finding in job.check_restarts(fault)]
    wait(lambda: all(node["status"] == "ready" for node in cluster.view().values()), "all nodes")
    for job in jobs:
        cluster.reaches(job.lease, "active")
    return findings


def start_writers(cluster, rng, styles, zone):
    jobs = [Job(cluster, rng.getrandbits(32), style, zone) for style in styles]
    for job in jobs:
        job.await_start()
    return jobs


@pytest.mark.parametrize("seed", SEEDS)
def test_data(seed):
    rng, findings = random.Random(seed), []
    with Cluster(disk_mib=LARGE_DISK_MIB) as cluster:
        (cluster.add_voters if seed % 2 else cluster.add)("--simulate", "8xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        jobs = start_writers(cluster, rng, [*STYLES, "none", "none", "none"], "a")
        # Seeds 1 and 2 run in CI. They have every kind of fault between them, and are never patient.
        faults = ["power", "early power", "retry"] if seed != 1 else []
        faults += ["loss", rng.choice(["migrate", "drain"])] if seed % 2 else ["migrate"]
        rng.shuffle(faults)
        try:
            for fault in faults:
                is_patient = seed % 4 in (0, 3) and fault == ("loss" if seed % 2 else "power")
                findings += restart_and_check(cluster, jobs, fault, rng, is_patient)
        finally:
            print(f"faults: {faults}", *findings, sep="\n")
    if findings:
        pytest.fail("\n".join(findings), pytrace=False)
