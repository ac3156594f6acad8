"""A cluster's only node loses its log. Its disk is attached to the cluster that a backup restores."""

import signal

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
