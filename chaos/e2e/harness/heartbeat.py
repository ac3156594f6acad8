"""A job that records when it runs, so that a test can see freezes and double runs without asking the cluster."""

import itertools
import sys
import time

from cluster import Arg, Cluster, wait

PROGRAM = """
import os, sys, time
with open(f"{sys.argv[1]}/{os.urandom(8).hex()}", "x", buffering=1) as beats:
    while True:
        print(time.monotonic(), file=beats)
        time.sleep(0.1)
"""


class Heartbeat:
    def __init__(self, cluster: Cluster, *flags: Arg, gpus: str = "1xh100") -> None:
        self.cluster = cluster
        self.directory = cluster.root / f"beats-{next(cluster.numbers)}"
        self.directory.mkdir()
        self.lease = cluster.lease([sys.executable, "-Sc", PROGRAM, self.directory], *flags, gpus=gpus)
        self.ranks = len(cluster.reaches(self.lease, "active")["members"])
        wait(lambda: len(self.runs()) == self.ranks, "the first beats")

    def runs(self) -> list[list[float]]:
        """Returns each process's timestamps, oldest process first."""
        runs = ([float(line) for line in path.read_text().split("\n")[:-1]] for path in self.directory.iterdir())
        return sorted(filter(None, runs))

    def longest_pause(self) -> float:
        """Includes the time since the last beat, so a process that has died shows too."""
        now = time.monotonic()
        return max(after - before for run in self.runs() for before, after in itertools.pairwise([*run, now]))

    def downtime(self) -> tuple[int, int]:
        """Returns the outages that `holdfast sla` counts, and their milliseconds."""
        rows = self.cluster.json("sla", self.lease)["leases"]
        return sum(row["outages"] for row in rows), sum(row["down_ms"] for row in rows)

    def finish(self) -> tuple[float, float]:
        """Releases the lease. Returns the seconds from its first beat to its last, and those billed."""
        self.cluster.ok("release", self.lease)
        self.cluster.reaches(self.lease, "ended")
        lines = self.cluster.json("bill", self.lease)["lines"]
        billed = sum(line["amount_micros"] * 3600 / line["micros_per_hour"] for line in lines)
        return max(run[-1] for run in self.runs()) - self.runs()[0][0], billed
