"""A renter of a cluster with two nodes, of which only the first votes."""

import subprocess

from cluster import TIMEOUT, Cluster
from tenancy import Tenant


def test_an_invitation_works_after_the_voter_is_drained_and_switched_off(tmp_path):
    with Cluster() as cluster:
        first, second = [cluster.add("--simulate", "1xh100") for _ in range(2)]
        cluster.add("--simulate", "1xh100", role="worker")
        tenant = Tenant(cluster, "lin", "--trusted")
        invitation = cluster.json("token", "create", "--role=tenant", "--tenant=lin")["invitation"]
        assert invitation.split("@")[1] == f"{first.address},{second.address}"

        def cli(*args):
            env = {"HOLDFAST_CONFIG": str(tmp_path)}
            return subprocess.run(tenant.argv(*args), env=env, timeout=TIMEOUT, check=False).returncode

        assert cli("login", invitation) == 0
        cluster.ok("node", "drain", first.name)
        first.power_off()
        assert cli("workspace", "list") == 0
