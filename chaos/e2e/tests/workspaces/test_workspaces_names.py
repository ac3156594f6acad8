"""A workspace and a job that share a name."""

import json

from cluster import wait
from tenancy import Tenant, rental_cluster
from workspace import Workspace


def test_a_workspace_does_not_hide_a_job_with_its_name():
    with rental_cluster() as cluster:
        pod = Workspace(tenant := Tenant(cluster, "stranger"), "pod")
        pod.do("create", "1xh100")
        pod.sh("echo workspace >/tmp/owner")
        job = tenant.start("sleep 600", "--name=pod")

        def show(which):
            return json.loads(tenant.ok("show", which, "--json"))

        assert "several active leases are named pod" in tenant.fails("release", "pod")[1]
        assert tenant.ok("ssh", "pod", "cat /tmp/owner") == "workspace\n"

        pod.do("stop")
        pod.reaches("stopped")
        wait(lambda: show(job)["status"] == "active", "the job to start")
        moved = tenant.cli("lease", "migrate", "pod")
        assert moved.returncode == 0
        assert f"{job} has no checkpoint" in moved.stderr.decode()
        assert tenant.ok("release", "pod").startswith(f"{job} released")
        wait(lambda: show(job)["status"] == "ended", "the job to end")
        assert show("pod")["id"] == job
