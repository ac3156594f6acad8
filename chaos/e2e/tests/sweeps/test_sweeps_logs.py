"""Logs are kept after their leases leave the cluster state, until they expire or disk space is low. Needs root."""

import os
import shutil
import subprocess

import pytest

from cluster import Cluster, wait
from test_sweeps_api import evict_ended_leases, new_client


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        disk = cluster.root / "n0"
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8g,mode=700", "tmpfs", disk], check=True)
        try:
            cluster.add("--simulate", "2xh100")
            cluster.add(gpus=False)
            yield cluster
        finally:
            subprocess.run(["umount", "--lazy", disk], check=True)


def test_logs_of_archived_leases(cluster):
    api, stranger, node = new_client(cluster), new_client(cluster), cluster.nodes[0]
    tenant, executor = api.tenant, node.data / "executor"

    def stored(lease):
        return list(executor.glob(f"logs/*/lease-0-{lease.removeprefix('lease-')}-*"))

    plain = api.submit("echo plain")
    api.reaches(plain)
    single = tenant.start("echo one; echo two; echo oops >&2; touch other", "--name", "single")
    api.reaches(single)
    script = "echo task $HOLDFAST_ARRAY_INDEX | tee out other"
    array = tenant.start(script, "--name", "lr", "--array", "0-1", "--output", "out")
    api.reaches(array)
    task = api.tasks(array)[1]["lease"]
    evict_ended_leases(cluster)
    assert not api("state")["leases"]
    assert tenant.ok("logs", plain) == "plain\n"
    wait(lambda: all(map(stored, (plain, single, task))), "the logs to be stored")
    node.stop()
    node.start()
    assert not list(executor.glob("logs/**/other"))

    assert tenant.ok("logs", "lr") == "[0] task 0\n[1] task 1\n"
    assert tenant.ok("logs", "single", "--stream", "stderr") == "oops\n"
    for via in cluster.nodes:
        for lease, last in ((single, "two\n"), (task, "task 1\n")):
            assert api.text(f"leases/{lease}/logs?stream=stdout&tail=1&since=1h&follow=true", node=via) == last
            stranger.error(404, f"leases/{lease}/logs", node=via)
    for lease in (task, array):
        assert "other is not among the outputs" in tenant.fails("cp", f"{lease}:other", "copy")[1]

    # A directory's modification time is the end of its lease.
    for lease in (task, plain):
        os.utime(*stored(lease), (1, 1))
    wait(lambda: not stored(plain), "the log to expire")
    assert tenant.ok("logs", "lr_1") == "task 1\n"
    tenant.ok("storage", "delete", "lr")
    wait(lambda: not stored(task), "the task's log to be deleted")

    assert stored(single)
    (node.data / "ballast").write_bytes(bytes(200 << 20))
    size = int(shutil.disk_usage(node.data).used / 0.83)
    subprocess.run(["mount", "-o", f"remount,size={size}", node.data], check=True)
    wait(lambda: not stored(single), "the log to be evicted")
