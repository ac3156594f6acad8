"""Real training jobs lose two nodes in turn, and end with the weights and the steps of an undisturbed run."""

import json
import re
import time
import zipfile
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch

from cluster import Cluster, wait

TIMEOUT = 600
# Nodes, the checkpoints of steps 3 and 6, and how the second node is lost.
JOBS = {
    "trainer": (2, "checkpoint-3", "checkpoint-6", "drain"),
    "dcp": (2, "step_3", "step_6", "drain"),
    "lightning": (1, "epoch=0-step=3.ckpt", "epoch=1-step=6.ckpt", "kill"),
    "accelerate": (2, "checkpoints/checkpoint_0", "checkpoints/checkpoint_1", "kill"),
    "deepspeed": (2, "global_step3", "global_step6", "kill"),
    "orbax": (1, "3", "6", "kill"),
    "orbax_sharded": (2, "3", "6", "kill"),
    "megatron": (2, "iter_0000003", "iter_0000006", "kill"),
}


def result(directory):
    """The final weights, and the directory's entries down to where Orbax draws random names."""
    (final,) = directory.glob("final.*")
    paths = [path for pattern in ("*", "*/*", "*/*/*") for path in directory.glob(pattern)]
    entries = {path.relative_to(directory): path.is_symlink() and path.readlink() for path in paths}
    return torch.load(final) if final.suffix == ".pt" else dict(np.load(final)), entries


@pytest.mark.parametrize("job", JOBS)
def test_a_job_survives_the_loss_of_two_nodes(job):
    nodes, first, second, loss = JOBS[job]
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "1xh100")
        limit = cluster.root / "limit"

        def submit():
            # torchrun imports PyTorch once more on each node, so only two jobs use it.
            direct = ["sh", "-c", f'RANK=$HOLDFAST_RANK WORLD_SIZE={nodes} LOCAL_RANK=0 exec python "$0"']
            launcher = ["torchrun"] if job in ("trainer", "dcp") else direct if nodes > 1 else ["python"]
            command = [*launcher, Path(__file__).parents[2] / f"jobs/with_{job}.py"]
            flags = ["--checkpoint-dir=out", f"--env=STEP_LIMIT={limit}", "--env=OMP_NUM_THREADS=1", "--grace=2s"]
            return cluster.lease(command, *flags, "--env=JAX_PLATFORMS=cpu", gpus=f"{nodes}xh100")

        def until(condition, what):
            def poll():
                # Frequent polls would take the CPU from the job.
                time.sleep(1)
                shown = json.loads(cluster.cli("--json", "show", lease).stdout)
                is_election = shown.get("error", {}).get("code") == "not-fresh"
                return not is_election and (condition(shown) or shown["end_reason"]) and shown

            shown = wait(poll, what, TIMEOUT)
            assert condition(shown), cluster.ok("logs", lease) + cluster.ok("why", lease)

        def reach(step, name):
            limit.write_text(str(step + 1))
            until(lambda shown: (shown.get("failover") or {}).get("checkpoint") == name, name)
            assert len(cluster.checkpoints(lease)[0]["shards"]) == nodes

        def finish():
            limit.write_text("99")
            until(lambda shown: shown["end_reason"] == "completed", "the job to complete")
            cluster.ok("checkpoint", "download", lease, "--all")
            return result(cluster.root / lease)

        def kill(rank, epoch):
            victim = cluster.node_of(lease, rank)
            victim.power_off()
            until(lambda shown: shown["epoch"] > epoch, "the failover")
            victim.start()

        lease = submit()
        expected_weights, expected_entries = finish()

        limit.write_text("0")
        lease = submit()
        reach(3, first)
        kill(rank=0, epoch=1)
        reach(6, second)
        if loss == "kill":
            kill(rank=nodes - 1, epoch=2)
        else:
            cluster.ok("node", "drain", cluster.node_of(lease).name, "--deadline", "5m", "-m", "test")
        weights, entries = finish()
        torch.testing.assert_close(weights, expected_weights, rtol=0, atol=0)
        assert entries == expected_entries

        # Starting from scratch would give the same weights.
        steps = [int(step) for step in re.findall(r"after step (\d+)\.", cluster.ok("logs", lease, "--rank", 0))]
        assert [steps.count(step) for step in (2, 5, 8)] == [1, 1, 1], steps
        history = cluster.ok("why", lease)
        assert f"resuming from {first}\n" in history
        assert not re.search("not protected|incomplete", history), history


def test_an_aborted_torch_save_is_not_committed():
    with Cluster() as cluster:
        cluster.add("--simulate", "1xh100")
        # Keys that look like storage numbers must not confuse the check.
        weights = {str(number): torch.rand(300) for number in range(1, 301)}
        torch.save(weights, cluster.root / "step1.pt")
        # An exception between two tensors, as from sys.exit in a SIGTERM handler.
        sizes = [1200] * 450 + [SystemExit]
        with mock.patch.object(torch.UntypedStorage, "nbytes", side_effect=sizes), pytest.raises(SystemExit):
            torch.save(weights, cluster.root / "step2.pt")
        assert 100 < len(zipfile.ZipFile(cluster.root / "step2.pt").namelist()) < 300
        ended = cluster.reaches(cluster.lease(f"cp {cluster.root}/step?.pt .", "--checkpoint-dir=."), "ended")
        assert ended["checkpoint_step"] == 1
        assert ended["failover"]["warning"].endswith("step2.pt is truncated")
