"""Real training jobs lose a node, are drained from another, and end with the weights of an undisturbed run."""

import re
import zipfile
from pathlib import Path
from unittest import mock

import pytest
import torch

from cluster import Cluster, wait

TIMEOUT = 600


@pytest.mark.parametrize(("script", "nodes"), [("with_trainer.py", 2), ("with_lightning.py", 1), ("with_dcp.py", 2)])
def test_a_job_survives_a_node_kill_and_a_drain(script, nodes):
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "1xh100")
        limit = cluster.root / "limit"

        def submit():
            command = ["torchrun" if nodes > 1 else "python", Path(__file__).parent / "jobs" / script]
            flags = ["--checkpoint-dir=out", f"--env=STEP_LIMIT={limit}", "--env=OMP_NUM_THREADS=1", "--grace=2s"]
            return cluster.lease(command, *flags, gpus=f"{nodes}xh100")

        def until(condition, what):
            shown = wait(lambda: (condition(s := cluster.json("show", lease)) or s["end_reason"]) and s, what, TIMEOUT)
            assert condition(shown), cluster.ok("logs", lease) + cluster.ok("why", lease)

        def reach(step):
            limit.write_text(str(step + 1))
            until(lambda shown: shown["checkpoint_step"] == step, f"the checkpoint of step {step}")
            assert len(cluster.checkpoints(lease)[0]["shards"]) == nodes

        def finish():
            limit.write_text("99")
            until(lambda shown: shown["end_reason"] == "completed", "the job to complete")
            cluster.ok("checkpoint", "download", lease)
            return torch.load(cluster.root / lease / "final.pt")

        lease = submit()
        undisturbed = finish()

        limit.write_text("0")
        lease = submit()
        reach(3)
        victim = cluster.node_of(lease)
        victim.power_off()
        until(lambda shown: shown["epoch"] == 2, "the failover")
        victim.start()
        reach(6)
        cluster.ok("node", "drain", cluster.node_of(lease).name, "--deadline", "5m", "-m", "test")
        torch.testing.assert_close(finish(), undisturbed, rtol=0, atol=0)

        # Starting from scratch would give the same weights.
        steps = [int(step) for step in re.findall(r"after step (\d+)\.", cluster.ok("logs", lease, "--rank", 0))]
        assert [steps.count(step) for step in (2, 5, 8)] == [1, 1, 1], steps
        assert "not protected" not in cluster.ok("why", lease)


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
