"""A cluster with sandboxed (untrusted) tenants, for the containers suite."""

import copy
import json
import os
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import HOST, TIMEOUT, Arg, Cluster, wait

# Reserved for local use, so no driver answers: an allowed node gives ENXIO, and a filtered one EPERM.
DEVICE_MAJOR = 120
GPUS = 8
SCRATCH_MIB = 200


class Tenant:
    """A new tenant, working in a project directory of its own."""

    def __init__(self, cluster: Cluster, name: str, *flags: Arg) -> None:
        cluster.ok("tenant", "set", name, *flags)
        self.cluster = cluster
        self.name = name
        self.token = cluster.token("tenant", "--tenant", name)
        self.env = {**cluster.env, "HOLDFAST_TOKEN": self.token}
        self.project = Path(tempfile.mkdtemp(dir=cluster.root))

    def argv(self, *args: Arg) -> list[str]:
        return [str(self.cluster.binary), *map(str, args)]

    def cli(self, *args: Arg, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        argv = self.argv(*args)
        return subprocess.run(
            argv, env=self.env, cwd=self.project, input=stdin, capture_output=True, timeout=TIMEOUT, check=False
        )

    def ok(self, *args: Arg, stdin: bytes = b"") -> str:
        result = self.cli(*args, stdin=stdin)
        if result.returncode:
            raise RuntimeError(f"{args} exited with {result.returncode}: {result.stdout + result.stderr!r}")
        return result.stdout.decode()

    def fails(self, *args: Arg) -> tuple[int, str]:
        result = self.cli(*args)
        if not result.returncode:
            raise RuntimeError(f"{args} succeeded: {result.stdout!r}")
        return result.returncode, result.stderr.decode()

    def balance(self) -> int:
        """Its balance, in millionths."""
        _, text = self.cluster.http("GET", f"/v1/tenants/{self.name}/account", token=self.token)
        return int(json.loads(text)["balance_micros"])

    def run(self, script: str, *flags: Arg, gpus: str = "1xh100") -> str:
        """Runs a shell command that must succeed, and returns its stdout."""
        return self.ok(*run_args(script, *flags, gpus=gpus))

    def start(self, script: str, *flags: Arg, gpus: str = "1xh100") -> str:
        """Starts a shell command and returns its lease."""
        return self.ok(*run_args(script, "--detach", *flags, gpus=gpus)).strip()

    def finish(self, lease: str) -> None:
        """Creates the file `finish`, which the job waits for. The end of the job may kill the command that does so."""
        self.cluster.reaches(lease, "active")
        result = self.cli("exec", lease, "touch", "finish")
        if result.returncode not in (0, 137):
            raise RuntimeError(f"exec exited with {result.returncode}: {result.stderr!r}")


def member(admin: Tenant, name: str) -> Tenant:
    """Adds a member to a tenant, and returns it as a client."""
    user = copy.copy(admin)
    admin.cluster.http("PUT", f"/v1/members/{name}", {}, token=admin.token)
    user.token = json.loads(admin.cluster.http("POST", f"/v1/members/{name}/tokens", {}, token=admin.token)[1])["token"]
    user.env = admin.env | {"HOLDFAST_TOKEN": user.token}
    user.project = Path(tempfile.mkdtemp(dir=admin.cluster.root))
    return user


def run_args(script: str, *flags: Arg, gpus: str = "1xh100") -> list[Arg]:
    return ["run", gpus, "--for", "1h", "--yes", *flags, "--", "sh", "-c", script]


def configure(cluster: Cluster, egress: bool = True, settings: str = "", workloads: str = "") -> list[Arg]:
    """Creates dummy GPUs with a CDI spec and three volumes, and returns the flags of a node that has them.

    `settings` is added to its configuration, and `workloads` to that table of it.
    """
    root = cluster.root
    for name in ("cdi", "nodes", "shared", "reference"):
        (root / name).mkdir()
        (root / name).chmod(0o777)
    devices = []
    for index in range(GPUS):
        node = root / "nodes" / f"gpu{index}"
        os.mknod(node, stat.S_IFCHR, os.makedev(DEVICE_MAJOR, index))
        node.chmod(0o666)
        edits = {"deviceNodes": [{"path": f"/dev/gpu{index}", "hostPath": str(node)}]}
        devices.append({"name": str(index), "containerEdits": edits})
    spec = {"cdiVersion": "0.5.0", "kind": "holdfast.local/simulated", "devices": devices}
    # As NVIDIA's hooks do, it finds the container's root through the bundle.
    script = """cd $(sed 's/.*"bundle":"\\([^"]*\\)".*/\\1/') && test -r config.json && env >rootfs/hook.env"""
    hook = {"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", script]}
    shared = {"env": ["FROM_CDI=yes"], "hooks": [hook]}
    (root / "cdi" / "gpus.json").write_text(json.dumps({**spec, "containerEdits": shared}))
    (root / "holdfast.toml").write_text(f"""
        webhooks.networks = {[f"{HOST}/32"] if egress else []}
        devices = {{ cpu_milli = 64000, memory_mib = 512000 }}
        {settings}
        [workloads]
        scratch_mib = {SCRATCH_MIB}
        {workloads}
        cdi_directories = ["{root}/cdi"]
        volumes = [
            {{ path = "{root}/nodes" }},
            {{ path = "{root}/shared", writable = true }},
            {{ path = "{root}/reference", tenants = ["insider"] }},
        ]
    """)
    return ["--config", root / "holdfast.toml", "--simulate", f"{GPUS}xh100"]


def await_sandboxes(cluster: Cluster) -> None:
    for name in cluster.view():

        def report(name: str = name) -> object:
            return (cluster.view()[name].get("host") or {}).get("containers")

        if "problem" in json.dumps(found := wait(report, f"{name} to try a sandbox")):
            raise RuntimeError(f"{name} cannot run containers: {found}")


@contextmanager
def rental_cluster() -> Iterator[Cluster]:
    """Three voters in three zones."""
    with Cluster() as cluster:
        cluster.add_voters(*(flags := configure(cluster)))
        for node in cluster.nodes:
            node.serve_flags = flags
        await_sandboxes(cluster)
        yield cluster
