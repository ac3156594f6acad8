"""Races, partitions, full disks and failed saves each give a clear result, and lose no file."""

import json
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, wait
from lab import lab
from services import call
from tenancy import Tenant, await_sandboxes, configure, run_args
from workspace import FREQUENT_SNAPSHOTS, Workspace

FILL = "for n in $(seq 200); do head -c 5M /dev/urandom >$n && sha1sum $n; sleep 0.1; done"


@pytest.fixture
def dev(tenant):
    (dev := Workspace(tenant)).do("create", "1xh100", "--zone=b")
    dev.sh("echo first >note")
    return dev


@pytest.fixture
def single_node_tenant():
    """A tenant of one node, whose disk has 1,000 MiB."""
    with Cluster() as cluster:
        flags = configure(
            cluster, settings="storage = { segment_mib = 8, reserve_mib = 0 }", workloads=FREQUENT_SNAPSHOTS
        )
        (disk := cluster.root / "n0").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1000m,mode=700", "tmpfs", disk], check=True)
        try:
            cluster.add(*flags).serve_flags = flags
            await_sandboxes(cluster)
            yield Tenant(cluster, "stranger")
        finally:
            cluster.nodes[0].power_off()
            subprocess.run(["umount", "--lazy", disk], check=False)


def test_of_simultaneous_starts_one_wins(dev):
    dev.do("stop")
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda zone: dev.tenant.cli("workspace", "start", "dev", "-y", "--zone", zone), "abc"))
    assert [b"already started" in result.stderr for result in results if result.returncode] == [True, True]
    assert len(dev.tenant.cluster.json("leases")["leases"]) == 1
    assert dev.sh("cat note") == "first\n"


def test_a_start_during_a_stop_gets_what_was_written_last(tenant):
    script = "[ -e note ] || trap 'sleep 3; echo last >note; exit' TERM; touch ready; sleep 1h & wait"
    (dev := Workspace(tenant)).do("create", "1xh100", "--zone=a", "--", "sh", "-c", script)
    wait(lambda: "ready" in dev.sh("ls"), "the trap")
    tenant.ok("release", "dev")
    dev.do("start", "--zone=c")
    assert dev.sh("cat note") == "last\n"


def test_a_drained_node_can_be_powered_off(tenant):
    (dev := Workspace(tenant)).do("create", "1xh100")
    node = dev.node()
    node.stop(signal.SIGKILL)
    node.start()
    wait(lambda: tenant.cli("exec", "dev", "--", "sh", "-c", "echo last >note").returncode == 0, "the daemon")
    tenant.cluster.ok("node", "drain", (node := dev.node()).name, "--deadline=1s")
    node.power_off()
    dev.leaves(node)
    assert dev.sh("cat note") == "last\n"


def test_a_stale_writer_cannot_replace_newer_files():
    with lab() as network, network.cluster(*(network.machine() for _ in range(3))) as cluster:
        wait(lambda: all(node["voter"] for node in cluster.view().values()), "three voters")
        (dev := Workspace(Tenant(cluster, "stranger"))).do(
            "create", "1xh100", "--prefer=zone:c=1000", "--failover-after=0"
        )
        dev.sh("echo first >note")
        dev.saved()
        dev.sh("echo stale >note")
        network.connect((old := dev.node()).machine, False)
        assert dev.leaves(old)["rollback"]["node"] == old.name
        assert "files were rolled back to" in dev.do("show")
        lost = [row.split() for row in dev.tenant.ok("gpu", "list").splitlines() if f" {old.name} " in row]
        assert lost and all("unknown" in row and "free" not in row for row in lost)
        assert dev.sh("cat note; echo newer >note") == "first\n"
        dev.do("stop")
        network.connect(old.machine, True)
        [recovered] = wait(lambda: dev.view()["recovered"], "the stale files")
        warned = dev.tenant.cli("workspace", "start", "dev", "--yes", "--zone=c").stderr.decode()
        assert warned.count(f"holdfast workspace delete-snapshot dev {recovered}") == 1
        assert (dev.sh("cat note"), dev.view()["warnings"]) == ("newer\n", [])
        dev.do("stop")
        dev.do("restore", recovered)
        dev.do("start")
        assert dev.sh("cat note; touch more") == "stale\n"
        assert "recovered from a lost node" not in str(dev.saved()["warnings"])


def test_a_stop_is_finished_when_its_node_returns(dev):
    (node := dev.node()).power_off()
    assert node.name in dev.tenant.fails("workspace", "stop", "dev")[1]
    node.start()
    dev.reaches("stopped")
    dev.do("start", "--zone=a")
    assert dev.sh("cat note") == "first\n"


def test_files_that_cannot_be_saved_stay_on_their_node(dev):
    dev.sh(f"mkdir -p {'d/' * 300}")
    assert "levels deep" in dev.tenant.fails("workspace", "stop", "dev")[1]
    assert "levels deep" in dev.tenant.fails("workspace", "fork", "dev", "copy")[1]
    assert "dev cannot be saved" in dev.tenant.fails("workspace", "create", "other", "1xh100", "--yes")[1]
    dev.do("start", "--prefer=zone:a=1000")
    assert (dev.node().name, dev.sh("cat note; rm -r d")) == ("n1", "first\n")
    dev.do("stop")


def test_a_start_that_fails_does_not_bring_older_files_back(tenant):
    (data := Workspace(tenant, "data", "volume")).tenant.ok("volume", "create", "data")
    (tenant.project / "note").write_text("newer")
    call("tar", "-C", tenant.project, "-cf", tenant.project / "broken.tar", "note")
    tenant.run("echo older >/data/note", "--volume=data:/data", "--zone=a")
    tenant.ok("cp", "note", "data:")
    assert tenant.fails(*run_args("true", "--volume=data:/data", "--zone=a", "--image=./broken.tar"))[0] == 126
    assert not data.reaches("available").get("rollback")
    assert tenant.run("cat /data/note", "--volume=data:/data:ro") == "newer"


def test_a_crash_just_after_a_restore_does_not_save_torn_files(dev):
    dev.do("stop")
    dev.do("start", "--zone=c")
    (node := dev.node()).power_off()
    directory = max((node.data / "executor/volumes").glob("*/work/note"), key=lambda path: path.stat().st_ctime)
    directory.write_text("")
    (directory.parents[1] / "volatile").write_text("an earlier boot")
    node.start()
    wait(lambda: dev.view()["rollback"], "the rollback")
    dev.reaches("running")
    assert dev.sh("cat note") == "first\n"
    assert "were kept" not in dev.do("show")


def test_a_full_quota_stops_growth_and_leaves_a_way_out(single_node_tenant):
    single_node_tenant.cluster.ok("tenant", "set", single_node_tenant.name, "--storage=10MiB")
    (dev := Workspace(single_node_tenant)).do("create", "1xh100")
    dev.sh("echo first >note; head -c 12M /dev/urandom >a")
    assert dev.saved()["over_quota"]
    assert "storage quota" in single_node_tenant.fails("workspace", "fork", "dev", "copy")[1]
    single_node_tenant.cli("exec", "dev", "--", "sh", "-c", "head -c 70M /dev/urandom >b")
    assert "quota" in dev.reaches("stopped")["stopped_because"]
    assert "--no-gpu" in single_node_tenant.fails("workspace", "start", "dev", "--yes")[1]
    dev.do("start", "--no-gpu")
    assert int(dev.sh("cat a b | wc -c; rm a b")) >= 76 << 20
    dev.do("stop")
    dev.do("delete-snapshot", "--all", "--yes")
    dev.do("start")
    assert dev.sh("cat note") == "first\n"


def test_a_workspace_that_fills_the_disk_is_stopped_with_its_files(single_node_tenant):
    neighbour = Tenant(single_node_tenant.cluster, "neighbour").start("while date >now; do sleep 0.1; done")
    (dev := Workspace(single_node_tenant)).do("create", "1xh100")
    sums = single_node_tenant.cli("exec", "dev", "--", "sh", "-c", FILL).stdout
    assert 250 << 20 < dev.reaches("stopped")["bytes"] < 500 << 20
    assert "no room to save" in single_node_tenant.ok("logs", "dev")
    dev.do("start")
    single_node_tenant.ok("exec", "dev", "--", "sha1sum", "--check", stdin=sums)
    assert single_node_tenant.cluster.json("show", neighbour)["status"] == "active"
    dev.sh("touch last")
    dev.do("stop")
    dev.do("delete")
    data = single_node_tenant.cluster.nodes[0].data
    wait(lambda: not [*data.glob("executor/volumes/*"), *data.glob("checkpoints/*/stranger/*.pack")], "free space")


def test_a_full_disk_costs_only_unsaved_changes_beyond_the_quota(single_node_tenant):
    cluster = single_node_tenant.cluster
    cluster.ok("tenant", "set", single_node_tenant.name, "--storage=500MiB")
    (dev := Workspace(single_node_tenant)).do("create", "1xh100")
    dev.sh("echo first >note")
    dev.saved()
    dev.sh(f"mkdir -p {'d/' * 300}; head -c 300M /dev/urandom >big")
    assert "levels deep" in single_node_tenant.fails("workspace", "stop", "dev")[1]
    data = cluster.nodes[0].data
    call("fallocate", "-l", str(shutil.disk_usage(data).free - (30 << 20)), data / "foreign")
    wait(lambda: "unsaved in" in cluster.cli("cluster", "status").stdout, "the filler's name")
    # Longer than a node lets its disk stay full.
    time.sleep(25)
    assert any(data.glob("executor/volumes/*/work/big"))
    cluster.ok("tenant", "set", single_node_tenant.name, "--storage=100MiB")
    wait(lambda: not any(data.glob("executor/volumes/*/work/big")), "the copy to be discarded")
    (data / "foreign").unlink()
    wait(lambda: dev.view()["rollback"], "the rollback to be shown")
    dev.do("start")
    assert dev.sh("cat note; ls") == "first\nnote\n"


def test_a_workspace_that_outgrows_its_node_moves(single_node_tenant):
    (dev := Workspace(single_node_tenant)).do("create", "1xh100")
    single_node_tenant.cluster.add(*(small := dev.node()).serve_flags)
    await_sandboxes(single_node_tenant.cluster)
    sums = single_node_tenant.cli("exec", "dev", "--", "sh", "-c", FILL).stdout
    assert not dev.leaves(small).get("rollback")
    single_node_tenant.ok("exec", "dev", "--", "sha1sum", "--check", stdin=sums)


def test_the_first_command_after_a_reboot_works(dev):
    (node := dev.node()).power_off()
    node.start()
    wait(lambda: len([*node.data.glob(f"executor/*-{dev.view()['last_lease'][6:]}-*/pause.sock")]) > 1, "the restart")
    dev.reaches("running")
    assert dev.sh("echo ran") == "ran\n"


def test_idleness_stops_it_with_its_files():
    with Cluster() as cluster:
        (script := cluster.root / "faults").write_text("0s gpu0 idle")
        cluster.add("--simulate=1xh100", "--simulate-script", script)
        cluster.ok("workspace", "create", "dev", "1xh100", "--yes")
        cluster.ok("exec", "dev", "--", "sh", "-c", "echo first >note")
        cluster.ok("health", "policy", "--idle-warn=1s", "--idle-release=1s")
        view = wait(lambda: (view := cluster.json("workspace", "show", "dev"))["state"] == "stopped" and view, "a stop")
        assert "idle" in view["stopped_because"]
        cluster.ok("cp", "dev:note", cluster.root)
        assert (cluster.root / "note").read_text() == "first\n"


def test_a_driver_leaves_no_empty_files_behind(image_archive):
    with Cluster() as cluster:
        flags, spec, library = configure(cluster), cluster.root / "cdi/gpus.json", cluster.root / "libcuda.so.550"
        library.write_text("driver")
        edited = json.loads(spec.read_text())
        mount = {"hostPath": str(library), "containerPath": f"/driver/{library.name}", "options": ["ro", "bind"]}
        edited["containerEdits"]["mounts"] = [mount]
        spec.write_text(json.dumps(edited))
        cluster.add(*flags)
        await_sandboxes(cluster)
        (dev := Workspace(Tenant(cluster, "stranger"))).do("create", "1xh100", "--image", image_archive)
        assert dev.sh("cat /driver/*; touch /driver/mine") == "driver"
        dev.do("stop")
        dev.do("start", "--no-gpu")
        assert dev.sh("ls /driver") == "mine\n"


def test_a_plain_process_has_one_path_in_every_fork_and_zone(tenant):
    tenant.cluster.ok("tenant", "set", tenant.name, "--trusted")
    (dev := Workspace(tenant)).do("create", "1xh100", "--zone=a")
    dev.sh("echo first >~/note; ln -s $(pwd -P)/note link")
    dev.do("fork", "copy")
    (copy := Workspace(tenant, "copy")).do("start", "--zone=b")
    assert copy.sh("echo second >>link; cat ~/note") == "first\nsecond\n"
    dev.do("stop")
    tenant.cluster.ok("tenant", "set", tenant.name, "--trusted=false")
    dev.do("start", "--zone=a")
    assert dev.sh("echo third >>note; cat note") == "first\nthird\n"
