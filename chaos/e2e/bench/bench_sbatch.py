"""Times `sbatch` and `squeue` on Holdfast and on Debian's Slurm, on one node, and prints JSON. Needs root.

usage: source chaos/e2e/lib/install.sh && source chaos/e2e/lib/slurm.sh && need_slurm
  HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_sbatch.py

`squeue` is timed with 50,000 pending tasks in 500 arrays: as it lists them by default, and with a line for each.
"""

import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path

from cluster import Cluster, wait
from slurm import Slurm

REPEATS = 21
ARRAYS, TASKS = 500, 100
Call = Callable[..., str]


def p50_ms(run: Callable[[int], int]) -> float:
    """`run` returns the time at which it was done."""
    spans = []
    for number in range(REPEATS):
        began = time.time_ns()
        spans.append((run(number) - began) / 1e6)
    return round(statistics.median(spans), 1)


def measure(call: Call, directory: Path) -> dict[str, float]:
    directory.mkdir()
    sbatch = ["sbatch", "--gres=gpu:1", "--time=10", "-o", os.devnull]

    def submit(number: int) -> int:
        file = directory / str(number)
        call(*sbatch, "--wrap", f"date +%s%N >{file}.tmp; mv {file}.tmp {file}")
        wait(file.exists, "a job")
        return int(file.read_text())

    def squeue(lines: int, *flags: str) -> int:
        text, done = call("squeue", "--noheader", *flags), time.time_ns()
        if (count := text.count("\n")) != lines:
            raise RuntimeError(f"squeue printed {count} lines instead of {lines}")
        return done

    figures = {"sbatch_to_running_ms": p50_ms(submit)}
    wait(lambda: not call("squeue", "--noheader"), "the jobs to end")
    for _ in range(ARRAYS):
        call(*sbatch, "--begin=now+1day", f"--array=1-{TASKS}", "--wrap=true")
    figures["squeue_ms"] = p50_ms(lambda _: squeue(ARRAYS))
    figures["squeue_each_task_ms"] = p50_ms(lambda _: squeue(ARRAYS * TASKS, "--array"))
    return figures


def main() -> None:
    figures = {}
    with redirect_stdout(sys.stderr), Cluster() as cluster:
        node = cluster.add("--simulate", "4xh100")
        figures["holdfast"] = measure(lambda *args: cluster.ok("slurm", *args), cluster.root / "holdfast")
        node.stop()
        with Slurm(["n1"], accounting=False, settings={"MaxJobCount": 2 * ARRAYS * TASKS}) as real:
            figures["slurm"] = measure(real.call, cluster.root / "slurm")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
