"""A cluster in which a workspace or volume can be kept filling, and a model of the files that its workload finds."""

import json
import re
import runpy
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from cluster import LARGE_DISK_MIB, TIMEOUT, Arg, Cluster, Node, wait
from data_model import Line
from fill_model import MIB, Model, Scan, State, differences
from lab import Lab, lab
from services import build_image, call
from tenancy import Tenant, await_sandboxes, configure
from workspace import Workspace

T = TypeVar("T")

FILER = Path(__file__).parents[2] / "jobs/filer.py"
PYTHON = "/usr/bin/python3"
# Bytes per second into the filling node. It crawls while a fault strikes, and walks while the test waits for it.
STALLED, CRAWL, WALK, UNLIMITED = 1000, MIB // 4, 12 * MIB, 10_000 * MIB
# A plain process; a sandbox that writes on top of its image; a sandbox that writes to a volume.
KINDS = ("plain", "image", "volume")

scan: Callable[[Path, bool], Scan] = runpy.run_path(str(FILER))["scan"]


class Site:
    """Workers with their own disks and networks, and one voter, which gets neither workloads nor replicas."""

    def __init__(self, network: Lab, cluster: Cluster, workloads: str) -> None:
        self.network, self.cluster, self.shared = network, cluster, cluster.root / "shared"
        self.flags = configure(cluster, settings="storage = { segment_mib = 8, reserve_mib = 0 }", workloads=workloads)
        shutil.copy(FILER, self.shared)
        cluster.disk_mib, disk_mib = None, cluster.disk_mib
        self.add()
        cluster.disk_mib = disk_mib
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        cluster.ok("node", "drain", "n0")
        self.holders = [self.add(), self.add()]
        # The nodes that may have some of the data in their stores.
        self.warm = {"n0", "n1", "n2"}

    def add(self) -> Node:
        node = self.cluster.add(*self.flags, role="worker", machine=self.network.machine())
        node.serve_flags = self.flags
        await_sandboxes(self.cluster)
        return node

    def named(self, names: Sequence[str]) -> list[Node]:
        return [node for node in self.cluster.nodes if node.name in names]

    def zone(self, node: Node) -> str:
        return chr(ord("a") + self.cluster.nodes.index(node))

    def cold_node(self, but: Node | None = None) -> Node:
        cold = [node for node in self.cluster.nodes if node.name not in self.warm and node != but]
        return cold[0] if cold else self.add()

    def bring_back(self, *nodes: Node) -> None:
        for node in nodes:
            self.network.connect(node.machine, True)
            if not node.daemon.alive():
                node.start()
        wait(lambda: all(self.cluster.view()[node.name]["status"] == "ready" for node in nodes), "the nodes' return")


@contextmanager
def site(workloads: str = "", disk_mib: int | None = LARGE_DISK_MIB) -> Iterator[Site]:
    with lab() as network, Cluster(disk_mib=disk_mib) as cluster:
        yield Site(network, cluster, workloads)


def lend_python(shared: Path) -> list[str]:
    """Returns a command that runs the host's Python in any image, which saves each node from unpacking a large one."""
    program = Path(PYTHON).resolve()
    modules = shutil.copytree(f"/usr/lib/{program.name}", shared / "lib" / program.name)
    (shared / "bin").mkdir()
    shutil.copy(program, shared / "bin")
    for library in re.findall(r"(/\S+) \(0x", call("ldd", program, *modules.glob("lib-dynload/_hashlib*"))):
        shutil.copy(library, shared / "lib")
    (loader,) = shared.glob("lib/ld-linux*")
    return [f"/shared/lib/{loader.name}", "--library-path", "/shared/lib", f"/shared/bin/{program.name}"]


class Filer:
    """The test's side of jobs/filer.py."""

    def __init__(self, shared: Path) -> None:
        self.records, self.start, self.ordered = Path(tempfile.mkdtemp(dir=shared)), "", 0
        for name in ("", "orders", "journal", "copies"):
            (self.records / name).mkdir(exist_ok=True)
            (self.records / name).chmod(0o777)

    def newest(self) -> str:
        return max((path.name for path in (self.records / "journal").iterdir()), default="")

    def has_restarted(self) -> bool:
        """Turns to the newest start, if there is a new one."""
        if is_new := (newest := self.newest()) != self.start:
            self.start, self.ordered = newest, 0
        return is_new

    def send(self, orders: Sequence[Line]) -> None:
        with (self.records / "orders" / self.start).open("a") as file:
            file.writelines(f"{json.dumps(order)}\n" for order in orders)
        self.ordered += len(orders)

    def results(self, count: int) -> list[Line]:
        """Returns the results of the last orders, or nothing while one is unfinished."""
        lines = (self.records / "journal" / self.start).read_text().split("\n")[1:-1]
        return [json.loads(line) for line in lines[-count:]] if len(lines) == self.ordered else []

    def run(self, *orders: Line, timeout: float = TIMEOUT) -> list[Line]:
        self.send(orders)
        return wait(lambda: self.results(len(orders)), f"the orders {orders[:5]}", timeout)


class Filling:
    """The workspace `dev`, whose workload is a filer, and the `subject` that has its tree: itself or a volume."""

    def __init__(self, site: Site, kind: str, top: str = "") -> None:
        self.site, self.kind, self.model, self.filer = site, kind, Model(), Filer(site.shared)
        self.tenant = Tenant(site.cluster, "stranger", *["--trusted"] * (kind == "plain"))
        self.dev = self.subject = Workspace(self.tenant)
        self.top = top or {"plain": "tree", "image": "/opt/tree", "volume": "/data/tree"}[kind]
        self.mounts = [f"--volume={site.shared}:/shared"] * (kind != "plain")
        self.python = [PYTHON]
        self.findings: list[str] = []
        self.slow: Node | None = None
        self.pending: list[Line] = []
        flags: list[Arg] = ["--failover-after=10s", f"--prefer=zone:{site.zone(site.holders[0])}=1000"]
        if kind == "image":
            archive = self.tenant.project / "image.tar"
            call("skopeo", "copy", "--quiet", f"oci:{build_image(archive.parent, 'base')}", f"oci-archive:{archive}")
            self.python = lend_python(site.shared)
            flags += ["--image", archive]
        elif kind == "volume":
            self.tenant.ok("volume", "create", "data")
            self.subject = Workspace(self.tenant, "data", "volume")
            flags += ["--volume=data:/data"]
        self.dev.do("create", "1xh100", *flags, *self.mounts, "--", *self.command(self.filer))
        wait(self.filer.has_restarted, "the first start")
        self.node = self.dev.node()

    def command(self, filer: Filer) -> list[Arg]:
        shared = self.site.shared if self.kind == "plain" else Path("/shared")
        return [*self.python, "-S", "-Xutf8", shared / FILER.name, shared / filer.records.name, self.top]

    def note(self, what: str, problems: Sequence[str]) -> None:
        if problems:
            self.findings.append(f"{what}: {self.model.explain(list(problems))}")

    def view(self) -> Any:
        """Also notes the nodes that have a replica."""
        view = self.subject.view()
        self.site.warm.update((view["snapshot"] or {}).get("replicas", []))
        return view

    def left_bytes(self) -> int:
        # A view has neither field if the node is slow to respond.
        view = wait(lambda: (view := self.view()).keys() & {"fill", "files_local"} and view, "the fill's progress")
        fill = view.get("fill")
        return int(fill["total_bytes"] - fill["done_bytes"]) if fill else 0

    def throttle(self, rate: int, node: Node | None = None) -> None:
        """Limits the filling node, or from now on another."""
        if node and self.slow:
            self.throttle(UNLIMITED)
        self.slow = node or self.slow
        if self.slow:
            self.site.network.throttle(self.slow, rate)

    def until(self, condition: Callable[[], T | None], what: str, patience: float = 0.3) -> T:
        """Waits, and lets more data through only if that takes longer than `patience`."""
        began, is_walking = time.monotonic(), False
        while not (value := condition()):
            if not is_walking and time.monotonic() > began + patience:
                self.throttle(WALK)
                is_walking = True
            if time.monotonic() > began + TIMEOUT:
                raise TimeoutError(f"timed out waiting for {what}:\n{self.subject.do('show')}")
            time.sleep(0.02)
        if is_walking:
            self.throttle(CRAWL)
        return value

    def cli(self, *args: Arg, patience: float = 1.5) -> None:
        print(f"{time.strftime('%T')} {' '.join(map(str, args[:3]))}")
        command = self.site.cluster.spawn(*args, env=self.tenant.env)
        self.until(lambda: not command.alive(), str(args), patience)
        if command.process.returncode:
            raise RuntimeError(f"{args} exited with {command.process.returncode}: {command.output()}")

    def send(self, orders: Sequence[Line]) -> None:
        state = self.model.now
        for order in orders:
            state = state.after(order)
        self.filer.send(orders)
        self.pending += orders

    def finish(self) -> Any:
        """Waits for the orders that were sent, checks their results, and returns the last."""
        orders, self.pending = self.pending, []
        lines = self.until(lambda: self.filer.results(len(orders)), f"the orders {orders[:5]}")
        self.note("orders", [one for pair in zip(orders, lines, strict=True) for one in self.model.record(*pair)])
        return lines[-1].get("result")

    def do(self, *orders: Line) -> Any:
        self.send(orders)
        return self.finish()

    def check(self, what: str, reads: bool = False) -> None:
        self.note(what, differences(self.do({"op": "scan", "reads": reads}), self.model.now.scan(reads)))

    def restarted(self, what: str, oldest: int | None = None, is_power_cut: bool = False) -> None:
        """Waits for a restart, which must find the last state, or one that is no older than the time `oldest`."""
        self.until(self.filer.has_restarted, f"the restart after {what}", 2)
        self.dev.reaches("running")
        self.pending, before, self.node = [], self.node, self.dev.node()
        self.filer.send([{"op": "scan", "reads": False}])
        found: Scan = self.until(lambda: self.filer.results(1), "a scan")[0]["result"]
        is_power_cut &= self.node == before
        self.note(what, self.model.restart(found, time.time_ns() if oldest is None else oldest, is_power_cut))
        for path in self.model.unsynced_paths(self.model.now) * is_power_cut:
            self.do({"op": "copy", "path": path, "name": "survivor"})
            data = (self.filer.records / "copies/survivor").read_bytes()
            self.note(what, list(self.model.survive(path, data, found[path]["mtime"])))
        if oldest is not None or self.node != before:
            self.model.unsynced.clear()

    def stop(self) -> None:
        self.cli("workspace", "stop", "dev")
        self.view()

    def start_on(self, node: Node | None = None) -> None:
        """Stops it, and starts it behind a slow link, by default on a node that has none of its data."""
        self.stop()
        self.throttle(CRAWL, node := node or self.site.cold_node(but=self.node))
        self.cli("workspace", "start", "dev", "--yes", f"--prefer=zone:{self.site.zone(node)}=1000", patience=4)
        self.restarted(f"a start on {node.name}")
        if self.node != node:
            raise RuntimeError(f"it started on {self.node.name}, not on {node.name}")

    def snapshot(self) -> Any:
        """Takes a snapshot, as any download from a volume does, and returns the view that has it."""
        now_ms = time.time() * 1000
        self.cli("cp", self.stored("small/empty"), tempfile.mkdtemp(dir=self.tenant.project))
        return self.until(lambda: (view := self.view())["saved_ms"] >= now_ms and view, "a snapshot")

    def stored(self, path: str) -> str:
        """Names a path of the tree in a snapshot, for `cp`."""
        return f"@{self.subject.name}:{self.top.removeprefix('/data/')}/{path}"

    def check_copy(self, what: str, state: State, path: str, *source: Arg) -> None:
        """Downloads a directory. `cp` keeps no attributes or set-ID bits, and only files' times, in seconds."""
        target = Path(tempfile.mkdtemp(dir=self.tenant.project))
        self.cli("cp", *source, target)
        found, expected = scan(target, True), state.scan(reads=True)
        shutil.rmtree(target)
        found = {str(Path(path, name)): entry for name, entry in found.items()}
        expected = {name: entry for name, entry in expected.items() if Path(path) in Path(name).parents}
        for entry in (*found.values(), *expected.values()):
            entry["mode"] = entry.get("mode", 0) & 0o777
            entry["mtime"] = entry["mtime"] // 10**9 if "size" in entry else None
        self.note(what, differences(found, expected, ignored=["attributes", "links"]))

    def check_snapshot(self, what: str, state: State, snapshot: int, node: Node) -> None:
        """Downloads a whole snapshot through a node."""
        self.check_copy(what, state, "", f"--address={node.address}", f"--snapshot={snapshot}", self.stored("."))

    def start_job(self, node: Node, *flags: Arg, source: str = "dev") -> Filer:
        """Starts another filer, on a copy of a workspace or with a read-only mount of the volume."""
        flag, job = "--volume=data:/data:ro" if self.kind == "volume" else f"--from={source}", Filer(self.site.shared)
        flags = (
            *flags,
            "--for=1h",
            "--yes",
            "--detach",
            "--no-upload",
            f"--zone={self.site.zone(node)}",
            flag,
            *self.mounts,
        )
        self.cli("run", "1xh100", *flags, "--", *self.command(job))
        self.until(job.has_restarted, "a job", 4)
        return job

    def check_job(self, what: str, job: Filer, state: State) -> None:
        """Reads every file in a job, and ends it."""
        (line,) = job.run({"op": "scan", "reads": True})
        job.send([{"op": "exit"}])
        self.note(what, [line["error"]] if "error" in line else differences(line["result"], state.scan(reads=True)))
