"""Checks the durability of workspaces and volumes (the Data oracle in docs/testing.md).

Each must restart in a state that its workload recorded in a journal. After a failover, that state must be no older
than the snapshot that `show` reported. After any other restart, it must be the last state.
"""

import fcntl
import os
import random
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster import Cluster, wait
from tenancy import Tenant, await_sandboxes, configure
from test_promises import SEEDS
from test_promises_data import read_attempts
from workspace import FREQUENT_SNAPSHOTS, Workspace


def inject_fault(cluster, dev, fault, journals):
    node = dev.node()
    if fault == "stop":
        dev.do("stop")
        dev.do("start", f"--prefer=zone:{'abc'[cluster.nodes.index(node) - 1]}=1000")
    elif fault == "migrate":
        dev.tenant.ok("migrate", dev.name)
    else:
        with ExitStack() as locks:
            for journal in journals:
                locks.callback(os.close, lock := os.open(journal, os.O_RDONLY))
                fcntl.flock(lock, fcntl.LOCK_EX)
            node.power_off()
        if fault == "loss":
            dev.leaves(node)
        node.start()
        await_sandboxes(cluster)


@pytest.mark.parametrize("seed", SEEDS)
def test_data(seed):
    rng = random.Random(seed)
    with Cluster() as cluster:
        (cluster.add_voters if seed % 2 else cluster.add)(*(flags := configure(cluster, workloads=FREQUENT_SNAPSHOTS)))
        for node in cluster.nodes:
            node.serve_flags = flags
        await_sandboxes(cluster)
        tenant, shared = Tenant(cluster, "stranger"), cluster.root / "shared"
        shutil.copy(Path(__file__).parents[2] / "jobs/editor.py", shared)
        tenant.ok("volume", "create", "data")
        resources = {shared / "dev": (dev := Workspace(tenant)), shared / "data": Workspace(tenant, "data", "volume")}
        for journal in resources:
            journal.mkdir()
            journal.chmod(0o777)
        edit = "/usr/bin/python3 /shared/editor.py"
        script = f"trap wait TERM; {edit} /shared/dev {seed} tree & {edit} /shared/data {seed} /data & wait"
        flags = [f"--volume={shared}:/shared", "--volume=data:/data", "--failover-after=0"]
        dev.do("create", "1xh100", *flags, "--", "sh", "-c", script)
        for count, fault in enumerate(rng.sample(["stop", "migrate", "loss" if seed % 2 else "reboot"], 3), 1):
            wait(
                lambda n=count: all(sum(map(len, read_attempts(path)[n - 1 :])) > 15 for path in resources),
                "some changes",
            )
            recovery_points = {journal: resource.saved()["saved_ms"] / 1000 for journal, resource in resources.items()}
            time.sleep(rng.uniform(0, 1))
            inject_fault(cluster, dev, fault, resources)
            for journal, recovery_point in recovery_points.items():
                found = wait(lambda path=journal, n=count: read_attempts(path)[n:], "the restart")[0][0]["tree"]
                before = read_attempts(journal)[count - 1]
                oldest = sum(line["at"] < recovery_point for line in before) - 1 if fault == "loss" else -1
                differences = [set(line["tree"].items()) ^ set(found.items()) for line in before[oldest:]]
                assert not min(differences, key=len), f"{journal.name} after {fault}"
