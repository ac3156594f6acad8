"""Stored data while nodes leave, fill up and corrupt it. n0 is the only voter, so any other node may be powered off."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, wait

WEIGHTS = b"weights-1\n"


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        (cluster.root / "small.toml").write_text("storage = { segment_mib = 8, reserve_mib = 0 }")
        add(cluster)
        yield cluster


def add(cluster):
    return cluster.add("--config", cluster.root / "small.toml", "--simulate", "1xh100", role="worker")


def save(cluster, *flags, lines=1):
    lease = cluster.lease(f"seq -f weights-%.0f {lines} >$HOLDFAST_CHECKPOINT_DIR/w", "--checkpoints", *flags)
    cluster.reaches(lease, "ended")
    return lease


def save_on_workers(cluster):
    """Returns a lease whose checkpoint is on n1 and n2 only."""
    add(cluster)
    add(cluster)
    cluster.ok("node", "drain", "n0")
    lease = save(cluster)
    assert not packs(cluster.nodes[0])
    return lease


def packs(node):
    return [pack for pack in node.data.glob("checkpoints/chunks/*/*.pack") if WEIGHTS in pack.read_bytes()]


def download(cluster, lease):
    cluster.ok("checkpoint", "download", lease)
    return (cluster.root / lease / "w").read_bytes()


def warnings(cluster):
    return [one["code"] for one in cluster.json("cluster", "status")["warnings"] if one["code"].startswith("replicas")]


def test_drained_holders_can_be_powered_off(cluster):
    lease = save_on_workers(cluster)
    cluster.ok("uncordon", "n0")
    for drain in [cluster.spawn("node", "drain", name) for name in ("n1", "n2")]:
        drain.expect("is drained")
    for node in cluster.nodes[1:]:
        node.power_off()
    assert download(cluster, lease) == WEIGHTS


def test_the_last_holder_is_removed_only_after_a_copy(cluster):
    lease = save_on_workers(cluster)
    cluster.ok("node", "remove", "n1")
    rejected = cluster.cli("node", "remove", "n2")
    assert (rejected.returncode, lease in rejected.stderr) == (65, True)
    cluster.ok("uncordon", "n0")
    cluster.ok("node", "remove", "n2")
    assert download(cluster, lease) == WEIGHTS


def test_two_api_nodes_cannot_remove_both_holders(cluster):
    save_on_workers(cluster)
    other = cluster.add("--config", cluster.root / "small.toml", role="witness", gpus=False)
    token = cluster.token("operator")
    wait(lambda: cluster.http("GET", "/v1/nodes", token=token, node=other)[0] == 200, "the second API node")

    def remove(name, node):
        return json.loads(cluster.http("DELETE", f"/v1/nodes/{name}", token=token, node=node)[1]).get("code")

    with ThreadPoolExecutor() as pool:
        assert set(pool.map(remove, ["n1", "n2"], [cluster.nodes[0], other])) == {None, "replicas-needed"}


def test_a_lost_last_holder_is_removed_only_if_the_loss_is_accepted(cluster):
    save_on_workers(cluster)
    for name, node in (("n1", cluster.nodes[1]), ("n2", cluster.nodes[2])):
        node.power_off()
        wait(lambda name=name: cluster.view()[name]["status"] == "lost", "the loss")
        assert cluster.cli("node", "remove", name).returncode == (0 if name == "n1" else 65)
    cluster.ok("node", "remove", "n2", "--accept-data-loss")
    assert list(cluster.view()) == ["n0"]


def test_missing_replicas_are_reported(cluster):
    save_on_workers(cluster)
    assert warnings(cluster) == []
    for index, code, status in [(1, "replicas-missing", "degraded"), (2, "replicas-unavailable", "unavailable")]:
        cluster.nodes[index].power_off()
        wait(lambda code=code: warnings(cluster) == [code], code)
        metrics = cluster.http("GET", "/metrics", token=cluster.token("metrics"))[1]
        assert f'holdfast_under_replicated_leases{{status="{status}"}} 1' in metrics


@pytest.mark.parametrize("workers", [0, 1])
def test_a_whole_cluster_drains_with_a_warning(cluster, workers):
    others = [add(cluster) for _ in range(workers)]
    lease = save(cluster)
    assert warnings(cluster) == []
    for node in others:
        assert "warning" not in cluster.cli("node", "drain", node.name).stderr
    last = cluster.cli("node", "drain", "n0")
    assert (last.returncode, f"warning: stored data of {lease}" in last.stderr) == (0, True)


@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs root")
def test_a_replica_goes_to_a_node_with_room_in_its_budget(cluster):
    cluster.ok("tenant", "set", "blue", "--devices", 8, "--trusted")
    small, large = add(cluster), add(cluster)
    # A drained node is tried last.
    cluster.ok("node", "drain", large.name)
    (disk := small.data / "checkpoints/chunks/blue").mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=10m", "tmpfs", disk], check=True)
    try:
        # 8.5 MiB would fit, but leave less than 20 % free.
        lease = save(cluster, "--tenant=blue", "--zone=a", lines=600_000)
        assert (bool(packs(small)), bool(packs(large))) == (False, True)
        drain = cluster.spawn("node", "drain", "n0", "--deadline", "1s")
        drain.expect(f"{lease} is only on draining or drained nodes; waiting")
        with pytest.raises(subprocess.TimeoutExpired):
            drain.process.wait(3)
        cluster.ok("uncordon", large.name)
        drain.expect("is drained")
    finally:
        subprocess.run(["umount", "--lazy", disk], check=False)


def test_an_idle_replica_is_scrubbed_and_repaired(cluster):
    other = add(cluster)
    lease = save(cluster)
    # A start begins a pass.
    cluster.nodes[0].stop()
    (pack,) = packs(cluster.nodes[0])
    pack.write_bytes(pack.read_bytes().replace(WEIGHTS, WEIGHTS.upper()))
    cluster.nodes[0].start()
    wait(lambda: packs(cluster.nodes[0]), "the repair")
    other.power_off()
    assert download(cluster, lease) == WEIGHTS


@pytest.mark.parametrize("damaged", [1, 2])
def test_a_replica_that_a_download_finds_corrupt_stops_counting(cluster, damaged):
    add(cluster)
    lease = save(cluster)
    for node in cluster.nodes[:damaged]:
        (pack,) = packs(node)
        pack.write_bytes(pack.read_bytes().replace(WEIGHTS, WEIGHTS.upper()))
    if damaged == 1:
        assert download(cluster, lease) == WEIGHTS
        wait(lambda: packs(cluster.nodes[0]), "the repair")
    else:
        assert cluster.cli("checkpoint", "download", lease).returncode
        wait(lambda: not cluster.checkpoints(lease), "the loss to be listed")
        assert "every replica of one shard is corrupt" in cluster.ok("why", lease)


def test_migrate_leaves_a_preferred_node(cluster):
    other = add(cluster)
    lease = cluster.lease("echo start $HOLDFAST_EPOCH; sleep 99", "--prefer", "zone:a=1")
    cluster.prints(lease, "start 1")
    cluster.ok("migrate", lease, "--from", "n0")
    cluster.prints(lease, "start 2")
    assert cluster.node_of(lease) is other


def test_older_steps_that_fill_the_replica_are_evicted_for_the_newest():
    script = """cd $HOLDFAST_CHECKPOINT_DIR; for n in $(seq 14); do mkdir step$n; head -c 2M /dev/urandom >step$n/w
    $0 checkpoint commit step$n --timeout 40s || exit; done"""
    with Cluster() as pair:
        pair.add("--simulate", "1xh100")
        (disk := pair.add("--simulate", "1xh100").data / "checkpoints/chunks/full").mkdir(parents=True)
        pair.ok("tenant", "set", "full", "--trusted")
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", disk], check=True)
        try:
            lease = pair.lease(["sh", "-c", script, pair.binary], "--checkpoints", "--zone=a", "--tenant=full")
            ended = pair.reaches(lease, "ended")
            assert (ended["exit_code"], ended["checkpoint_step"]) == (0, 14)
            assert ended["failover"]["warning"].startswith("older steps are not protected")
        finally:
            subprocess.run(["umount", "--lazy", disk], check=False)


def test_deleting_an_older_step_costs_no_transfer_fee():
    script = """cd $HOLDFAST_CHECKPOINT_DIR; for n in 1 2; do mkdir step$n; head -c 999 /dev/urandom >step$n/w
    $0 checkpoint commit step$n; done; rm -r step1"""
    with Cluster() as pair:
        for _ in range(2):
            pair.add("--simulate", "1xh100")
        (tariff := pair.root / "tariff.toml").write_text("fees.transfer_per_gb = 1")
        wait(lambda: pair.cli("tariff", "apply", tariff).returncode == 0, "the tariff")
        pair.reaches(pair.lease(["sh", "-c", script, pair.binary], "--checkpoints"), "ended")
        commits, metered = (
            [json.loads(line)["data"] for line in pair.ok("--json", "events", f"--type={kind}").splitlines()]
            for kind in ("checkpoint-committed", "transfer-metered")
        )
        assert (len(commits), [event["bytes"] for event in metered]) == (3, [1000, 1000])


def test_a_last_save_is_kept_while_the_only_other_node_is_down(cluster):
    add(cluster).power_off()
    wait(lambda: cluster.view()["n1"]["status"] != "ready", "the loss")
    assert download(cluster, save(cluster)) == WEIGHTS
    cluster.nodes[1].start()
    wait(lambda: packs(cluster.nodes[1]), "the second replica")
