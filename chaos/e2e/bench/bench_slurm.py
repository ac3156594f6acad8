"""Compares Holdfast with Debian's Slurm on one node with 64 GPUs, and prints JSON. Needs root.

usage: source chaos/e2e/lib/install.sh && source chaos/e2e/lib/slurm.sh && need_slurm
  HOLDFAST=target/release/holdfast \\
    chaos/e2e/python.sh chaos/e2e/bench/bench_slurm.py [JOBS] [--array-only] [--systems NAME...]

Each job takes one GPU and writes the time. The jobs are submitted as one array, and then by one CLI call each. Both
are timed from the first submission until the last job has run. Slurm runs with the scheduler settings of its
high-throughput guide and again with those for the lowest latency; each ratio is to the faster of the two.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

from cluster import Arg, Cluster, wait
from slurm import Slurm

GPUS = 64
REPEATS = 21
# The guide's settings hold a lone job back for 20 s, so fewer are timed.
LATENCY_SECONDS_MAX = 40
SUBMITTERS = 4
RUN_SECONDS_MAX = 1800
SCHEDULERS = {
    "slurm_guide": "batch_sched_delay=20,bf_continue,bf_interval=300,bf_resolution=600,bf_yield_interval=1000000,"
    "partition_job_depth=500,sched_max_job_start=200,sched_min_interval=2000000",
    "slurm_eager": "batch_sched_delay=0,sched_min_interval=0,sched_interval=1,default_queue_depth=1000",
}


@dataclass(frozen=True)
class System:
    submit: Callable[[str], object]
    # Takes a script and a range of indexes, and returns when all tasks have ended.
    run_array: Callable[[str, str], object]
    index_variable: str


def measure_array(system: System, directory: Path, jobs: int) -> dict[str, float]:
    log, began = directory / "array", time.time_ns()
    system.run_array(f'date "+${system.index_variable} %s%N" >>{log}', f"0-{jobs - 1}")
    tasks = [line.split() for line in log.read_text().splitlines()]
    if sorted(int(index) for index, _ in tasks) != list(range(jobs)):
        raise RuntimeError(f"{directory.name} did not run each task exactly once")
    return {"array_s": round((max(int(at) for _, at in tasks) - began) / 1e9, 2)}


def measure_jobs(submit: Callable[[str], object], directory: Path, jobs: int) -> dict[str, float]:
    latencies: list[float] = []
    for number in range(REPEATS):
        if sum(latencies) > LATENCY_SECONDS_MAX * 1000:
            break
        file, began = directory / f"single{number}", time.time_ns()
        submit(f"date +%s%N >{file}.tmp; mv {file}.tmp {file}")
        wait(file.exists, "a job")
        latencies.append((int(file.read_text()) - began) / 1e6)
    log, began = directory / "many", time.time_ns()
    log.touch()
    with ThreadPoolExecutor(SUBMITTERS) as pool:
        list(pool.map(submit, [f"date +%s%N >>{log}"] * jobs))
    wait(lambda: len(log.read_text().split()) == jobs, "all jobs", RUN_SECONDS_MAX)
    took = (max(map(int, log.read_text().split())) - began) / 1e9
    return {"submit_to_running_p50_ms": round(statistics.median(latencies), 1), "jobs_s": round(took, 1)}


@contextmanager
def holdfast(cluster: Cluster) -> Iterator[System]:
    config, project = cluster.root / "holdfast.toml", cluster.root / "project"
    config.write_text("devices = { cpu_milli = 64000, memory_mib = 512000 }")
    project.mkdir()
    node = cluster.add("--simulate", f"{GPUS}xh100", "--config", config)

    def run_array(script: str, indexes: str) -> None:
        # Like sbatch, this sends the script to the node.
        (project / "task.sh").write_text(script)
        flags = ["--for", "1h", "--yes", "--array", indexes, "--detach"]
        array = cluster.ok("run", "1xh100", *flags, "--", "sh", "task.sh", cwd=project).strip()
        cluster.cli("wait", array, timeout=RUN_SECONDS_MAX).check_returncode()

    yield System(cluster.lease, run_array, "HOLDFAST_ARRAY_INDEX")
    node.stop()


@contextmanager
def slurm(name: str, jobs: int) -> Iterator[System]:
    settings: dict[str, Arg] = {
        "SchedulerParameters": SCHEDULERS[name],
        "SelectTypeParameters": "CR_CPU",
        "PreemptType": "preempt/none",
        "PreemptMode": "OFF",
        "MinJobAge": 10,
        "MaxArraySize": jobs + 1,
        "SlurmctldDebug": "error",
        "SlurmdDebug": "error",
    }
    with Slurm(["n1"], gpus=GPUS, cpus=GPUS, accounting=False, settings=settings) as real:

        def submit(script: str, *flags: str) -> None:
            real.call("sbatch", "--gres=gpu:1", "-o", os.devnull, *flags, "--wrap", script, timeout=RUN_SECONDS_MAX)

        yield System(
            submit, lambda script, indexes: submit(script, f"--array={indexes}", "--wait"), "SLURM_ARRAY_TASK_ID"
        )
        wait(lambda: not real.call("squeue", "-h"), "Slurm's jobs to end")


def main() -> None:
    names = ["holdfast", *SCHEDULERS]
    parser = argparse.ArgumentParser()
    parser.add_argument("jobs", type=int, nargs="?", default=1000)
    parser.add_argument("--array-only", action="store_true")
    parser.add_argument("--systems", nargs="+", choices=names, default=names)
    args = parser.parse_args()
    jobs, figures = args.jobs, {}
    with redirect_stdout(sys.stderr), Cluster() as cluster:
        for name in args.systems:
            (directory := cluster.root / name).mkdir()
            with slurm(name, jobs) if name in SCHEDULERS else holdfast(cluster) as system:
                figures[name] = measure_array(system, directory, jobs)
                if not args.array_only:
                    figures[name] |= measure_jobs(system.submit, directory, jobs)
    rivals = [figures[name] for name in SCHEDULERS if name in figures]
    ratios = {
        key: round(min(rival[key] for rival in rivals) / ours, 1)
        for key, ours in figures.get("holdfast", {}).items()
        if rivals
    }
    print(json.dumps({"jobs": jobs, **figures, "ratio_to_the_faster_slurm": ratios}))


if __name__ == "__main__":
    main()
