"""Holdfast behind Slurm's commands. Needs root."""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from cluster import Cluster, Env, Result, wait
from moosefs import shared_cluster
from slurm_site import Site
from tenancy import Tenant, member

# The last node is the login node, which runs only the workspace.
GPUS = (0, 4, 4, 0)


class HoldfastSite(Site):
    python = sys.executable

    def __init__(self, cluster: Cluster, enter: Sequence[str], env: Env) -> None:
        """`enter` is the command prefix that runs a program on the login node, in the shared directory."""
        self.cluster, self.enter, self.env = cluster, enter, env

    def login(self, script: str, timeout: float) -> Result:
        return subprocess.run(
            [*self.enter, "bash", "-c", script],
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    def preempt(self, job_id: str) -> None:
        self.cluster.ok("cluster", "preemption", "30s")
        self.cluster.run("true", "--priority", "200", gpus=f"{sum(GPUS)}xh100").check_returncode()
        if "outranked" not in (events := self.cluster.ok("--json", "events", "--lease", job_id)):
            raise RuntimeError(f"job {job_id} was not preempted:\n{events}")

    def lose_node(self, name: str) -> None:
        node = next(node for node in self.cluster.nodes if node.name == name)
        node.power_off()
        wait(lambda: self.cluster.view()[name]["status"] == "lost", f"the loss of {name}")
        node.start()


@contextmanager
def member_site() -> Iterator[HoldfastSite]:
    """A sandboxed member in a workspace, whose home directory is on a real MooseFS."""
    packages = sorted({sys.prefix, sys.base_prefix} - {"/usr"})
    with shared_cluster(GPUS, packages) as (cluster, _):
        ann = member(Tenant(cluster, "lab"), "ann")
        ann.ok("volume", "create", "ann", "--home")
        flags = [f"--volume={path}:ro" for path in packages] + ["--zone=d", "--cpu=4", "--allow-submit", "--yes"]
        ann.ok("workspace", "create", "login", "--no-gpu", *flags)
        cluster.ok("cordon", "n3")
        yield HoldfastSite(cluster, ann.argv("exec", "login", "env", "--chdir=/home/ann"), ann.env)


@contextmanager
def trusted_site() -> Iterator[HoldfastSite]:
    """The operator's own tenant, on the machine of its two nodes, with links under Slurm's names."""
    with Cluster() as cluster:
        for _ in range(2):
            cluster.add("--simulate", "4xh100")
        cluster.ok("slurm", "install", links := cluster.root / "bin")
        (shared := cluster.root / "shared").mkdir()
        env = {**cluster.env, "PATH": f"{links}:{os.environ['PATH']}", "LANG": "C.UTF-8"}
        yield HoldfastSite(cluster, ["env", f"--chdir={shared}"], env)
