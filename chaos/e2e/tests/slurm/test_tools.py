"""Unmodified tools that submit to Slurm, or read its variables. Their programs are in jobs/slurm."""

import json
import shlex
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import wait

PROGRAMS = Path(__file__).parents[2] / "jobs/slurm"
SECONDS_MAX = 300
# Runs after a failure, to show the jobs' logs.
LOGS = r"find . -type f \( -name '*.out' -o -name '*.err' -o -name '*.log' \) -exec tail -v -n 30 {} + >&2"


def run(site, files, script, interruption=None):
    """Runs a script beside copies of `files`, and returns its output.

    An interruption, `preemption` or `node_loss`, strikes the job and node that the file `waiting` names.
    """
    directory = uuid.uuid4().hex
    lines = [f"printf %s {shlex.quote((PROGRAMS / name).read_text())} >{name}" for name in files]
    lines += [f"export PYTHON={shlex.quote(site.python)}", f"trap {shlex.quote(LOGS)} ERR", "set -e", script]
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(site.sh, "\n".join(lines), SECONDS_MAX, directory)
        if interruption:
            wait(lambda: running.done() or site.read(f"{directory}/waiting"), "the job to wait", SECONDS_MAX)
            assert not running.done(), running.result().stderr
            job, node = site.read(f"{directory}/waiting").split()
            if interruption == "preemption":
                site.preempt(job)
            else:
                site.lose_node(node)
        done = running.result()
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def submitit(site, case, interruption=None):
    output = run(site, ["with_submitit.py"], f'"$PYTHON" with_submitit.py {case}', interruption)
    return json.loads(output.splitlines()[-1])


@pytest.mark.parametrize(
    ("case", "result"),
    {
        "single": 32,
        "array": [1, 4, 9, 16],
        "tasks": [[rank, rank % 2, rank // 2, 4, ["n1", "n2"]] for rank in range(4)],
        "failure": ["FailedJobError", True, "FAILED"],
        "cancel": "CANCELLED",
    }.items(),
)
def test_submitit(ours, case, result):
    assert submitit(ours, case) == result


@pytest.mark.parametrize("interruption", ["preemption", "node_loss"])
def test_submitit_continues(ours, interruption):
    assert submitit(ours, interruption, interruption) == {"first": 3, "last": 6, "restarts": 1}


def test_hydra_sweeps_through_its_submitit_launcher(ours):
    script = """
        "$PYTHON" with_hydra.py --multirun +x=2,3,4 hydra/launcher=submitit_slurm \
            hydra.launcher.{partition=h100,gpus_per_node=1,cpus_per_task=1,mem_gb=2,timeout_min=10} >&2
        cat *.square
    """
    assert run(ours, ["with_hydra.py"], script) == "4 0\n9 1\n16 2\n"


def test_snakemake_runs_a_workflow(ours):
    script = """
        "$PYTHON" -m snakemake --executor slurm --jobs 2 --default-resources mem_mb=1000 runtime=10 \
            --slurm-init-seconds-before-status-checks 2 --seconds-between-status-checks 2 >&2
        cat total
    """
    assert run(ours, ["Snakefile"], script) == "4 on 1 GPU\n9 on 1 GPU\n"


@pytest.mark.parametrize("interruption", [None, "preemption", "node_loss"])
def test_lightning_trains_on_two_nodes(ours, interruption):
    script = f"""
        id=$(sbatch --parsable lightning.sbatch {interruption or "undisturbed"})
        while [[ $(squeue -h -j $id) ]]; do sleep 1; done
        grep -h . 0.json 1.json
    """
    output = run(ours, ["two_node_lightning.py", "lightning.sbatch"], script, interruption)
    first, second = map(json.loads, output.splitlines())
    assert first == second
    assert first["world"] == 2
    assert (first["steps"], first["restarts"]) == (([3, 4, 5], 1) if interruption else ([0, 1, 2, 3, 4, 5], 0))


def test_dask_starts_and_cancels_its_workers(trusted):
    script = """
        "$PYTHON" with_dask.py
        while [[ $(squeue -h -n dask-worker) ]]; do sleep 1; done
    """
    assert json.loads(run(trusted, ["with_dask.py"], script)) == [285, 2]
