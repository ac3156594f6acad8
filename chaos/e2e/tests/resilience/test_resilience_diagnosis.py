"""What the daemon's log, `why`, `sla`, `nodes` and `service show` report, in normal operation and during faults."""

import os
import re
import shutil
import signal
import ssl
import subprocess
import time
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from urllib.parse import urlsplit

import pytest

from cluster import TIMEOUT, Cluster, Node, wait

SERVER = ["--yes", "--", "sh", "-c", "exec python3 -m http.server --bind 127.0.0.1 $PORT"]
GPUS = ["--simulate", "2xh100"]


def logged_warnings(cluster):
    """Returns the WARN and ERROR lines of all logs, except one warning that depends on the test's host."""
    lines = (f"{child.path.name}: {line}" for child in cluster.children for line in child.output().splitlines())
    return [line for line in lines if re.search("Z +(WARN|ERROR) ", line) and "limits are not enforced" not in line]


def start_lease(cluster, *flags, gpus="1xh100"):
    lease = cluster.lease("exec sleep 600", *flags, gpus=gpus)
    cluster.reaches(lease, "active")
    return lease


def assert_logged_once(node, *texts):
    for text in texts:
        node.daemon.expect(text)
        assert node.daemon.output().count(text) == 1, node.daemon.output()


def outage_causes(cluster, lease):
    """Checks that `why` and `sla` agree, and returns the causes."""
    listed, [month] = cluster.json("why", lease)["outages"], cluster.json("sla", lease)["leases"]
    assert (len(listed), sum(outage["down_ms"] for outage in listed)) == (month["outages"], month["down_ms"])
    text = cluster.ok("why", lease)
    assert text.count("outage at ") == len(listed)
    assert (f" in {len(listed)} outage" in text) == bool(listed)
    return [outage["cause"] for outage in listed]


@contextmanager
def paused(node):
    node.daemon.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.daemon.process.send_signal(signal.SIGCONT)


def restart(cluster, node):
    node.stop()
    # Longer than a node lease and the failover delay after it.
    time.sleep(7)
    node.start()
    node.daemon.expect("leader found")
    wait(lambda: all(one["status"] == "ready" for one in cluster.view().values()), "all nodes")


@pytest.mark.parametrize("size", [2, 3])
def test_normal_operation_logs_no_warning(size):
    with Cluster() as cluster:
        for _ in range(size):
            cluster.add(*GPUS)
        wait(lambda: size < 3 or all(node["voter"] for node in cluster.view().values()), "three voters")
        for gpus in ["1xh100"] * 10 + ["4xh100"]:
            assert cluster.run("true", gpus=gpus).returncode == 0
        for node in cluster.nodes[:2]:
            restart(cluster, node)
        gang = start_lease(cluster, "--nodes=2", gpus="2xh100")
        cluster.ok("service", "create", "web", "1xh100", "--no-upload", "--wait", *SERVER)
        for node in cluster.nodes:
            restart(cluster, node)
        assert outage_causes(cluster, gang) == []
        assert "daemon" not in cluster.ok("why", gang)
        cluster.ok("release", gang)
        node = cluster.node_of(start_lease(cluster))
        cluster.ok("node", "drain", node.name, "--deadline=1s")
        assert_logged_once(node, f"node {node.name} is draining", f"incident: node {node.name} is drained")
        restart(cluster, node)
        assert any(f"node {node.name} has announced a stop" in child.output() for child in cluster.children)
        assert not logged_warnings(cluster), "\n".join(logged_warnings(cluster))


def test_an_election_a_failover_and_a_quarantine_are_logged_once():
    with Cluster() as cluster:
        cluster.add_voters(*GPUS)
        old = next(node for node in cluster.nodes if cluster.view()[node.name]["leader"])
        others = [node for node in cluster.nodes if node is not old]
        for node in others:
            cluster.ok("cordon", node.name)
        lease = start_lease(cluster)
        cluster.ok("uncordon", others[0].name)
        old.power_off()
        for node in others:
            node.daemon.expect("was elected leader")
            assert_logged_once(
                node, f"node {old.name} is unreachable", f"node {old.name} is lost: ", f"{lease} is frozen: "
            )
            assert_logged_once(
                node, f"{lease} is waiting for failover", f"{lease} is running again on {others[0].name}"
            )
        assert outage_causes(cluster, lease) == [f"{old.name} was unreachable"]
        old.start()
        assert_logged_once(others[0], f"node {old.name} has returned")
        [gpu] = cluster.json("show", lease)["members"][0]["devices"]
        cluster.ok("node", "quarantine-gpu", gpu)
        assert_logged_once(old, f"has a quarantined GPU, {gpu}", f"{lease} is running again")
        assert len(outage_causes(cluster, lease)) == 2
        cluster.ok("node", "clear-gpu", gpu)
        assert_logged_once(old, f"has a healthy GPU, {gpu}")
        assert not [line for line in logged_warnings(cluster) if "ERROR" in line]
        restart(cluster, others[1])
        assert not re.search(f"{lease}|is lost|quarantined", others[1].daemon.output())


def test_quorum_loss_and_an_unresponsive_node_freeze_and_thaw_a_lease():
    with Cluster() as cluster:
        voter, worker = cluster.add(*GPUS), cluster.add(*GPUS, role="worker")
        lease, kept = start_lease(cluster, "--zone=b"), start_lease(cluster, "--zone=b", "--isolation=keep")
        with paused(voter):
            assert_logged_once(worker, "quorum lost", f"lease expired: {lease} is frozen, {kept} keeps running")
            time.sleep(3)
        assert_logged_once(worker, "quorum lost", "lease was renewed after")
        assert worker.daemon.output().count("leader found") == 2
        voter.daemon.expect("the quorum is back")
        # Without renewals in between, the two outages would be one.
        time.sleep(2)
        with paused(worker):
            assert_logged_once(voter, f"{lease} is frozen", f"{kept} is unreachable")
        assert_logged_once(voter, f"{lease} is thawed")
        assert [cause.split(";")[0] for cause in outage_causes(cluster, lease)] == ["no quorum", "n1 was unreachable"]
        assert "frozen" not in cluster.ok("why", kept)

        command = cluster.spawn("exec", lease, "--", "sh", "-c", "echo entered; sleep 600")
        command.expect("entered")
        worker.stop()
        wait(lambda: not command.alive(), "exec to end")
        assert worker.name in command.output() or worker.address in command.output()
        assert voter.address not in command.output()


@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs root")
def test_a_full_disk_is_shown_and_avoided():
    with Cluster() as cluster:
        (config := cluster.root / "small.toml").write_text("storage = { segment_mib = 8, reserve_mib = 0 }")
        (disk := cluster.root / "n1").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m,mode=700", "tmpfs", disk], check=True)
        try:
            # Best fit prefers the smaller node.
            other, full = cluster.add(*GPUS), cluster.add("--simulate", "1xh100", "--config", config, role="worker")
            (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - (7 << 20)))
            wait(lambda: "ready,disk-full" in cluster.ok("nodes"), "the status")
            assert "too full to start workloads on n1" in cluster.ok("cluster", "status")
            lease = start_lease(cluster)
            assert cluster.node_of(lease) is other
            assert "on n1" not in cluster.ok("why", lease)
            (disk / "filler").unlink()
            wait(lambda: "disk-full" not in cluster.ok("nodes"), "the recovery")
            assert_logged_once(full, "too full to start workloads", "has room for workloads again")
        finally:
            subprocess.run(["umount", "--lazy", disk], check=False)


def test_a_restored_service_names_the_gpus_volume_or_upload_that_it_lacks(tmp_path):
    (tmp_path / "index.html").write_text("hello")
    with Cluster() as cluster, Cluster() as restored:
        cluster.add("--simulate", "2xh100,1xa100")
        cluster.ok("volume", "create", "weights")
        assert cluster.run("echo 1 >/weights/file", "--volume=weights:/weights").returncode == 0
        cluster.ok("service", "create", "gpu", "1xa100", "--no-upload", "--wait", *SERVER)
        cluster.ok("service", "create", "files", "1xh100", "--no-upload", "--wait", "--volume=weights:/w:ro", *SERVER)
        cluster.ok("service", "create", "code", "1xh100", "--wait", *SERVER, cwd=tmp_path)
        key = cluster.ok("service", "key", "create", "code").strip()
        files_key = cluster.ok("service", "key", "create", "files").strip()
        cluster.ok("cluster", "backup", "backup")
        restored.nodes.append(Node(restored, "restored", {}))
        restored.nodes[0].start("cluster", "restore", cluster.root / "backup", *GPUS)
        wait(lambda: "a100" in str(restored.json("service", "show", "gpu")["problem"]), "the GPU model")
        wait(lambda: "weights" in str(restored.json("service", "show", "files")["problem"]), "the volume")
        assert "default/gpu: no node has model a100" in restored.ok("service", "list")
        url = urlsplit(wait(lambda: restored.json("service", "show", "code")["url"], "the gateway"))
        trust = ssl.create_default_context(cafile=restored.nodes[0].data / "identity" / "ca.crt")
        with closing(HTTPSConnection(url.netloc, context=trust, timeout=TIMEOUT)) as connection:
            connection.request("GET", f"{url.path}/", headers={"authorization": f"Bearer {key}"})
            response = connection.getresponse()
            assert response.status == 503
            assert b"upload is lost" in response.read()
            connection.request("GET", "/services/default/files/", headers={"authorization": f"Bearer {files_key}"})
            response = connection.getresponse()
            assert response.status == 503
            assert b"weights are missing" in response.read()
