"""A temporary Holdfast cluster on loopback, for the end-to-end suites.

with Cluster() as cluster:
    cluster.add("--simulate", "2xh100")
    cluster.add(env={"LD_LIBRARY_PATH": driver})
    print(cluster.run("echo hello").stdout)
"""

import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, Self, TypeVar

from disk import Disk

T = TypeVar("T")
Arg = str | int | Path
Env = Mapping[str, str]
Result = subprocess.CompletedProcess[str]

HOST = "127.0.0.1"
# Seconds. Only a failing test waits this long.
TIMEOUT = 120.0
# A disk with room to spare. Its image is sparse.
LARGE_DISK_MIB = 64 << 10


def wait(condition: Callable[[], T | None], what: str, timeout: float = TIMEOUT) -> T:
    """Polls `condition` and returns its first true value."""
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.2)
    return value


def free_ports() -> Iterator[int]:
    """Yields ports below the ephemeral range, so that no client takes one while its node restarts."""
    candidates = range(10000, 20000)
    with ExitStack() as claims:
        for port in random.sample(candidates, len(candidates)):
            with suppress(OSError):
                # An abstract socket keeps other clusters off the port for as long as this iterator lives.
                claims.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0holdfast-e2e-port-{port}")
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(type=kind) as probe:
                        probe.bind((HOST, port))
                yield port


def read(path: Path) -> bytes:
    """Returns a file's content, or nothing if it does not exist yet or was just deleted."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def processes() -> dict[int, tuple[int, list[str]]]:
    """Maps each live process to its parent and its arguments."""
    found = {}
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            state, parent, *_ = (entry / "stat").read_text().rsplit(")", 1)[1].split()
            if state != "Z":
                found[int(entry.name)] = (int(parent), os.fsdecode((entry / "cmdline").read_bytes()).split("\0"))
    return found


def with_descendants(pids: list[int], live: Mapping[int, tuple[int, list[str]]]) -> list[int]:
    for pid in (pids := list(pids)):
        pids += [child for child, (parent, _) in live.items() if parent == pid and child not in pids]
    return pids


def kill(pids: list[int], cgroups: set[Path]) -> None:
    """Kills processes, and removes their cgroups."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for cgroup in cgroups:
        # A v1 freezer holds SIGKILL back.
        with suppress(OSError):
            (cgroup / "freezer.state").write_text("THAWED")
    wait(lambda: processes().keys().isdisjoint(pids), "workloads to exit")
    for cgroup in [*cgroups, *{cgroup.parent for cgroup in cgroups}]:
        with suppress(OSError):
            cgroup.rmdir()


@dataclass
class Background:
    """A background command whose stdout and stderr go to one file."""

    process: subprocess.Popen[bytes]
    path: Path

    def output(self) -> str:
        return self.path.read_text(errors="replace")

    def alive(self) -> bool:
        return self.process.poll() is None

    def expect(self, text: str, timeout: float = TIMEOUT) -> None:
        """Waits until the command has printed `text`."""
        wait(lambda: text in self.output() or not self.alive(), repr(text), timeout)
        if text not in self.output():
            raise RuntimeError(f"exited without printing {text!r}:\n{self.output()}")


@dataclass(frozen=True)
class Machine:
    """Where a node runs: its address, and the command prefix (such as `nsenter ...`) that runs a program there."""

    host: str = HOST
    enter: tuple[str, ...] = ()


LOCAL = Machine()


class Node:
    """One daemon. Changes to `binary`, `env` and `serve_flags` apply at its next start."""

    daemon: Background
    disk: Disk | None = None

    def __init__(self, cluster: "Cluster", name: str, env: Env, machine: Machine = LOCAL) -> None:
        self.cluster = cluster
        self.machine = machine
        self.name = name
        self.env = dict(env)
        self.binary = cluster.binary
        self.serve_flags: list[Arg] = []
        self.data = cluster.root / name
        self.ports = {flag: next(cluster.ports) for flag in ("--port", "--lease-port", "--bulk-port")}
        self.address = f"{machine.host}:{self.ports['--port']}"

    def start(self, *command: Arg) -> None:
        """Runs `command` (`serve` by default) and waits until the node is serving."""
        host = self.machine.host
        args = [*(command or ["serve", *self.serve_flags]), "--data", self.data, "--bind", host, "--host", host]
        args += [f"{flag}={port}" for flag, port in self.ports.items()]
        machine = Machine(host, self.disk.enter) if self.disk else self.machine
        self.daemon = self.cluster.spawn(*args, env=self.env, binary=self.binary, machine=machine)
        self.daemon.expect("serves at")

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Stops the daemon and leaves its workloads alone."""
        self.daemon.process.send_signal(number)
        self.daemon.process.wait(TIMEOUT)

    def power_off(self, flush: bool = False) -> None:
        """Kills the daemon and its workloads.

        A node with its own disk also gets a new boot ID and, without `flush`, loses the writes that were not synced.
        """
        if not self.disk:
            self.stop(signal.SIGKILL)
            self.kill_workloads()
            return
        # Stop everything first: on a real machine, no process lives to see its disk fail.
        pids, cgroups = self.halt(self.disk), self.workload_cgroups()
        if not flush:
            self.disk.cut()
        kill(pids, cgroups)
        self.daemon.process.wait(TIMEOUT)
        self.disk.reboot()

    def halt(self, disk: Disk) -> list[int]:
        """Sends SIGSTOP to every process of this node, and returns them."""
        halted: list[int] = []
        while True:
            live = processes()
            pids = with_descendants([*filter(disk.has_process, live), *self.workload_pids(trials=True)], live)
            if not (running := [pid for pid in dict.fromkeys(pids) if pid not in halted]):
                return halted
            for pid in running:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
            halted += running

    def await_launch(self, lease: str) -> None:
        """Returns within milliseconds of this node's first launch of a lease."""
        deadline = time.monotonic() + TIMEOUT
        while not any(self.data.glob(f"executor/lease-*-{lease.removeprefix('lease-')}-*")):
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting for {self.name} to launch {lease}")
            time.sleep(0.005)

    def workload_pids(self, trials: bool = False) -> list[int]:
        """Returns this node's supervisors and their descendants, parents first.

        The trial containers with which a daemon tests its runtime belong to no lease, and count only with `trials`.
        """
        live = processes()
        pids = [pid for pid, (_, args) in live.items() if " ".join(args[1:3]).startswith(f"supervise {self.data}/")]
        pids = [pid for pid in pids if trials or not live[pid][1][2].startswith(f"{self.data}/executor/trials/")]
        return with_descendants(pids, live)

    def workload_cgroups(self) -> set[Path]:
        cgroups: set[Path] = set()
        for record in self.data.glob("executor/lease-*/supervisor.json"):
            with suppress(OSError, ValueError):
                # `seats` maps each cgroup controller to the workload's cgroup.
                cgroups |= {
                    Path(controller["dir"]) for controller in json.loads(record.read_text())["group"]["seats"].values()
                }
        for pid in self.workload_pids(trials=True):
            # The records are gone if the node's disk has been unmounted.
            with suppress(OSError):
                names = re.findall(r":freezer:/(.*holdfast-.*-e\d+-a\d+)\n", Path(f"/proc/{pid}/cgroup").read_text())
                cgroups |= {Path("/sys/fs/cgroup/freezer", name) for name in names}
        return cgroups

    def kill_workloads(self) -> None:
        """Kills this node's supervisors and workloads, and removes their cgroups."""
        cgroups = self.workload_cgroups()
        kill(self.workload_pids(trials=True), cgroups)


class Cluster:
    """Starts with no nodes. Leaving the `with` block kills everything it started and deletes its files.

    While `disk_mib` is set, each new node gets its own disk of that size, so that `power_off` is a real power cut.
    """

    def __init__(self, binary: Path | None = None, env: Env | None = None, disk_mib: int | None = None) -> None:
        self.disk_mib = disk_mib
        self.binary = binary or Path(os.environ["HOLDFAST"])
        self.root = Path(tempfile.mkdtemp(prefix="hf-")).resolve()
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.root), **(env or {})}
        self.ports = free_ports()
        self.nodes: list[Node] = []
        self.children: list[Background] = []
        self.numbers = itertools.count()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for child in self.children:
            state = "running" if child.alive() else f"exited with {child.process.returncode}"
            child.process.kill()
            child.process.wait()
            # pytest shows this when a test fails.
            print(f"--- {child.path.name} ({state})", *child.output().splitlines()[-20:], sep="\n")
        for node in self.nodes:
            node.kill_workloads()
            if node.disk:
                node.disk.unmount()
        shutil.rmtree(self.root, ignore_errors=True)

    def add(
        self, *flags: Arg, env: Env | None = None, role: str = "replica", gpus: bool = True, machine: Machine = LOCAL
    ) -> Node:
        """Starts node n0, n1, ... with `init` or `join`. With `gpus`, waits until it has registered some."""
        index = len(self.nodes)
        command = ["join", self.nodes[0].address, "--token", self.token(role)] if index else ["init"]
        node = Node(self, f"n{index}", env or {}, machine)
        self.nodes.append(node)
        if self.disk_mib:
            node.disk = Disk(node.data, self.disk_mib, machine.enter)
        node.start(*command, "--name", node.name, "--zone", chr(ord("a") + index), *flags)
        if gpus:
            wait(lambda: self.view().get(node.name, {}).get("devices"), f"the GPUs of {node.name}")
        return node

    def add_voters(self, *flags: Arg) -> None:
        """Starts three nodes and waits until the cluster can lose one."""
        for _ in range(3):
            self.add(*flags)
        wait(lambda: all(node["voter"] for node in self.view().values()), "three voters")

    def reset(self) -> None:
        """Brings all nodes back and ends all leases."""
        for node in self.nodes:
            if not node.daemon.alive():
                node.start()
            self.ok("uncordon", node.name)
        for lease in self.json("leases")["leases"]:
            self.cli("release", lease["id"])
        wait(lambda: all(node["status"] == "ready" for node in self.view().values()), "all nodes")
        # Drains may have left a single voter.
        if sum(node["role"] != "worker" for node in self.view().values()) >= 3:
            wait(lambda: sum(node["voter"] for node in self.view().values()) >= 3, "three voters")
        wait(lambda: not self.json("leases")["leases"], "all leases to end")

    def cli(
        self,
        *args: Arg,
        env: Env | None = None,
        binary: Path | None = None,
        timeout: float = TIMEOUT,
        cwd: Path | None = None,
    ) -> Result:
        """Runs a CLI command, whatever its exit code."""
        return subprocess.run(
            [binary or self.binary, *map(str, args)],
            env={**self.env, **(env or {})},
            cwd=cwd or self.root,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    def ok(self, *args: Arg, env: Env | None = None, binary: Path | None = None, cwd: Path | None = None) -> str:
        """Runs a CLI command that must succeed and returns its stdout."""
        result = self.cli(*args, env=env, binary=binary, cwd=cwd)
        if result.returncode:
            raise RuntimeError(f"{args} exited with {result.returncode}: {result.stdout}{result.stderr}")
        return result.stdout

    def json(self, *args: Arg, env: Env | None = None, binary: Path | None = None) -> Any:
        return json.loads(self.ok("--json", *args, env=env, binary=binary))

    def spawn(
        self, *args: Arg, env: Env | None = None, binary: Path | None = None, machine: Machine = LOCAL
    ) -> Background:
        """Starts a CLI command in the background."""
        path = self.root / f"{next(self.numbers)}-{args[0]}.log"
        with path.open("w") as output:
            process = subprocess.Popen(
                [*machine.enter, binary or self.binary, *map(str, args)],
                env={**self.env, **(env or {})},
                cwd=self.root,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.children.append(child := Background(process, path))
        return child

    def token(self, role: str, *flags: Arg) -> str:
        return str(self.json("token", "create", "--role", role, *flags)["token"])

    def http(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        token: str,
        node: Node | None = None,
        request_id: str | None = None,
    ) -> tuple[int, str]:
        """Sends an API request and returns the status and body of the response."""
        node = node or self.nodes[0]
        trust = ssl.create_default_context(cafile=node.data / "identity" / "ca.crt")
        headers = {
            "authorization": f"Bearer {token}",
            "content-type": "application/json",
            "holdfast-request-id": request_id or new_request_id(),
        }
        with closing(HTTPSConnection(node.address, context=trust, timeout=TIMEOUT)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def view(self) -> dict[str, Any]:
        """Returns `holdfast nodes` by node name, which the API calls `label`."""
        return {node["label"]: node for node in self.json("nodes")["nodes"]}

    def run(
        self, command: str | Sequence[Arg], *flags: Arg, gpus: str = "1xh100", binary: Path | None = None
    ) -> Result:
        """Runs a workload attached."""
        return self.cli(*lease_args(command, *flags, gpus=gpus), binary=binary)

    def lease(self, command: str | Sequence[Arg], *flags: Arg, gpus: str = "1xh100", binary: Path | None = None) -> str:
        """Submits a workload and returns the lease ID."""
        return self.ok(*lease_args(command, "--detach", *flags, gpus=gpus), binary=binary).strip()

    def node_of(self, lease: str, rank: int = 0) -> Node:
        name = self.json("show", lease)["members"][rank]["label"]
        return next(node for node in self.nodes if node.name == name)

    def checkpoints(self, lease: str) -> Any:
        return self.json("checkpoints", lease)["checkpoints"]

    def prints(self, lease: str, *texts: str) -> None:
        """Waits until a lease's logs contain all `texts`."""
        try:
            wait(lambda: all(text in self.cli("logs", lease).stdout for text in texts), repr(texts))
        except TimeoutError as error:
            error.add_note(self.cli("logs", lease).stdout + self.cli("why", lease).stdout)
            raise

    def reaches(self, lease: str, status: str) -> Any:
        """Waits until a lease has `status` and returns it."""
        return wait(lambda: (shown := self.json("show", lease))["status"] == status and shown, f"{lease} {status}")


def lease_args(command: str | Sequence[Arg], *flags: Arg, gpus: str = "1xh100") -> list[Arg]:
    """Builds the arguments of `holdfast lease`. A string is a shell command."""
    program = ["sh", "-c", command] if isinstance(command, str) else command
    return ["lease", gpus, "--for", "1h", "--yes", *flags, "--", *program]


def new_request_id() -> str:
    return f"{time.time_ns() // 1_000_000}-{random.getrandbits(64):016x}"
