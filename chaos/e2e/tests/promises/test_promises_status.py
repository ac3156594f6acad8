"""Checks that the statuses `drained`, `protected`, `resuming from`, `active` and `ready` are true (the Status oracle).

Each scenario acts as soon as a status is reported. Those that `test_status` picks return the nodes they powered off.
"""

import random
import re
import socket
import time

import pytest

from cluster import HOST, LARGE_DISK_MIB, Cluster, read, wait
from test_promises import SEEDS

# Each rank journals the step that it resumes from, and then each step that `checkpoint commit` reports as replicated.
TRAINER = """cd $HOLDFAST_CHECKPOINT_DIR; journal=$1/$HOLDFAST_EPOCH-$HOLDFAST_RANK
step=$(cat step_*/rank$HOLDFAST_RANK | sort -n | tail -1); echo ${step:=0} >>$journal
while step=$((step + 1)); do
    mkdir -p step_$step; echo $step >step_$step/rank$HOLDFAST_RANK
    $0 checkpoint commit step_$step && echo $step >>$journal
    sleep $2
done"""


def holders(cluster, content):
    """The nodes whose disks have this content."""
    stores = {node: node.data.glob("checkpoints/chunks/*/*.pack") for node in cluster.nodes}
    return [node for node, packs in stores.items() if any(content in read(pack) for pack in packs)]


def check_drained(cluster, rng, flags=()):
    """Drains every node with a replica of a job's results, and powers each off once it is reported as drained."""
    (source := cluster.root / "source").write_bytes(content := rng.randbytes(rng.choice([100, 300_000, 5_000_000])))
    (project := cluster.root / "project").mkdir()
    kind = rng.choice(["checkpoint", "output"])
    flag, target = ("--checkpoints", "$HOLDFAST_CHECKPOINT_DIR") if kind == "checkpoint" else ("--output=source", ".")
    job = ["run", "1xh100", "--for=1h", "-y", "--name=results", flag, *flags]
    cluster.ok(*job, "--", "sh", "-c", f"cp {source} {target}", cwd=project)
    nodes = holders(cluster, content[:100])
    assert len(nodes) == 2
    drains = {node: cluster.spawn("node", "drain", node.name) for node in rng.sample(nodes, 2)}
    for node, drain in drains.items():
        drain.expect("is drained")
        node.power_off()
    (copy := cluster.root / "copy").mkdir()
    cluster.ok(*(["checkpoint", "download", "results"] if kind == "checkpoint" else ["cp", "results:source"]), copy)
    assert (copy / "source").read_bytes() == content
    return nodes


def check_protected(cluster, rng):
    """Powers off a node of a job once a step is reported as protected, and checks the step that each rank resumes."""
    (journal := cluster.root / "journal").mkdir()
    ranks, min_step = range(rng.randint(1, 3)), rng.randint(1, 3)
    command = ["sh", "-c", TRAINER, cluster.binary, journal, rng.choice([0.2, 0.5, 1])]
    flags = ["--checkpoints", "--nodes", len(ranks), "--failover-after=0"]
    lease = cluster.lease(command, *flags, gpus=f"{len(ranks)}xh100")

    def steps(epoch, rank):
        return [int(step) for step in read(journal / f"{epoch}-{rank}").split()]

    wait(lambda: min_step in steps(1, 0), "a protected step")
    before = [cluster.node_of(lease, rank) for rank in ranks]
    time.sleep(rng.uniform(0, 1))
    shown = cluster.json("show", lease)["failover"]
    assert (shown["zones"], shown.get("warning")) == (2, None)
    (lost := rng.choice(before)).power_off()
    found = [wait(lambda rank=rank: steps(2, rank), "the restart")[0] for rank in ranks]
    (announced,) = set(re.findall(r"resuming from step.(\d+)", cluster.ok("why", lease)))
    assert set(found) == {int(announced)}
    assert found[0] >= max(int(shown["checkpoint"].removeprefix("step_")), *(steps(1, rank)[-1] for rank in ranks))
    assert all(node in (lost, cluster.node_of(lease, rank)) for rank, node in enumerate(before))
    cluster.ok("release", lease)
    cluster.reaches(lease, "ended")
    return [lost]


def check_active(cluster, rng):
    """Cuts a node's power in a lease's first seconds, and restarts it at once. The job must run again, and stop."""
    node, journal = rng.choice(cluster.nodes[-2:]), cluster.root / "heartbeats"
    zone = cluster.view()[node.name]["zone"]
    lease = cluster.lease(f"while echo >>{journal}; do sleep 0.1; done", "--zone", zone)
    node.await_launch(lease)
    time.sleep(rng.uniform(0, rng.choice([0.2, 2])))
    node.power_off()
    before = read(journal)
    node.start()
    wait(lambda: read(journal) != before, "the job to run again", 45)
    cluster.reaches(lease, "active")
    cluster.ok("release", lease)
    cluster.reaches(lease, "ended")
    return []


def check_node_ready(cluster, node):
    """A node that is off ceases to be ready. Once it is ready again, it runs a job at the first attempt."""
    wait(lambda: cluster.view()[node.name]["status"] != "ready", f"the loss of {node.name}", 30)
    cluster.ok("uncordon", node.name)
    node.start()
    seen = wait(lambda: (seen := cluster.view()[node.name])["status"] == "ready" and seen, node.name)
    result = cluster.run("echo $HOLDFAST_EPOCH.$HOLDFAST_ATTEMPT $PWD", "--zone", seen["zone"], "--start-by=30s")
    assert f"1.1 {node.data}/" in result.stdout, result.stderr


def check_service_ready(cluster, rng):
    """Connects to a slow server as soon as its service is reported as ready."""
    port = cluster.root / "port"
    server = f"echo $PORT >{port}; sleep {rng.uniform(1, 3):.1f}; exec python3 -m http.server -b {HOST} $PORT"
    cluster.ok("service", "create", "web", "1xh100", "--no-upload", "-y", "--wait", "--", "sh", "-c", server)
    socket.create_connection((HOST, int(port.read_text()))).close()
    return []


@pytest.mark.parametrize("seed", SEEDS)
def test_status(seed):
    rng = random.Random(seed)
    with Cluster(disk_mib=LARGE_DISK_MIB) as cluster:
        (config := cluster.root / "small.toml").write_text("storage = { segment_mib = 8, reserve_mib = 0 }")
        for _ in range(5):
            cluster.add("--config", config, "--simulate", "2xh100", role="worker").serve_flags = ["--config", config]
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        # The only voter gets neither workloads nor replicas, so it is never powered off.
        cluster.ok("node", "drain", "n0")
        # Seeds 1 and 2 run in CI, where the Data oracle already cuts the power in a lease's first seconds.
        scenarios = [check_drained, check_protected, check_service_ready, *[check_active] * (seed > 2)]
        for scenario in rng.sample(scenarios, len(scenarios)):
            for node in scenario(cluster, rng):
                check_node_ready(cluster, node)
