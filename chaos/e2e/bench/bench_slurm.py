"""Compares Holdfast with Debian's Slurm on one node with 64 GPUs, and prints JSON. Needs root and slurm-wlm.

usage: HOLDFAST=target/release/holdfast \\
    chaos/e2e/python.sh chaos/e2e/bench/bench_slurm.py [JOBS] [--array-only] [--systems NAME...]

Each job takes one GPU and writes the time. The jobs are submitted as one array, and then by one CLI call each. Both
are timed from the first submission until the last job has run. Slurm runs with the scheduler settings of its
high-throughput guide and again with those for the lowest latency; each ratio is to the faster of the two.
"""

import argparse
import json
import os
import stat
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

from cluster import HOST, Arg, Cluster, wait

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
def slurm(cluster: Cluster, name: str, jobs: int) -> Iterator[System]:
    root = cluster.root / f"{name}-state"
    for part in ("state", "spool", "dev"):
        (root / part).mkdir(parents=True)
    for index in range(GPUS):
        os.mknod(root / "dev" / f"gpu{index}", stat.S_IFCHR, os.makedev(1, 3))
    (root / "gres.conf").write_text(f"Name=gpu File={root}/dev/gpu[0-{GPUS - 1}]\n")
    (root / "key").write_bytes(os.urandom(128))
    (root / "key").chmod(0o600)
    # Without CR_CPU, each job takes all of the node's memory, and they run one at a time.
    settings = f"""ClusterName=bench SlurmctldHost=localhost({HOST}) SlurmUser=root AuthInfo=socket={root}/munge
        SlurmctldPort={next(cluster.ports)} SlurmdPort={next(cluster.ports)} GresTypes=gpu
        CommunicationParameters=NoInAddrAny,NoCtldInAddrAny SlurmdParameters=config_overrides
        StateSaveLocation={root}/state SlurmdSpoolDir={root}/spool
        SlurmctldPidFile={root}/controller.pid SlurmdPidFile={root}/node.pid
        ProctrackType=proctrack/pgid TaskPlugin=task/none MpiDefault=none
        SelectType=select/cons_tres SelectTypeParameters=CR_CPU
        JobAcctGatherType=jobacct_gather/none JobCompType=jobcomp/none MinJobAge=10 MaxArraySize={jobs + 1}
        SlurmctldDebug=error SlurmdDebug=error SchedulerParameters={SCHEDULERS[name]}""".split()
    node = f"NodeName=localhost NodeAddr={HOST} CPUs={GPUS} Gres=gpu:{GPUS}"
    (root / "slurm.conf").write_text("\n".join([*settings, node, "PartitionName=all Nodes=ALL Default=YES", ""]))
    env = {**os.environ, "SLURM_CONF": str(root / "slurm.conf")}

    def call(*args: Arg) -> str:
        return subprocess.run(list(map(str, args)), env=env, capture_output=True, text=True, check=True).stdout

    def submit(script: str, *flags: str) -> None:
        call("sbatch", "--gres=gpu:1", "-o", os.devnull, *flags, "--wrap", script)

    with ExitStack() as stack:
        files = [f"--{flag}={root / file}" for flag, file in [("socket", "munge"), ("key-file", "key")]]
        files += [f"--{flag}-file={root / flag}" for flag in ("pid", "seed")]
        for daemon in (["munged", "-F", "-f", *files], ["slurmctld", "-D"], ["slurmd", "-D", "-N", "localhost"]):
            process = stack.enter_context(subprocess.Popen(daemon, env=env, stdout=sys.stderr))
            stack.callback(process.terminate)
            wait((root / "munge").exists, "munged")
        wait(lambda: "idle" in call("sinfo", "-h"), "Slurm's node")
        yield System(
            submit, lambda script, indexes: submit(script, f"--array={indexes}", "--wait"), "SLURM_ARRAY_TASK_ID"
        )
        wait(lambda: not call("squeue", "-h"), "Slurm's jobs to end")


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
            with slurm(cluster, name, jobs) if name in SCHEDULERS else holdfast(cluster) as system:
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
