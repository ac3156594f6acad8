"""Data: a workspace or a volume restarts in a state that its workload journalled, no older than `show` said.

Unless its node is lost for good, that is the last state.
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
from test_promises_data import starts
from workspace import OFTEN, Workspace


def strike(cluster, dev, fault, journals):
    node = dev.node()
    if fault == "stop":
        dev.do("stop")
        dev.do("start", f"--prefer=zone:{'abc'[cluster.nodes.index(node) - 1]}=1000")
    elif fault == "migrate":
        dev.tenant.ok("migrate", dev.name)
    else:
        with ExitStack() as locks:
            for journal in journals:
                locks.callback(os.close, turn := os.open(journal, os.O_RDONLY))
                fcntl.flock(turn, fcntl.LOCK_EX)
            node.power_off()
        if fault == "loss":
            dev.leaves(node)
        node.start()
        await_sandboxes(cluster)


@pytest.mark.parametrize("seed", SEEDS)
def test_data(seed):
    draw = random.Random(seed)
    with Cluster() as cluster:
        (cluster.add_voters if seed % 2 else cluster.add)(*(flags := configure(cluster, workloads=OFTEN)))
        for node in cluster.nodes:
            node.serve_flags = flags
        await_sandboxes(cluster)
        tenant, shared = Tenant(cluster, "stranger"), cluster.root / "shared"
        shutil.copy(Path(__file__).parent / "jobs/editor.py", shared)
        tenant.ok("volume", "create", "data")
        subjects = {shared / "dev": (dev := Workspace(tenant)), shared / "data": Workspace(tenant, "data", "volume")}
        for journal in subjects:
            journal.mkdir()
            journal.chmod(0o777)
        edit = "/usr/bin/python3 /shared/editor.py"
        script = f"trap wait TERM; {edit} /shared/dev {seed} tree & {edit} /shared/data {seed} /data & wait"
        dev.do("create", "1xh100", f"--volume={shared}:/shared", "--volume=data:/data", "--", "sh", "-c", script)
        for count, fault in enumerate(draw.sample(["stop", "migrate", "loss" if seed % 2 else "reboot"], 3), 1):
            wait(lambda n=count: all(sum(map(len, starts(path)[n - 1 :])) > 15 for path in subjects), "some changes")
            promised = {journal: subject.saved()["saved_ms"] / 1000 for journal, subject in subjects.items()}
            time.sleep(draw.uniform(0, 1))
            strike(cluster, dev, fault, subjects)
            for journal, moment in promised.items():
                found = wait(lambda path=journal, n=count: starts(path)[n:], "the restart")[0][0]["tree"]
                before = starts(journal)[count - 1]
                oldest = sum(line["at"] < moment for line in before) - 1 if fault == "loss" else -1
                differences = [set(line["tree"].items()) ^ set(found.items()) for line in before[oldest:]]
                assert not min(differences, key=len), f"{journal.name} after {fault}"
