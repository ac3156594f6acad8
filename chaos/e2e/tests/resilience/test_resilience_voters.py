"""Voters that are removed, drained or stopped."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, Node, new_request_id, wait

COUNTER = """cd $HOLDFAST_CHECKPOINT_DIR; n=$(cat n || echo 0); echo "epoch $HOLDFAST_EPOCH from $n with $WORD."
    while sleep 1; do n=$((n + 1)); echo $n >n.tmp; mv n.tmp n; sleep 3; done"""


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        (cluster.root / "small.toml").write_text("storage = { segment_mib = 8, reserve_mib = 0 }")
        yield cluster


def grow(cluster, size):
    """Joins nodes through one that is running, which need not be the first node."""
    flags = ["--config", cluster.root / "small.toml", "--simulate", "2xh100"]
    if not cluster.nodes:
        cluster.add(*flags).serve_flags = flags
    while len(running := [node for node in cluster.nodes if node.daemon.alive()]) < size:
        cluster.nodes.append(node := Node(cluster, f"n{len(cluster.nodes)}", {}))
        node.serve_flags = flags
        token = cluster.token("replica")
        node.start("join", running[0].address, "--token", token, "--name", node.name, "--zone", node.name, *flags)
    # The largest odd number up to `size`.
    wait(lambda: len(voters(cluster)) == (size - 1) | 1, "the voters")


def voters(cluster):
    return {name for name, node in cluster.view().items() if node["voter"]}


def leader(cluster):
    name = wait(lambda: next((name for name, node in cluster.view().items() if node["leader"]), None), "a leader")
    return next(node for node in cluster.nodes if node.name == name)


def drain(cluster, node):
    result = cluster.cli("node", "drain", node.name)
    assert result.returncode == 0, result.stderr
    return result.stderr


def assert_stops_as_removed(node):
    node.daemon.expect("this node was removed from the cluster")
    assert node.daemon.process.wait(60) == 70


def test_five_nodes_shrink_to_one_and_grow_back_under_jobs(cluster):
    grow(cluster, 5)
    cluster.ok("secret", "set", "WORD=kept")
    (project := cluster.root / "project").mkdir()
    run = ["run", "1xh100", "--for=1h", "--yes", "--detach", "--checkpoints", "--secret=WORD"]
    jobs = [cluster.ok(*run, "--", "sh", "-c", COUNTER, cwd=project).strip() for _ in range(2)]
    wait(lambda: all(cluster.checkpoints(job) for job in jobs), "checkpoints")
    hosts = [cluster.node_of(job) for job in jobs]
    assert "still runs" in cluster.cli("node", "remove", hosts[0].name).stderr
    last = next(node for node in cluster.nodes[1:] if node not in hosts)

    for node, left in zip([node for node in cluster.nodes if node is not last], (3, 3, 1, 1), strict=True):
        if node in map(cluster.node_of, jobs):
            drain(cluster, node)
        cluster.ok("node", "remove", node.name)
        assert len(voters(cluster)) == left
        assert_stops_as_removed(node)
        epochs = [cluster.reaches(job, "active")["epoch"] for job in jobs]
    assert voters(cluster) == {last.name}
    assert "no other node can replace it" in cluster.cli("node", "remove", last.name).stderr

    grow(cluster, 5)
    for job, epoch in zip(jobs, epochs, strict=True):
        assert cluster.reaches(job, "active")["epoch"] == epoch
        cluster.prints(job, f"epoch {epoch} from", "with kept.")
        assert f"epoch {epoch} from 0 " not in cluster.ok("logs", job)


def test_removing_two_dead_voters_of_five_restores_fault_tolerance(cluster):
    grow(cluster, 5)
    for node in cluster.nodes[:2]:
        node.power_off()
    for node in cluster.nodes[:2]:
        cluster.ok("node", "remove", node.name)
    assert voters(cluster) == {"n2", "n3", "n4"}
    leader(cluster).power_off()
    cluster.ok("secret", "set", "WORD=written")
    cluster.nodes[0].start()
    assert_stops_as_removed(cluster.nodes[0])


def test_one_request_to_the_only_voter_removes_it_and_can_be_repeated(cluster):
    grow(cluster, 2)
    token, request = cluster.token("operator"), new_request_id()
    first, again = (
        cluster.http("DELETE", "/v1/nodes/n0", token=token, node=node, request_id=request) for node in cluster.nodes
    )
    assert first[0] == 200 and again == first
    assert_stops_as_removed(cluster.nodes[0])
    cluster.ok("secret", "set", "WORD=written", env={"HOLDFAST_ADDRESS": cluster.nodes[1].address})


def test_concurrent_removals_leave_one_voter(cluster):
    grow(cluster, 3)
    token = cluster.token("operator")

    def remove(node):
        wait(lambda: cluster.http("GET", "/v1/nodes", token=token, node=node)[0] == 200, "the token")
        return json.loads(cluster.http("DELETE", f"/v1/nodes/{node.name}", token=token, node=node)[1]).get("code", "")

    with ThreadPoolExecutor() as pool:
        assert sorted(pool.map(remove, cluster.nodes)) == ["", "", "node-in-use"]
    cluster.ok("secret", "set", "WORD=written")


def test_drained_nodes_can_be_powered_off(cluster):
    grow(cluster, 5)
    for left, keeps_vote in ((3, False), (3, False), (3, True), (1, False)):
        node = leader(cluster)
        assert ("keeps its vote" in drain(cluster, node)) == keeps_vote
        assert leader(cluster) is not node
        node.power_off()
        assert (len(now := voters(cluster)), node.name in now) == (left, keeps_vote)
        cluster.ok("secret", "set", "WORD=written")
    assert "the cluster stops without them" in drain(cluster, leader(cluster))
    cluster.reset()
    wait(lambda: len(voters(cluster)) == 5, "five voters")


def test_a_pair_passes_its_vote_back_and_forth(cluster):
    grow(cluster, 2)
    for node in cluster.nodes:
        drain(cluster, node)
        node.power_off()
        cluster.ok("secret", "set", "WORD=written")
        cluster.reset()
        assert node.name not in voters(cluster)


def test_a_stopping_leader_hands_over_first(cluster):
    grow(cluster, 3)
    (node := leader(cluster)).stop()
    assert "handing over leadership" in node.daemon.output()
    assert leader(cluster) is not node
    assert len(voters(cluster)) == 3


def test_a_drained_node_votes_again_when_a_lost_one_returns(cluster):
    grow(cluster, 3)
    drain(cluster, cluster.nodes[2])
    cluster.nodes[1].power_off()
    wait(lambda: voters(cluster) == {"n0"}, "one voter")
    cluster.nodes[1].start()
    wait(lambda: len(voters(cluster)) == 3, "three voters")


def test_removing_a_restored_node_keeps_its_secrets_and_warns_of_its_backups(cluster):
    with Cluster() as old:
        key = (old.add("--simulate", "1xh100").data / "identity/ca.key").read_text()
        old.ok("secret", "set", "WORD=kept")
        old.ok("cluster", "backup", cluster.root / "backup")
    (config := cluster.root / "backup.toml").write_text(f'backup.destination = "{cluster.root}/backups"')
    cluster.nodes.append(first := Node(cluster, "restored", {}))
    first.start("cluster", "restore", "backup", "--name", first.name, "--config", config)
    grow(cluster, 2)
    assert "backups-stopping" not in cluster.ok("--json", "cluster", "status")
    (first.data / "identity/previous-ca.key").write_text(key)
    cluster.ok("node", "remove", first.name)
    assert_stops_as_removed(first)
    run = ["run", "1xh100", "--for=1m", "--yes", "--no-upload", "--secret=WORD"]
    assert "kept" in cluster.ok(*run, "--", "printenv", "WORD")
    assert "backups-stopping" in cluster.ok("--json", "cluster", "status")


def test_a_follower_of_a_leader_without_a_quorum_reports_it(cluster):
    grow(cluster, 5)
    token, current_leader = cluster.token("operator"), leader(cluster)
    follower, *others = (node for node in cluster.nodes if node is not current_leader)
    for node in others:
        node.power_off()
    follower.daemon.expect("quorum lost")
    _, body = cluster.http("GET", "/v1/cluster?consistency=stale", token=token, node=follower)
    assert json.loads(body)["leader_heard_ms_ago"] > 2000
    assert cluster.http("GET", "/readyz", token=token, node=follower)[0] == 503


def test_a_node_removed_while_stopped_kills_its_workloads(cluster):
    grow(cluster, 2)
    node = cluster.nodes[1]
    cluster.reaches(cluster.lease("exec sleep 600", "--zone=n1"), "active")
    node.stop(signal.SIGKILL)
    wait(lambda: cluster.view()["n1"]["status"] == "lost", "the loss")
    cluster.ok("node", "remove", "n1")
    assert node.workload_pids()
    node.start()
    assert_stops_as_removed(node)
    assert not node.workload_pids()


def test_restart_drain_and_removal_explain_their_effects(cluster):
    grow(cluster, 3)
    lease = cluster.lease("exec sleep 600")
    cluster.reaches(lease, "active")
    node = cluster.node_of(lease)
    node.stop()
    assert "received a stop signal" in node.daemon.output()
    wait(lambda: f"restarting on {node.name}" in cluster.cli("nodes").stderr, "the note")
    node.start()
    assert f"`holdfast node drain {node.name}`" in cluster.cli("node", "remove", node.name).stderr
    logs = f"only {node.name} has logs of {lease};"
    assert logs not in cluster.cli("node", "drain", node.name, "--deadline=1s").stderr
    cluster.reaches(lease, "active")
    removal = cluster.cli("node", "remove", node.name).stderr
    assert logs not in removal
    assert "no voter may fail" in removal
