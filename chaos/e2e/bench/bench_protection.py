"""Compares a training job's throughput with and without `--checkpoint-dir`, and prints one line of JSON.

usage: HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_protection.py

The job is jobs/stepper.py, on one of two nodes. The runs follow each other, so that none disturbs another.
"""

import json
import time
from pathlib import Path

from cluster import Cluster

JOB = Path(__file__).parents[1] / "jobs/stepper.py"
SECONDS = 120


def steps(cluster: Cluster, writes: str, *flags: str) -> int:
    lease = cluster.lease(["/usr/bin/python3", JOB, str(SECONDS), writes], *flags)
    time.sleep(SECONDS)
    cluster.reaches(lease, "ended")
    return int(cluster.ok("logs", lease).split()[-1])


def main() -> None:
    results = []
    with Cluster() as cluster:
        for _ in range(2):
            cluster.add("--simulate", "8xh100")
        for writes in ("appends", "updates"):
            plain, protected = steps(cluster, writes), steps(cluster, writes, "--checkpoint-dir=out")
            results.append({"writes": writes, "steps": plain, "protected": protected, "ratio": protected / plain})
    print(json.dumps(results))


if __name__ == "__main__":
    main()
