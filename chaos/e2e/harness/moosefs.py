"""A real MooseFS on a lab's switch, with a client on each machine. Needs root."""

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from cluster import Arg, Cluster, Machine, wait
from lab import SWITCH, Lab, lab
from tenancy import GPUS, await_sandboxes, configure

# Sandboxes without an image see this path, as they would on a real node.
MOUNT = "/mnt/lab"
HOST_PATH = f"{MOUNT}/datasets"
# Without one, any program that reaches the master could mount the file system.
PASSWORD = "only-for-nodes"
VOTERS = 3
QUOTA_COMMAND = """#!/bin/sh
set -e
if [ "$2" = 0 ]; then mfsdelquota -L "$1"; else mfssetquota -L "$2" "$1"; fi >/dev/null
mfsdirinfo -n -l "$1" | cut -f 1
"""


class MooseFS:
    def __init__(self, network: Lab) -> None:
        self.lab = network
        self.directory = Path(network.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mfs-")))
        self.clients: dict[Machine, subprocess.Popen[bytes]] = {}
        self.beneath: dict[Machine, Path] = {}
        self.quota_command = self.directory / "quota"
        self.quota_command.write_text(QUOTA_COMMAND)
        self.quota_command.chmod(0o755)
        for name in ("mfsmaster", "mfschunkserver", "chunks"):
            (self.directory / name).mkdir()
        (self.directory / "mfsmaster/metadata.mfs").write_text("MFSM NEW")
        (exports := self.directory / "exports").write_text(f"* / rw,alldirs,admin,maproot=0:0,password={PASSWORD}\n")
        (disks := self.directory / "disks").write_text(f"{self.directory}/chunks\n")
        self.master = self.serve("mfsmaster", f"EXPORTS_FILENAME = {exports}")
        self.chunkserver = self.serve(
            "mfschunkserver", f"HDD_CONF_FILENAME = {disks}\nMASTER_HOST = {SWITCH}\nMASTER_RECONNECTION_DELAY = 1"
        )

    def start(self, *argv: Arg) -> subprocess.Popen[bytes]:
        with (self.directory / "log").open("a") as log:
            process = subprocess.Popen(list(map(str, argv)), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.lab.cleanup.callback(process.wait)
        self.lab.cleanup.callback(process.kill)
        return process

    def serve(self, program: str, settings: str) -> subprocess.Popen[bytes]:
        common = f"WORKING_USER = root\nWORKING_GROUP = root\nNICE_LEVEL = 0\nDATA_PATH = {self.directory / program}"
        (config := self.directory / f"{program}.cfg").write_text(f"{common}\n{settings}\n")
        return self.start(program, "-f", "-c", config)

    def sh(self, machine: Machine, script: str) -> subprocess.CompletedProcess[str]:
        argv = [*machine.enter, "sh", "-ec", script]
        return subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)

    def machine(self) -> Machine:
        """Adds a machine that has the mount point, and nothing mounted on it."""
        own = Path(tempfile.mkdtemp(dir=self.directory))
        own.chmod(0o755)
        # As if an earlier job had written there, so that only the mount tells the two apart.
        (own / "lab/datasets").mkdir(parents=True)
        (own / "lab/datasets").chmod(0o777)
        machine = self.lab.machine((own, "/mnt"))
        self.beneath[machine] = own / "lab"
        return machine

    def mount(self, machine: Machine) -> None:
        options = f"mfspassword={PASSWORD},mfsdelayedinit,mfsnice=0,allow_other,nonempty"
        self.clients[machine] = self.start(*machine.enter, "mfsmount", "-f", MOUNT, "-H", SWITCH, "-o", options)
        ready = f"test -e {MOUNT}/.masterinfo; test $(stat -f -c %b {MOUNT}) -gt 0"
        wait(lambda: self.sh(machine, ready).returncode == 0, "the mount and its chunkserver")

    def unmount(self, machine: Machine) -> None:
        """Running containers keep the file system."""
        if (done := self.sh(machine, f"umount --lazy {MOUNT}")).returncode:
            raise RuntimeError(done.stderr)

    def kill_client(self, machine: Machine) -> None:
        """Every call then fails, also in running containers."""
        self.clients[machine].kill()
        self.clients[machine].wait()

    @contextmanager
    def paused(self, process: subprocess.Popen[bytes]) -> Iterator[None]:
        os.kill(process.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(process.pid, signal.SIGCONT)

    def written_beneath(self) -> list[Path]:
        """Returns whatever was created beneath a mount point."""
        return [path for own in self.beneath.values() for path in own.rglob("*") if path != own / "datasets"]


@contextmanager
def shared_cluster(gpus: Sequence[int] = (GPUS,) * 3, paths: Sequence[str] = ()) -> Iterator[tuple[Cluster, MooseFS]]:
    """A cluster whose nodes have the shared root `lab` and a writable host path, both on one MooseFS.

    `gpus` is the number on each node. Those after the voters are workers. `paths` are further host paths.
    """
    nodes = len(gpus)
    with lab() as network, Cluster() as cluster:
        files = MooseFS(network)
        machines = [files.machine() for _ in range(nodes)]
        for machine in machines:
            files.mount(machine)
        files.sh(machines[0], f"mkdir -m 777 {HOST_PATH}")
        flags = configure(cluster, workloads="snapshot_interval_ms = 1000")
        config = cluster.root / "holdfast.toml"
        entry = f'volumes = [{{ path = "{HOST_PATH}", writable = true }},'
        entry += "".join(f'{{ path = "{path}" }},' for path in paths)
        config.write_text(config.read_text().replace("volumes = [", entry))
        for index, (machine, count) in enumerate(zip(machines, gpus, strict=True)):
            own = [*flags[:2], *(["--simulate", f"{count}xh100"] if count else [])]
            role = "replica" if index < VOTERS else "worker"
            cluster.add(*own, machine=machine, role=role, gpus=count > 0).serve_flags = own
        await_sandboxes(cluster)
        wait(lambda: sum(node["voter"] for node in cluster.view().values()) == VOTERS, "the voters")
        wait(lambda: cluster.cli("shared-root", "create", "lab", MOUNT).returncode == 0, "the shared root")
        await_offers(cluster, nodes)
        try:
            yield cluster, files
        finally:
            # A workload that waits for a dead server could not be killed.
            for client in files.clients.values():
                client.kill()


def await_offers(cluster: Cluster, count: int) -> None:
    wait(lambda: len(cluster.json("shared-root", "show", "lab")["nodes"]) == count, f"{count} nodes to offer the root")
