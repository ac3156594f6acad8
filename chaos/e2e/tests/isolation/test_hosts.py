"""Sandboxes on hosts with a small disk, a closed directory above the data, or no nftables."""

import json
import os
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster import Cluster, wait
from lab import lab
from services import call
from tenancy import Tenant, await_sandboxes, configure, run_args

MIB = 1 << 20


@pytest.fixture
def small():
    with Cluster() as cluster, ExitStack() as mounts:
        (disk := cluster.root / "n0").mkdir()
        call("mount", "-t", "tmpfs", "-o", "size=800m,mode=700", "tmpfs", disk)
        mounts.callback(call, "umount", "--lazy", disk)
        mounts.callback(cluster.add(*configure(cluster, settings="storage.segment_mib = 8")).kill_workloads)
        await_sandboxes(cluster)
        yield cluster


def test_an_upload_that_is_only_announced_evicts_nothing(small):
    blue, red = Tenant(small, "blue"), Tenant(small, "red")
    blue.run("echo cached >$XDG_CACHE_HOME/model; echo kept >result; echo logged", "--name=first")
    blue.run("true")
    chunks = [{"digest": os.urandom(32).hex(), "bytes": MIB} for _ in range(1000)]
    listed = {"entries": [{"path": "large", "mode": 0o644, "chunks": chunks}]}
    assert small.http("POST", "/v1/uploads", listed, token=red.token)[0] == 503
    blue.ok("cp", "first:result", ".")
    assert blue.ok("logs", "first") + blue.run("cat result $XDG_CACHE_HOME/model") == "logged\nkept\ncached\n"


def test_one_tenants_uploads_leave_room_for_the_others(small):
    blue, red = Tenant(small, "blue"), Tenant(small, "red")
    lease = blue.start(
        "head -c 60M /dev/zero >a; echo up; until [ -e finish ]; do sleep 1; done; head -c 30M /dev/zero >b"
    )
    small.prints(lease, "up")
    for _ in range(20):
        (red.project / "large").write_bytes(os.urandom(40 * MIB))
        if (uploaded := red.cli(*run_args("true"))).returncode:
            break
    assert b"disk is nearly full" in uploaded.stderr
    (blue.project / "small").write_text("uploaded")
    assert blue.run("cat small") == "uploaded"
    blue.finish(lease)
    assert small.reaches(lease, "ended")["exit_code"] == 0


def test_the_data_directory_may_be_below_a_closed_one():
    with tempfile.TemporaryDirectory(dir="/var/lib") as closed, Cluster() as cluster:
        (data := Path(closed) / "data").mkdir()
        (cluster.root / "n0").symlink_to(data)
        cluster.add(*configure(cluster))
        await_sandboxes(cluster)
        assert Tenant(cluster, "stranger").run(f"test -e {data} || echo hidden") == "hidden\n"


def test_without_nftables_a_lease_stays_on_one_node():
    broken = (shutil.which("false"), shutil.which("nft"))
    with lab() as network, network.cluster(network.machine(broken), network.machine(broken)) as cluster:
        wait(lambda: json.dumps(cluster.view()).count("network_problem") == 2, "both nodes to report the problem")
        report = cluster.cli("--json", "doctor", "--python=false", "--data", cluster.root / "n0")
        (check,) = (check for check in json.loads(report.stdout)["checks"] if check["name"] == "network")
        assert check["status"] == "warning" and "nftables cannot load" in check["detail"]
        tenant = Tenant(cluster, "stranger")
        others = [cluster.lease("exec sleep 3600", f"--zone={zone}", gpus="7xh100") for zone in "ab"]
        for other in others:
            cluster.reaches(other, "active")
        lease = tenant.start("true", gpus="2xh100")
        wait(lambda: "requested on one node" in tenant.ok("why", lease), "the reason")
        cluster.ok("release", others[0])
        ended = cluster.reaches(lease, "ended")
        assert (ended["exit_code"], len(ended["members"])) == (0, 1)
