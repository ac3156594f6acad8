"""Rents GPUs at random on a cluster that fails, across a month end, and records what happened. Needs root."""

import json
import random
import signal
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any

from cluster import Cluster, Machine, Node, wait
from lab import Lab, lab
from money_model import SECOND, Bounds, Event, Fault, History
from services import call

# Dollars for one GPU and hour. A second costs several cents, and no whole number of them.
PRICES = {"on-demand": 290, "spot": 116, "reserved": 0}
COMMITTED = 203
TENANTS = ("postpaid", "prepaid", "short")
# `crash` kills only the daemon, and `restart` announces its stop. `reboot` announces it too, and `power` does not.
FAULTS = ("crash", "partition", "power", "restart", "reboot")
FULL_STOPS = ("reboot", "power", "restart")
FOREVER = 3600
# Less than any outage, so that a clock which stood still through one is not excused.
LAG_MAX = 3 * SECOND
# Seconds that a workload takes to stop, and its grace period.
STOPS = [(0, 10), (3, 10), (6, 10), (13, 15), (FOREVER, 4), (FOREVER, 13)]


def now() -> int:
    return round(time.clock_gettime(time.CLOCK_BOOTTIME) * SECOND)


@dataclass
class Commitment:
    id: str
    nodes: list[str]
    made: Bounds
    ended: Bounds | None = None
    waived: bool = False


class Scenario:
    def __init__(self, seed: int, site: Lab, cluster: Cluster) -> None:
        self.seed, self.site, self.cluster = seed, site, cluster
        self.draw = random.Random(seed)
        self.history = History()
        self.began = now()
        self.steps: list[str] = []
        self.orders: dict[str, dict[str, Any]] = {}
        # Arrays and dependent jobs, which random releases leave alone.
        self.gated: dict[str, dict[str, Any]] = {}
        self.commitments: list[Commitment] = []
        self.machines: dict[str, Machine] = {}
        self.down: list[Node] = []
        self.journal = cluster.root / "journal"
        self.minimum = self.draw.choice([0, 2, 5])
        self.tax = self.draw.choice(["0", "6", "8.875"])
        # The end of the last month, because this process checks certificates on the real clock.
        month_end = datetime.now(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
        self.offset = round(month_end.timestamp() - time.time()) - self.setup_seconds() - self.draw.randint(8, 30)
        self.boot_ms = (time.time() + self.offset - time.clock_gettime(time.CLOCK_BOOTTIME)) * 1000
        self.month = f"{month_end:%Y-%m}"

    def setup_seconds(self) -> int:
        """Estimates how long the nodes take to start at the present load, so that the month ends among the leases."""
        since = now()
        for _ in range(5):
            call(self.cluster.binary, "--version")
        return min(30, 30 * (now() - since) // SECOND)

    def note(self, step: str) -> None:
        self.steps.append(f"{(now() - self.began) / SECOND:6.2f} {step}")

    def start(self, cleanup: ExitStack) -> None:
        cluster = self.cluster
        cluster.env["LD_PRELOAD"] = str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")))
        cluster.env |= {"FAKETIME": f"{self.offset:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        # In memory, so that a busy disk makes no gap in a journal.
        call("mount", "-t", "tmpfs", "tmpfs", cluster.root)
        cleanup.callback(cluster.root.rmdir)
        cleanup.callback(call, "umount", "--lazy", cluster.root)
        self.journal.mkdir()
        (local := cluster.root / "local").mkdir()
        (config := cluster.root / "holdfast.toml").write_text(
            "storage.segment_mib = 8\ndevices = { cpu_milli = 64000, memory_mib = 512000 }"
        )
        count = 3 if self.seed % 7 else 1
        flags = ["--config", str(config), "--simulate", f"{12 if count > 1 else 24}xh100"]
        for index in range(count):
            mounts = [(self.new_boot_id(f"n{index}"), "/proc/sys/kernel/random/boot_id")]
            mounts += [] if index else [(Path("/usr/bin"), str(local))]
            self.machines[f"n{index}"] = machine = self.site.machine(*mounts)
            # In a session of its own, as under systemd, a daemon has the same share of the CPU as a supervisor.
            cluster.add(*flags, machine=Machine(machine.host, ("setsid", *machine.enter))).serve_flags = [*flags]
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version with billing")
        self.ids = {name: str(node["id"]) for name, node in cluster.view().items()}
        self.token = cluster.token("operator")
        (tariff := cluster.root / "tariff.toml").write_text(f"""
            gpus.h100 = {{ on_demand = {PRICES["on-demand"]}, spot = {PRICES["spot"]} }}
            fees.minimum = "{self.minimum}s"
            tax.rate = "{self.tax}%"
        """)
        cluster.ok("tariff", "apply", tariff)
        for tenant in TENANTS:
            cluster.ok("tenant", "set", tenant, "--trusted")
        # One prepaid tenant runs out on the way, and the other may not afford a minimum charge.
        cents = [0, self.draw.randint(100, 250), self.draw.randint(20, 100)]
        self.paid = {tenant: paid * 10_000 for tenant, paid in zip(TENANTS, cents, strict=True)}
        for tenant in TENANTS[1:]:
            self.prepay(tenant)
        self.note(f"nodes {self.ids}, minimum {self.minimum} s, tax {self.tax} %, payments {self.paid}")

    def prepay(self, tenant: str) -> None:
        self.cluster.ok("credit", "add", tenant, str(self.paid[tenant] / 1e6), "--reference", tenant)
        self.cluster.ok("credit", "limit", tenant, "prepaid")

    def new_boot_id(self, name: str) -> Path:
        (path := self.cluster.root / f"{name}.boot").write_text(f"{uuid.uuid4()}\n")
        return path

    def healthy(self) -> Node:
        return next(node for node in self.cluster.nodes if node not in self.down)

    def request(self, method: str, path: str, body: object = None, allow: int = 0) -> Any:
        """Repeats a request until its outcome is known. Returns None for the status `allow`."""
        key = f"{round((time.time() + self.offset) * 1000)}-{uuid.uuid4().hex[:16]}"

        def send() -> tuple[int, str] | None:
            with suppress(OSError, HTTPException):
                sent = self.cluster.http(method, path, body, token=self.token, node=self.healthy(), request_id=key)
                return None if sent[0] in (429, 503) else sent
            return None

        status, text = wait(send, f"{method} {path}")
        if status >= 400 and status != allow:
            raise RuntimeError(f"{method} {path} {body}: {status} {text}")
        return None if status == allow else json.loads(text)

    def get(self, path: str) -> Any:
        return self.request("GET", f"/v1/{path}")

    def command(self, life: float, linger: float, env: str = "/usr/bin/env") -> list[str]:
        job = [Path(__file__).parent / "jobs/journal.py", self.journal, life, linger]
        return [env, "--block-signal=TERM", "/usr/bin/python3", "-S", *map(str, job)]

    def zone(self, node: Node) -> str:
        return "abcde"[self.cluster.nodes.index(node)]

    def lease(self, life: float = FOREVER, stops: list[tuple[int, int]] = STOPS, **members: Any) -> str | None:
        """Requests a lease. A prepaid tenant may be rejected."""
        linger, grace = self.draw.choice(stops)
        order = {"tenant": "postpaid", "devices": 1, "plan": "on-demand", "duration_ms": FOREVER * 1000}
        order |= {"grace_ms": grace * 1000, "command": self.command(life, linger), **members}
        made = self.request("POST", "/v1/leases", order, allow=0 if order["tenant"] == "postpaid" else 402)
        lease: str | None = made and made["lease"]
        members.pop("command", None)
        self.note(f"{lease or 'rejected'}: life {life}, linger {linger}, grace {grace}, {members}")
        if lease:
            self.orders[lease] = order
        return lease

    def release(self, lease: str | None) -> None:
        self.note(f"release {lease}, {self.get(f'leases/{lease}')['status']}")
        self.request("DELETE", f"/v1/leases/{lease}", allow=409)

    def live(self) -> list[Any]:
        return [lease for lease in self.get("leases")["leases"] if lease["id"] in self.orders]

    def gang(self) -> dict[str, Any]:
        # With the default wait, a gang outlasts most faults.
        wait = {"failover_after_ms": 0} if self.seed % 2 else {}
        return {"devices": 2, "nodes": min(2, len(self.cluster.nodes)), **wait}

    def release_early(self) -> None:
        """Releases a lease at once, or as soon as a node launches it."""
        lease = self.lease(stops=STOPS[1:], **self.draw.choice([{}, self.gang()]))
        supervisors = f"n?/executor/lease-0-{str(lease).removeprefix('lease-')}-*"
        deadline = now() + self.draw.choice([0, SECOND, SECOND])
        while now() < deadline and not any(self.cluster.root.glob(supervisors)):
            time.sleep(0.005)
        self.request("DELETE", f"/v1/leases/{lease}")
        self.note(f"released {lease} early")

    def release_any(self) -> None:
        """Draws a state first, so that the rare ones get their turn."""
        leases, pick = self.live(), random.Random(self.draw.random())
        if states := sorted({lease["status"] for lease in leases}):
            state = pick.choice(states)
            self.release(pick.choice([lease["id"] for lease in leases if lease["status"] == state]))

    def migrate(self) -> None:
        pick = random.Random(self.draw.random())
        if active := [lease["id"] for lease in self.live() if lease["status"] == "active"]:
            moved = self.cluster.cli("migrate", lease := pick.choice(active), "--address", self.healthy().address)
            self.note(f"migrate {lease}: {(moved.stdout + moved.stderr).strip()}")

    def half_launch(self) -> None:
        """Starts a gang whose program only the first machine has."""
        command = self.command(FOREVER, 4, f"{self.cluster.root}/local/env")
        zones = [self.zone(node) for node in self.cluster.nodes[:2]]
        self.lease(stops=[(4, 10)], label="half-launched", zones=zones, command=command, **self.gang())

    def act(self, count: int) -> None:
        draw = self.draw
        actions: list[Callable[[], object]] = [
            self.release_early,
            self.migrate,
            self.release_any,
            self.release_any,
            lambda: self.lease(draw.randint(0, 8), **self.gang()),
            lambda: self.lease(draw.randint(0, 8), plan="spot", share_milli=500),
            lambda: self.lease(duration_ms=draw.randint(1000, 6000)),
            lambda: self.lease(0, tenant="prepaid", devices=draw.randint(1, 4), single_node=True),
        ]
        for action in draw.sample(actions, count):
            action()

    def commit(self, gpus: list[Any]) -> str:
        """Commits to particular GPUs, so that they are unavailable exactly while their nodes are."""
        order = {"tenant": "postpaid", "months": 1, "devices": len(gpus), "device_ids": [gpu["id"] for gpu in gpus]}
        since, made = now(), str(self.request("POST", "/v1/reservations", order)["reservation"])
        self.commitments.append(Commitment(made, [str(gpu["node"]) for gpu in gpus], Bounds(since, now())))
        self.note(f"{made} on {[gpu['label'] for gpu in gpus]}")
        return made

    def cancel(self, commitment: Commitment) -> None:
        # An older binary lacks the flag, and is judged on the rest.
        commitment.waived = self.draw.random() < 0.5 and "--waive-fee" in self.cluster.ok("unreserve", "--help")
        self.get("reservations")
        since, flags = now(), ["--waive-fee"] if commitment.waived else []
        self.cluster.ok("unreserve", commitment.id, "--yes", "--address", self.healthy().address, *flags)
        commitment.ended = Bounds(since, now())
        self.note(f"cancelled {commitment.id} {flags}")

    def populate(self, victim: Node) -> None:
        """Puts one of everything on the node that will fail."""
        draw = self.draw
        near: dict[str, Any] = {"prefer_zones": {self.zone(victim): 1000}}
        gpus = sorted(self.get("gpus")["gpus"], key=lambda gpu: gpu["label"] != victim.name)
        self.lease(plan="reserved", reservation=self.commit(gpus[:1]))
        self.commit([gpus[1], gpus[-1]])
        self.commit(gpus[2:3])
        # The second preempts the first, once that has run for 30 s.
        for plan in ("spot", "on-demand"):
            self.lease(plan=plan, device_ids=[gpus[-2]["id"]])
        self.lease(isolation="keep", **draw.choice([near, {"zones": [self.zone(victim)]}]))
        self.lease(isolation=draw.choice(["freeze", "stop"]), plan=draw.choice(["on-demand", "spot"]), **near)
        self.lease(**self.gang(), **near)
        self.lease(tenant="prepaid", isolation=draw.choice(["freeze", "keep"]), **near)
        flags = ["--tenant=postpaid", f"--prefer=zone:{self.zone(victim)}=1000", "--no-upload", "--yes"]
        self.cluster.ok("service", "create", "web", "1xh100", *flags, "--", *self.command(FOREVER, 0))
        self.half_launch()
        self.lease(0, tenant="short", devices=2, single_node=True)
        self.release_early()
        self.lease(duration_ms=1000, stops=STOPS[2:])

    def sweep(self, victim: Node) -> None:
        """Submits an array with a dependent job, one that exceeds its cap, and one that exceeds its tenant's funds."""
        draw = random.Random(f"sweep {self.seed}")

        def submit(life: int, **members: Any) -> str:
            order = {"tenant": "postpaid", "devices": 1, "plan": "on-demand", "duration_ms": FOREVER * 1000}
            order |= {"grace_ms": 1000, "command": self.command(life, 0), **members}
            lease = str(self.request("POST", "/v1/leases", order)["lease"])
            self.note(f"{lease}: life {life}, {members}")
            self.gated[lease] = order
            return lease

        submit(1, after=[submit(draw.randint(3, 4), array="0-3%2", prefer_zones={self.zone(victim): 1000})])
        submit(3, array="0-99", cap_micros=draw.randint(45, 70) * 10_000)
        self.cluster.ok("tenant", "set", "sweeper", "--trusted", "--devices", 2)
        self.paid["sweeper"] = draw.randint(50, 100) * 10_000
        self.prepay("sweeper")
        submit(3, array="0-99", tenant="sweeper")

    def finish_sweeps(self) -> None:
        """Waits for those that end by themselves. The prepaid array would wait for a payment."""
        for lease, order in self.gated.items():
            if order["tenant"] != "postpaid":
                self.release(lease)
        wait(lambda: all(self.get(f"leases/{lease}")["status"] == "ended" for lease in self.gated), "the arrays")

    @contextmanager
    def fault(self, kind: str, nodes: list[Node], seconds: float) -> Iterator[None]:
        def inject(node: Node) -> None:
            if kind == "partition":
                return self.site.connect(self.machines[node.name], False)
            node.stop(signal.SIGTERM if kind in ("restart", "reboot") else signal.SIGKILL)
            if fault.kills:
                node.kill_workloads()
                self.new_boot_id(node.name)

        def repair(node: Node) -> None:
            return self.site.connect(self.machines[node.name], True) if kind == "partition" else node.start()

        self.note(f"{kind} of {[node.name for node in nodes]}")
        fault = Fault(kind, {self.ids[node.name] for node in nodes}, now())
        self.history.faults.append(fault)
        with ThreadPoolExecutor() as pool:
            list(pool.map(inject, nodes))
            fault.down, self.down = now(), nodes
            yield
            time.sleep(max(0, seconds - (now() - fault.down) / SECOND))
            self.note("repair")
            fault.repairing = now()
            list(pool.map(repair, nodes))
        self.down = [] if nodes == self.cluster.nodes else nodes
        wait(lambda: self.has_recovered(fault), "the recovery")
        fault.recovered, self.down = now(), []
        self.note("recovered")

    def has_recovered(self, fault: Fault) -> bool:
        """A node may still count as ready from before its fault, so a new daemon must also have registered."""
        registered = Counter(event.data["node"] for event in self.events("--type=node-registered"))
        for node in fault.nodes:
            if registered[node] <= sum(one.kind != "partition" for one in self.history.faults_of([node])):
                return False
        return all(node["status"] == "ready" for node in self.get("nodes")["nodes"])

    def tick(self, ms: int) -> int:
        return round((ms - self.boot_ms) * SECOND / 1000)

    def events(self, *flags: str) -> list[Event]:
        self.get("nodes")
        found = []
        for line in self.cluster.ok("--json", "events", "--address", self.healthy().address, *flags).splitlines():
            event = json.loads(line)
            kind, data = event["type"].removeprefix("holdfast."), event["data"]
            data |= {"since": self.tick(data["since"])} if kind == "silence-ended" else {}
            data |= {"expires": self.tick(data["expires"])} if kind == "lease-activated" else {}
            data |= {"node": str(data["node"])} if "node" in data else {}
            found.append(Event(self.tick(event["timems"]), kind, data))
        return found

    def play(self, check: Callable[[], None]) -> None:
        """Fails one node and the whole cluster, in either order, and calls `check` after each."""
        draw, nodes = self.draw, self.cluster.nodes
        victim = draw.choice(nodes)
        self.populate(victim)
        if "--array" in self.cluster.ok("run", "--help"):
            self.sweep(victim)
        faults = [(FULL_STOPS[self.seed % 3], nodes), (FAULTS[self.seed % 5] if nodes[1:] else "crash", [victim])]
        for kind, failing in draw.sample(faults, 2):
            self.act(2)
            time.sleep(draw.uniform(2, 5))
            wait(lambda: all(node["voter"] for node in self.get("nodes")["nodes"]), "the voters")
            self.act(1)
            with self.fault(kind, failing, draw.uniform(5, 9)):
                if failing != nodes:
                    time.sleep(draw.uniform(2, 6))
                    self.act(2)
                    self.cancel(self.commitments[-1])
            check()
        time.sleep(2)
        (self.journal / "hurry").touch()
        self.request("DELETE", "/v1/services/web?tenant=postpaid")
        self.finish()

    def finish(self) -> None:
        for lease in self.live():
            self.release(lease["id"])
        self.finish_sweeps()
        wait(lambda: not self.get("leases")["leases"], "every lease to end")
        for commitment in self.commitments:
            if not commitment.ended:
                self.cancel(commitment)
        wait(lambda: not any(node.workload_pids() for node in self.cluster.nodes), "every process to exit")
        wait(lambda: not any(gpu["leased"] for gpu in self.get("gpus")["gpus"]), "every exit to be reported")
        wait(lambda: self.get("tenants/postpaid/account")["month"] == self.month, "the month end")
        sent = now()
        self.request("PUT", f"/v1/tenants/late-{self.seed}", {})
        self.history.events = self.events()
        # Only a clock that lags stamps a request with a time before it was sent.
        stamps = [e.at for e in self.history.events if e.type == "tenant-set"]
        self.history.lag = min(max(0, sent - stamps[-1]), LAG_MAX)

    def probe(self, done: threading.Event) -> None:
        """Measures how long this machine takes to wake a thread and run a small program."""
        while (due := now() + SECOND // 4) and not done.wait(0.25):
            call("setsid", self.cluster.binary, "--version")
            self.history.probes.append((due, now()))


@contextmanager
def scenario(seed: int) -> Iterator[Scenario]:
    with lab() as site, ExitStack() as cleanup, Cluster() as cluster:
        made, done = Scenario(seed, site, cluster), threading.Event()
        threading.Thread(target=made.probe, args=[done]).start()
        cleanup.callback(done.set)
        try:
            made.start(cleanup)
            yield made
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}:", *made.steps]))
            raise
