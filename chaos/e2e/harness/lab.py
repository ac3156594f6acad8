"""Machines in network namespaces of their own, on one switch. A lab cannot reach the real network. Needs root."""

import ctypes
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from cluster import Cluster, Env, Machine, Node, wait
from services import call
from tenancy import await_sandboxes, configure

CLONE_NEWNET = 0x40000000
# The test's own address, which is also every machine's gateway.
SWITCH = "10.77.0.254"
libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def inside(namespace: str | None) -> Iterator[None]:
    """Moves this thread, with what it starts, into the network namespace at a path, or into a new one."""
    with Path("/proc/thread-self/ns/net").open() as before:
        if namespace is None:
            checked(libc.unshare(CLONE_NEWNET))
        else:
            with Path(namespace).open() as other:
                checked(libc.setns(other.fileno(), CLONE_NEWNET))
        try:
            yield
        finally:
            checked(libc.setns(before.fileno(), CLONE_NEWNET))


def ip(*commands: str) -> None:
    for command in commands:
        call("ip", *command.split())


@dataclass
class Lab:
    cleanup: ExitStack
    namespaces: dict[Machine, str] = field(default_factory=dict)
    throttled: set[Node] = field(default_factory=set)

    def machine(self, *mounts: tuple[Path, str]) -> Machine:
        """Adds a machine, on which each directory of `mounts` covers a path."""
        script = "".join(f"mount --bind {source} {target}; " for source, target in mounts) + "exec sleep infinity"
        holder = subprocess.Popen(["unshare", "--net", "--mount", "sh", "-ec", script])
        self.cleanup.callback(holder.wait)
        self.cleanup.callback(holder.kill)
        wait(lambda: Path(f"/proc/{holder.pid}/comm").read_text() == "sleep\n", "the machine")
        number = len(self.namespaces) + 1
        machine = Machine(f"10.77.0.{number}", ("nsenter", f"--target={holder.pid}", "--net", "--mount"))
        self.namespaces[machine] = f"/proc/{holder.pid}/ns/net"
        ip(f"link add port{number} up master switch type veth peer name eth0 netns {holder.pid}")
        with self.on(machine):
            ip("link set lo up", f"address add {machine.host}/24 dev eth0", "link set eth0 up")
            ip(f"route add default via {SWITCH}")
        return machine

    def connect(self, machine: Machine, connected: bool) -> None:
        """Plugs a machine into the switch, or drops all its packets."""
        ip(f"link set {self.port_of(machine)} {'master switch' if connected else 'nomaster'}")

    def port_of(self, machine: Machine) -> str:
        return f"port{list(self.namespaces).index(machine) + 1}"

    def throttle(self, node: Node, bytes_per_s: int) -> None:
        """Limits the bulk data that a node receives. Small packets and its other ports are not delayed."""
        device = f"dev {self.port_of(node.machine)}"
        commands = [f"class replace {device} parent 1: classid 1:1 htb rate {bytes_per_s}bps burst 128k quantum 65536"]
        if node not in self.throttled:
            self.throttled.add(node)
            rule = f"filter add {device} parent 1: protocol ip"
            commands = [
                f"qdisc add {device} root handle 1: htb",
                *commands,
                f"qdisc add {device} parent 1:1 bfifo limit 128k",
                # The IP length is below 512. Class 1:0 bypasses the queue.
                f"{rule} prio 1 u32 match u16 0 0xfe00 at 2 flowid 1:0",
                f"{rule} prio 2 u32 match ip dport {node.ports['--bulk-port']} 0xffff flowid 1:1",
            ]
        for command in commands:
            call("tc", *command.split())

    @contextmanager
    def on(self, machine: Machine) -> Iterator[None]:
        with inside(self.namespaces[machine]):
            yield

    @contextmanager
    def cluster(self, *machines: Machine, env: Env | None = None, settings: str = "") -> Iterator[Cluster]:
        """Starts a node on each machine, with the configuration of the containers suite."""
        with Cluster() as cluster:
            flags = configure(cluster, settings=settings)
            for machine in machines:
                cluster.add(*flags, machine=machine, env=env).serve_flags = flags
            await_sandboxes(cluster)
            yield cluster

    def marker(self, host: str, port: int = 0) -> "Marker":
        server = Marker(host, port)
        self.cleanup.callback(server.server_close)
        self.cleanup.callback(server.shutdown)
        return server


@contextmanager
def lab() -> Iterator[Lab]:
    with inside(None), ExitStack() as cleanup:
        ip("link set lo up", "link add switch up type bridge", f"address add {SWITCH}/24 dev switch")
        yield Lab(cleanup)


class Marker(ThreadingHTTPServer):
    """A canary HTTP server that shows whether an address was reached. It responds `reached` and counts connections."""

    def __init__(self, host: str, port: int) -> None:
        self.connections = 0

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b"reached")

            do_HEAD = do_POST = do_PUT = do_GET

            def log_message(self, *_: object) -> None:
                pass

        super().__init__((host, port), Handler)
        self.url = f"http://{host}:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def verify_request(self, *_: object) -> bool:
        self.connections += 1
        return True
