"""A workspace through interruptions of its node, and through changes of its name and image."""

import json
import signal
import time

import pytest

from cluster import wait
from services import build_image
from workspace import Workspace

# `exec` ends what it leaves in the background, so the main process is the one to watch.
COUNTER = ["--", "sh", "-c", "echo start >>starts; exec sleep 1h"]


def stderr(dev, verb, *flags):
    done = dev.tenant.cli("workspace", verb, dev.name, "--yes", *flags)
    assert done.returncode == 0, done.stderr
    return done.stderr.decode()


def test_a_stalled_node_costs_neither_processes_nor_money(tenant):
    (dev := Workspace(tenant)).do("create", "1xh100", *COUNTER)
    node, began = dev.node(), time.monotonic()
    other = next(other for other in tenant.cluster.nodes if other is not node)
    tenant.env = {**tenant.env, "HOLDFAST_ADDRESS": other.address}
    node.daemon.process.send_signal(signal.SIGSTOP)
    try:
        wait(lambda: dev.view().get("node_lost"), "the loss of the node")
        time.sleep(15)
        assert dev.view()["state"] == "frozen"
    finally:
        node.daemon.process.send_signal(signal.SIGCONT)
    view = dev.reaches("running")
    assert (dev.node(), dev.sh("cat starts"), view["rollback"], view.get("restart")) == (node, "start\n", None, None)
    dev.do("stop")
    lease = dev.view()["lease"]
    assert lease["charged_micros"] / view["lease"]["micros_per_hour"] * 3600 < time.monotonic() - began - 10


def test_a_reboot_and_a_failover_are_reported(tenant):
    (dev := Workspace(tenant)).do("create", "1xh100", *COUNTER)
    dev.do("stop")
    dev.do("start")
    tenant.ok("cp", "@dev:starts", ".")
    (node := dev.node()).power_off()
    node.start()
    restart = wait(lambda: dev.view().get("restart"), "the restart")
    assert (restart["cause"], restart["files_from_ms"]) == (f"node {node.name} rebooted or ended its processes", None)
    assert "rebooted or ended its processes; its files were kept" in dev.do("show")

    dev.reaches("running")
    dev.do("stop")
    dev.do("start", "--failover-after=0")
    assert "restart" not in dev.view()
    (node := dev.node()).power_off()
    view = dev.leaves(node)
    assert view["restart"]["cause"] == f"node {node.name} was lost"
    assert view["restart"]["files_from_ms"] == view["rollback"]["files_from_ms"]


def test_its_owner_can_have_it_stop_with_its_node(tenant):
    (dev := Workspace(tenant)).do("create", "1xh100", "--on-node-loss=stop", "--failover-after=8s", "--for=2h")
    dev.sh("echo first >note")
    (node := dev.node()).power_off()
    view = dev.reaches("unsaved")
    assert (view["stopped_because"], view["lease"]["status"]) == (f"node {node.name} was lost", "ended")
    node.start()
    dev.reaches("stopped")

    assert "The last start was for 2h" in stderr(dev, "start", "--failover-after=1m")
    assert dev.sh("cat note; echo second >note") == "first\n"
    (node := dev.node()).power_off()
    node.start()
    assert "rebooted" in dev.reaches("stopped")["stopped_because"]

    dev.do("start", "--reset=on-node-loss,failover-after")
    view = dev.view()
    assert (dev.sh("cat note"), view["lease"]["failover_after_ms"]) == ("second\n", 120_000)
    assert not view["request"].keys() & {"on_node_loss", "failover_after_ms"}
    dev.do("stop")
    assert "0s to 5m" in tenant.fails("workspace", "start", "dev", "--yes", "--failover-after=6m")[1]


def test_a_start_says_when_the_funds_end_it(tenant):
    tenant.cluster.ok("credit", "add", tenant.name, 5, "--reference", f"{tenant.name}-first")
    tenant.cluster.ok("credit", "limit", tenant.name, "prepaid")
    dev = Workspace(tenant)
    assert "when the funds or the budget run out" in dev.do("create", "1xh100")
    tenant.cluster.ok("credit", "charge", tenant.name, 5, "--reference", f"{tenant.name}-charge")
    dev.reaches("stopped")
    tenant.cluster.ok("credit", "add", tenant.name, 50, "--reference", f"{tenant.name}-second")
    assert dev.view()["stopped_because"] == "the tenant's funds ran out"


def test_a_rename_keeps_everything_but_the_name(tenant):
    (dev := Workspace(tenant)).do("create", "1xh100", "--env=A=b")
    dev.sh("echo first >note")
    dev.do("fork", "copy")
    assert "stop it first" in tenant.fails("workspace", "rename", "dev", "lab")[1]
    dev.do("stop")
    assert "already exists" in tenant.fails("workspace", "rename", "dev", "copy")[1]
    snapshots = [snapshot["id"] for snapshot in json.loads(dev.do("snapshots", "--json"))["snapshots"]]
    assert dev.do("rename", "实验") == "workspace dev renamed to 实验\n"
    lab = Workspace(tenant, "实验")
    assert [snapshot["id"] for snapshot in json.loads(lab.do("snapshots", "--json"))["snapshots"]] == snapshots
    dev.do("create", "1xh100")
    lab.do("start")
    assert (lab.sh("cat note; echo $A"), dev.sh("ls")) == ("first\nb\n", "")
    job = tenant.cli("run", "1xh100", "--for=1h", "--yes", "--from=实验", "--", "cat", "note")
    assert job.stdout == b"first\n" and b"current directory is not uploaded" in job.stderr


@pytest.fixture(scope="module")
def newer(public, tmp_path_factory):
    return public.push(build_image(tmp_path_factory.mktemp("newer"), "newer"), "team/newer:1")


def test_a_change_of_image_keeps_the_home_and_leaves_the_layer_in_a_snapshot(tenant, image_archive, newer):
    probe = "cat /marker note; cat /installed 2>/dev/null || echo absent"
    old, new = "basefirst\npackage\n", "newerfirst\nabsent\n"
    (dev := Workspace(tenant)).do("create", "1xh100", "--image", image_archive, "--failover-after=0")
    dev.sh("echo first >note; echo package >/installed; rm /bin/tac")
    tenant.ok("image", "create", "dev", "saved")
    assert "stop it first" in tenant.fails("workspace", "start", "dev", "--yes", "--image", newer)[1]
    dev.do("stop")
    kept = dev.view()["snapshot"]["id"]
    # A start that is rejected changes nothing.
    tenant.fails("workspace", "start", "dev", "9xh100", "--yes", "--image", newer)
    tenant.fails("workspace", "start", "dev", "--yes", "--image", f"{newer}-missing")
    assert "has a /workspace of its own" in tenant.fails("workspace", "start", "dev", "--yes", "--image=saved")[1]
    assert (dev.view()["image"], dev.view()["snapshot"]["id"]) == ("image.tar", kept)

    assert f"stay in snapshot {kept}" in stderr(dev, "start", "--image", newer)
    assert dev.sh(f"tac /dev/null; {probe}") == new
    (node := dev.node()).power_off()
    dev.leaves(node)
    node.start()
    assert (dev.sh(probe), tenant.run(probe, "--from=dev")) == (new, new)
    assert tenant.run(probe, "--image=saved") == old
    dev.do("fork", "before", f"--snapshot={kept}")
    (before := Workspace(tenant, "before")).do("start")
    assert before.sh(probe) == old

    dev.sh("echo later >/installed")
    dev.do("stop")
    dev.do("start", "--image", newer)
    assert dev.sh("cat /installed") == "later\n"
    assert "with its image, image.tar" in dev.do("restore", kept)
    dev.do("start")
    assert dev.sh(probe) == old


def test_cp_reads_a_snapshot_with_the_image_that_it_had(tenant, image_archive, tmp_path):
    (dev := Workspace(tenant)).do("create", "1xh100")
    dev.sh("echo first >note")
    dev.do("stop")
    bare = dev.view()["snapshot"]["id"]
    dev.do("start", "--image", image_archive)
    dev.sh("echo package >/installed")
    dev.do("stop")
    layered = dev.view()["snapshot"]["id"]
    assert "without an image" in tenant.fails("cp", f"--snapshot={bare}", "dev:/installed", tmp_path / "copy")[1]
    dev.do("restore", bare)
    tenant.ok("cp", f"--snapshot={layered}", "dev:/installed", tmp_path / "copy")
    assert (tmp_path / "copy").read_text() == "package\n"
