"""Nodes whose data directory has project quotas, which stop a write that polling would find only afterwards."""

from contextlib import ExitStack

import pytest

from cluster import Cluster, wait
from services import call
from tenancy import SCRATCH_MIB, Tenant, await_sandboxes, configure

FORMATS = {"xfs": ["mkfs.xfs", "-q"], "ext4": ["mkfs.ext4", "-q", "-O", "quota,project"]}


@pytest.fixture(scope="module", params=FORMATS)
def cluster(request):
    with Cluster() as cluster, ExitStack() as mounts:
        (disk := cluster.root / "n0").mkdir()
        call("truncate", "-s", "8G", backing := cluster.root / "disk")
        call(*FORMATS[request.param], backing)
        call("mount", "-o", "loop,prjquota", backing, disk)
        mounts.callback(call, "umount", "--lazy", disk)
        if request.param == "ext4":
            (disk / "lost+found").rmdir()
        mounts.callback(cluster.add(*configure(cluster)).kill_workloads)
        await_sandboxes(cluster)
        yield cluster


def test_the_kernel_rejects_a_write_past_the_limit(cluster, image):
    tenant = Tenant(cluster, "red", "--storage", "50MiB")
    script = f"""
        for place in . /tmp /root $HOLDFAST_CHECKPOINT_DIR $XDG_CACHE_HOME; do
            busybox fallocate -l {2 * SCRATCH_MIB << 20} $place/large 2>/dev/null && echo $place is unlimited
            rm $place/large; busybox fallocate -l {1 << 20} $place/small || exit
        done
    """
    assert tenant.run(script, "--image", image, "--checkpoints") == ""


def test_files_enter_and_leave_a_project(cluster, image):
    tenant = Tenant(cluster, "blue")
    (tenant.project / "given").write_text("upload\n")
    save = "mkdir tmp; cp given tmp/w; mv tmp $HOLDFAST_CHECKPOINT_DIR/step-1; cp given out; exec sleep 3600"
    first = tenant.start(save, "--image", image, "--checkpoints", "--output=out", "--grace=1s")
    wait(lambda: cluster.checkpoints(first), "the checkpoint")
    tenant.ok("release", first)
    cluster.reaches(first, "ended")
    tenant.ok("cp", f"{first}:out", "copy")
    assert (tenant.project / "copy").read_text() == "upload\n"
    assert tenant.run("cat $HOLDFAST_CHECKPOINT_DIR/step-1/w", "--resume-from", first) == "upload\n"
