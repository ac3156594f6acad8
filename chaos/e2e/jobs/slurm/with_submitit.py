"""Submits through submitit, and prints the result as JSON. usage: with_submitit.py CASE"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import submitit

STEPS, INTERRUPTED_AT = 6, 3


def place() -> list[Any]:
    env = submitit.JobEnvironment()
    return [env.global_rank, env.local_rank, env.node, env.num_tasks, env.hostnames]


def fail() -> None:
    raise ValueError("on purpose")


def await_interruption() -> None:
    Path("waiting.tmp").write_text(f"{os.environ['SLURM_JOB_ID']} {os.environ['SLURMD_NODENAME']}")
    Path("waiting.tmp").rename("waiting")
    time.sleep(600)


class Counter(submitit.helpers.Checkpointable):  # type: ignore[misc]
    """submitit saves `step` on its signal. A lost node gives none, so with `saves` it is also kept in a file."""

    def __init__(self, saves: bool) -> None:
        self.saves, self.step = saves, 0

    def __call__(self) -> dict[str, int]:
        if (saved := Path("step")).exists():
            self.step = int(saved.read_text())
        first = self.step
        while self.step < STEPS:
            self.step += 1
            if self.saves:
                saved.write_text(str(self.step))
            if self.step == INTERRUPTED_AT:
                await_interruption()
        return {"first": first, "last": self.step, "restarts": int(os.environ.get("SLURM_RESTART_COUNT", 0))}


def run(case: str) -> object:
    executor = submitit.AutoExecutor("logs", cluster="slurm")
    executor.update_parameters(timeout_min=30, slurm_partition="h100", gpus_per_node=1, cpus_per_task=1, mem_gb=2)
    match case:
        case "single":
            return executor.submit(pow, 2, 5).result()
        case "array":
            executor.update_parameters(slurm_array_parallelism=2)
            return [job.result() for job in executor.map_array(pow, [1, 2, 3, 4], [2] * 4)]
        case "tasks":
            executor.update_parameters(nodes=2, tasks_per_node=2)
            return executor.submit(place).results()
        case "failure":
            job = executor.submit(fail)
            error = job.exception()
            while job.get_info(mode="force").get("State") in (None, "PENDING", "RUNNING"):
                time.sleep(0.5)
            return [type(error).__name__, "ValueError: on purpose" in str(error), job.state]
        case "cancel":
            job = executor.submit(await_interruption)
            while not Path("waiting").exists():
                time.sleep(0.2)
            job.cancel()
            while not job.done(force_check=True):
                time.sleep(0.5)
            return job.state.split()[0]
        case _:
            return executor.submit(Counter(saves={"preemption": False, "node_loss": True}[case])).result()


print(json.dumps(run(sys.argv[1])))
