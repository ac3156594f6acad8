"""Quick checks that a workspace's layer and its mounts move whole. The workspaces suite has the rest."""

import pytest

from tenancy import run_args
from workspace import Workspace


def test_a_replaced_directory_of_the_image_stays_empty_in_another_zone(tenant, image_archive):
    (dev := Workspace(tenant)).do("create", "1xh100", "--zone=a", "--image", image_archive)
    dev.sh("cp -L /bin/busybox /busybox; rm -r /bin; /busybox mkdir /bin; /busybox ln -s /busybox /bin/sh")
    dev.do("stop")
    dev.do("start", "--zone=c")
    assert dev.sh("echo /bin/*") == "/bin/sh\n"


@pytest.mark.parametrize("below", ["", "sets/"])
def test_cp_sees_a_volume_in_the_working_directory(tenant, below):
    tenant.ok("volume", "create", "data")
    (tenant.project / "note").write_text("sent")
    started = tenant.cli(*run_args("sleep 600", "--detach", f"--volume=data:/workspace/{below}"))
    assert (b"hides the uploaded files" in started.stderr) == (not below)
    tenant.cluster.reaches(lease := started.stdout.decode().strip(), "active")
    tenant.ok("cp", "note", f"{lease}:{below}added")
    tenant.ok("cp", f"{lease}:.", "all")
    tenant.ok("cp", "data:added", ".")
    assert [(tenant.project / path).read_text() for path in (f"all/{below}added", "added")] == ["sent"] * 2
