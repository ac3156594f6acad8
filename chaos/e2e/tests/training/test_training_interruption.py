"""A real two-node PyTorch job, on nodes in separate network namespaces, through a network cut and a node's death."""

import time
from pathlib import Path

from cluster import Cluster, wait
from lab import lab


def test_a_job_keeps_its_processes_through_a_cut_and_fails_over_after_a_kill(tmp_path):
    with lab() as network, Cluster() as cluster:
        for _ in range(3):
            cluster.add("--simulate", "1xh100", machine=network.machine())
        wait(lambda: all(node["voter"] for node in cluster.view().values()), "three voters")
        cluster.ok("cordon", "n0")
        command = ["torchrun", Path(__file__).parents[2] / "jobs/all_reduce_loop.py", tmp_path]
        lease = cluster.lease(command, "--nodes=2", "--env=OMP_NUM_THREADS=1", gpus="2xh100")
        (journal := tmp_path / "1").touch()

        def steps():
            return journal.read_text().split()

        wait(lambda: len(steps()) > 10, "the first steps", 600)
        cluster.ok("uncordon", "n0")
        victim, pids = cluster.node_of(lease, 1), [node.workload_pids() for node in cluster.nodes]

        network.connect(victim.machine, False)
        time.sleep(10)
        done = len(steps())
        network.connect(victim.machine, True)
        healed = time.time()
        wait(lambda: len(steps()) > done + 1, "the next steps")
        print(f"training again {time.time() - healed:.1f} s after the network was back")
        wait(lambda: len(steps()) > done + 50, "steps beyond the wait")
        assert [node.workload_pids() for node in cluster.nodes] == pids

        # A dead machine resets no connection, so the other rank blocks for the whole wait.
        network.connect(victim.machine, False)
        killed = time.time()
        victim.power_off()
        wait(lambda: steps().count("0") == 2, "the restart", 600)
        shown = cluster.json("show", lease)
        print(
            f"after the kill: running {shown['since_ms'] / 1000 - killed:.1f} s, training {time.time() - killed:.1f} s"
        )
        assert (shown["status"], shown["epoch"], shown["members"][1]["label"]) == ("active", 2, "n0")
