"""A cluster loses its log. Its disks are attached to the cluster that a backup restores."""

import signal
import time

from cluster import Cluster, Node, wait
from tenancy import Tenant, await_sandboxes, configure
from workspace import FREQUENT_SNAPSHOTS, Workspace

COUNTER = """
cd $HOLDFAST_CHECKPOINT_DIR; echo found $(cat note)
while :; do cmp -s {source} note || cp {source} note; sleep 0.2; done
"""


def test_a_surviving_disk_brings_back_files_that_are_newer_than_the_backup():
    with Cluster() as cluster:
        flags = configure(cluster, workloads=FREQUENT_SNAPSHOTS)
        old = cluster.add(*flags)
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "lab")
        dev, data = Workspace(tenant), Workspace(tenant, "data", "volume")
        dev.do("create", "1xh100")
        tenant.ok("volume", "create", "data")
        dev.sh("echo before >note")
        dev.saved()
        (source := cluster.root / "source").write_text("before")
        lease = cluster.lease(COUNTER.format(source=source), "--checkpoints")
        (first,) = wait(lambda: cluster.checkpoints(lease), "a checkpoint")
        cluster.ok("cluster", "backup", backup := cluster.root / "backup")

        # The restored cluster rejects this one's data.
        tenant.ok("volume", "create", "unknown")
        tenant.run("echo after >/data/note", "-v", "unknown:/data")
        source.write_text("after")
        dev.sh("echo after >note")
        dev.do("stop")
        tenant.run("echo after >/data/note", "-v", "data:/data")
        current = [one.reaches(state)["snapshot"]["id"] for one, state in ((dev, "stopped"), (data, "available"))]
        current.append(wait(lambda: {one["id"] for one in cluster.checkpoints(lease)} - {first["id"]}, "another").pop())

        def holdings():
            return "".join(path.read_text() for path in old.data.glob("checkpoints/chunks/*/holdings.json"))

        wait(lambda: all(f'"id":{one},' in holdings() for one in current), "the disk to list them")
        old.stop(signal.SIGTERM)
        old.kill_workloads()
        with min(old.data.glob("raft/*.seg")).open("r+b") as segment:
            segment.seek(3000)
            segment.write(b"\x55" * 64)
        refusal = cluster.cli("serve", "--data", old.data).stderr
        assert "keep the data directory" in refusal and "attach this disk" in refusal

        new = Node(cluster, "restored", {})
        new.data.mkdir()
        (old.data / "checkpoints").rename(new.data / "checkpoints")
        cluster.nodes[:] = [new]
        new.start("cluster", "restore", backup, *flags)
        await_sandboxes(cluster)
        cluster.prints(lease, "found after")
        wait(lambda: tenant.cli("exec", "dev", "--", "cat", "note").stdout == b"after\n", "the workspace")
        assert tenant.run("cat /data/note", "-v", "data:/data:ro") == "after\n"


def test_leases_wait_for_the_disks_that_join_later_and_no_checkpoint_is_lost():
    with Cluster() as cluster:
        flags = ["--simulate", "8xh100"]
        cluster.add_voters(*flags)
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        (source := cluster.root / "source").write_text("first")
        lease = cluster.lease(COUNTER.format(source=source), "--checkpoints")
        cluster.ok("cluster", "backup", backup := cluster.root / "backup")

        def holders(checkpoint):
            def lists(node):
                files = node.data.glob("checkpoints/chunks/*/holdings.json")
                return any(f'"id":{checkpoint},' in path.read_text() for path in files)

            return list(filter(lists, cluster.nodes))

        def ids():
            return {one["id"] for one in cluster.checkpoints(lease)}

        (first,) = wait(ids, "a checkpoint")
        wait(lambda: len(holders(first)) == 2, "the disks to list it")
        # This disk is attached first, with the second checkpoint alone.
        (other,) = set(cluster.nodes) - set(late := holders(first))
        for node in late:
            cluster.ok("node", "cordon", node.name)
        cluster.ok("lease", "migrate", lease)
        cluster.prints(lease, "found first")
        for node in late:
            cluster.ok("node", "uncordon", node.name)
        source.write_text("kept")
        (second,) = wait(lambda: ids() - {first}, "another checkpoint")
        wait(lambda: other in holders(second), "its disk to list it")
        for node in cluster.nodes:
            node.stop(signal.SIGKILL)
            node.kill_workloads()
        source.write_text("overwritten")
        cluster.nodes.clear()
        for old in (other, *late):
            new = Node(cluster, f"new-{old.name}", {})
            (new.data / "checkpoints").mkdir(parents=True)
            (old.data / "checkpoints/chunks").rename(new.data / "checkpoints/chunks")
            command = ["cluster", "restore", backup]
            if cluster.nodes:
                command = ["join", cluster.nodes[0].address, "--token", cluster.token("replica")]
            cluster.nodes.append(new)
            new.start(*command, "--name", new.name, *flags)
            if old == other:
                new.stop()
                new.start()
                # Long enough to start the lease, and for that to commit.
                time.sleep(10)
                assert "2 more of the backup's nodes" in cluster.ok("cluster", "status")
                assert "surviving disks" in cluster.ok("show", lease)
        cluster.prints(lease, "found kept")
        assert {first, second} <= ids()
