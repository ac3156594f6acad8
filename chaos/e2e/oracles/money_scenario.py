"""A randomized billing scenario: rents GPUs across a month end, injects faults and records the history. Needs root.

In API responses, `label` is a node's name. In a lease request (`spec`), it is the lease's name.
"""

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
from money_model import EXPIRY_EVENTS, SECOND, Bounds, Event, Fault, History
from services import call

# Dollars per GPU-hour. A second costs several cents, but not a whole number of them, which exercises rounding.
PRICES = {"on-demand": 290, "spot": 116, "reserved": 0}
COMMITMENT_PRICE = 203
# `short` is prepaid too, with a very small balance.
TENANTS = ("postpaid", "prepaid", "short")
# `crash` kills only the daemon, and `restart` announces its stop. `reboot` announces it too, and `power` does not.
FAULTS = ("crash", "partition", "power", "restart", "reboot")
# The faults that are applied to all nodes at once.
CLUSTER_FAULTS = ("reboot", "power", "restart")
# Seconds; longer than any scenario.
FOREVER = 3600
# The tolerated lag of cluster time. It is less than any outage, so a clock that stops during one fails the check.
LAG_MAX = 3 * SECOND
# Seconds that a workload takes to stop, and its grace period.
STOPS = [(0, 10), (3, 10), (6, 10), (13, 15), (FOREVER, 4), (FOREVER, 13)]


def now() -> int:
    return round(time.clock_gettime(time.CLOCK_BOOTTIME) * SECOND)


@dataclass
class Commitment:
    id: str
    nodes: list[str]
    created: Bounds
    ended: Bounds | None = None
    waived: bool = False


class Recorder:
    """Sends an operator's requests, and records a scenario's steps, events and load."""

    token: str

    def __init__(self, seed: int, cluster: Cluster) -> None:
        self.seed, self.cluster = seed, cluster
        self.history = History()
        self.began = now()
        self.steps: list[str] = []
        self.down: list[Node] = []
        # Seconds by which the nodes' clocks are ahead.
        self.offset = 0
        # Cluster time at which the boot clock read zero.
        self.boot_ms = (time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)) * 1000

    def log_step(self, step: str) -> None:
        self.steps.append(f"{(now() - self.began) / SECOND:6.2f} {step}")

    def healthy_node(self) -> Node:
        return next(node for node in self.cluster.nodes if node not in self.down)

    def request(self, method: str, path: str, body: object = None, allow: int = 0) -> Any:
        """Repeats a request until its outcome is known. Returns None for the status `allow`."""
        request_id = f"{round((time.time() + self.offset) * 1000)}-{uuid.uuid4().hex[:16]}"

        def send() -> tuple[int, str] | None:
            with suppress(OSError, HTTPException):
                response = self.cluster.http(
                    method, path, body, token=self.token, node=self.healthy_node(), request_id=request_id
                )
                return None if response[0] in (429, 503) else response
            return None

        status, text = wait(send, f"{method} {path}")
        if status >= 400 and status != allow:
            raise RuntimeError(f"{method} {path} {body}: {status} {text}")
        return None if status == allow else json.loads(text)

    def get(self, path: str) -> Any:
        return self.request("GET", f"/v1/{path}")

    def to_ticks(self, ms: int) -> int:
        return round((ms - self.boot_ms) * SECOND / 1000)

    def events(self, *flags: str) -> list[Event]:
        self.get("nodes")
        found = []
        for line in self.cluster.ok("--json", "events", "--address", self.healthy_node().address, *flags).splitlines():
            event = json.loads(line)
            kind, data = event["type"].removeprefix("holdfast."), event["data"]
            data |= {"since": self.to_ticks(data["since"])} if kind == "silence-ended" else {}
            data |= {"expires": self.to_ticks(data["expires"])} if kind in EXPIRY_EVENTS and data["expires"] else {}
            data |= {"node": str(data["node"])} if "node" in data else {}
            found.append(Event(self.to_ticks(event["timems"]), kind, data))
        return found

    def record_events(self) -> None:
        sent = now()
        # This request only writes an event, whose timestamp shows the lag of cluster time.
        self.request("PUT", f"/v1/tenants/late-{self.seed}", {})
        self.history.events = self.events()
        # Only a clock that lags stamps a request with a time before it was sent.
        stamps = [e.at for e in self.history.events if e.type == "tenant-set"]
        self.history.clock_lag = min(max(0, sent - stamps[-1]), LAG_MAX)

    def probe_latency(self, done: threading.Event) -> None:
        """Measures how long this machine takes to wake a thread and run a small program."""
        while (due := now() + SECOND // 4) and not done.wait(0.25):
            call("setsid", self.cluster.binary, "--version")
            self.history.probes.append((due, now()))


class Scenario(Recorder):
    def __init__(self, seed: int, network: Lab, cluster: Cluster) -> None:
        super().__init__(seed, cluster)
        self.network = network
        self.rng = random.Random(seed)
        self.lease_specs: dict[str, dict[str, Any]] = {}
        # Their specs by lease. They are kept out of `lease_specs`, so that random releases skip them.
        self.arrays_and_dependents: dict[str, dict[str, Any]] = {}
        self.commitments: list[Commitment] = []
        self.machines: dict[str, Machine] = {}
        self.journal = cluster.root / "journal"
        # The tariff's minimum charge in seconds, and its tax rate in percent.
        self.minimum = self.rng.choice([0, 2, 5])
        self.tax = self.rng.choice(["0", "6", "8.875"])
        # The nodes' clocks are set back by `offset` seconds, to just before the end of the last month. A future month
        # end would not work, because this process checks certificates on the real clock.
        month_end = datetime.now(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
        self.offset = round(month_end.timestamp() - time.time()) - self.setup_seconds() - self.rng.randint(8, 30)
        self.boot_ms += self.offset * 1000
        self.month = f"{month_end:%Y-%m}"

    def setup_seconds(self) -> int:
        """Estimates how long the nodes take to start at the present load, so that the month ends among the leases."""
        since = now()
        for _ in range(5):
            call(self.cluster.binary, "--version")
        return min(30, 30 * (now() - since) // SECOND)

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
        # Every seventh seed has a single node.
        count = 3 if self.seed % 7 else 1
        flags = ["--config", str(config), "--simulate", f"{12 if count > 1 else 24}xh100"]
        for index in range(count):
            mounts = [(self.new_boot_id(f"n{index}"), "/proc/sys/kernel/random/boot_id")]
            mounts += [] if index else [(Path("/usr/bin"), str(local))]
            self.machines[f"n{index}"] = machine = self.network.machine(*mounts)
            # In a session of its own, as under systemd, a daemon has the same share of the CPU as a supervisor.
            cluster.add(*flags, machine=Machine(machine.host, ("setsid", *machine.enter))).serve_flags = [*flags]
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version with billing")
        self.node_ids = {name: str(node["id"]) for name, node in cluster.view().items()}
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
        cents = [0, self.rng.randint(100, 250), self.rng.randint(20, 100)]
        self.paid = {tenant: paid * 10_000 for tenant, paid in zip(TENANTS, cents, strict=True)}
        for tenant in TENANTS[1:]:
            self.prepay(tenant)
        self.log_step(f"nodes {self.node_ids}, minimum {self.minimum} s, tax {self.tax} %, payments {self.paid}")

    def prepay(self, tenant: str) -> None:
        self.cluster.ok("credit", "add", tenant, str(self.paid[tenant] / 1e6), "--reference", tenant)
        self.cluster.ok("credit", "limit", tenant, "prepaid")

    def new_boot_id(self, name: str) -> Path:
        (path := self.cluster.root / f"{name}.boot").write_text(f"{uuid.uuid4()}\n")
        return path

    def command(self, runtime_s: float, stop_delay_s: float, env: str = "/usr/bin/env") -> list[str]:
        job = [Path(__file__).parents[1] / "jobs/journal.py", self.journal, runtime_s, stop_delay_s]
        return [env, "--block-signal=TERM", "/usr/bin/python3", "-S", *map(str, job)]

    def zone(self, node: Node) -> str:
        return "abcde"[self.cluster.nodes.index(node)]

    def lease(self, runtime_s: float = FOREVER, stops: list[tuple[int, int]] = STOPS, **fields: Any) -> str | None:
        """Requests a lease. A prepaid tenant may be rejected."""
        stop_delay_s, grace = self.rng.choice(stops)
        spec = {"tenant": "postpaid", "devices": 1, "plan": "on-demand", "duration_ms": FOREVER * 1000}
        spec |= {"grace_ms": grace * 1000, "command": self.command(runtime_s, stop_delay_s), **fields}
        response = self.request("POST", "/v1/leases", spec, allow=0 if spec["tenant"] == "postpaid" else 402)
        lease: str | None = response and response["lease"]
        fields.pop("command", None)
        self.log_step(f"{lease or 'rejected'}: life {runtime_s}, linger {stop_delay_s}, grace {grace}, {fields}")
        if lease:
            self.lease_specs[lease] = spec
        return lease

    def release(self, lease: str | None) -> None:
        self.log_step(f"release {lease}, {self.get(f'leases/{lease}')['status']}")
        self.request("DELETE", f"/v1/leases/{lease}", allow=409)

    def live_leases(self) -> list[Any]:
        return [lease for lease in self.get("leases")["leases"] if lease["id"] in self.lease_specs]

    def gang_fields(self) -> dict[str, Any]:
        # Odd seeds fail over at once. With the default failover delay, a gang waits out most faults.
        failover = {"failover_after_ms": 0} if self.seed % 2 else {}
        return {"devices": 2, "nodes": min(2, len(self.cluster.nodes)), **failover}

    def release_early(self) -> None:
        """Releases a lease at once, or as soon as a node launches it."""
        lease = self.lease(stops=STOPS[1:], **self.rng.choice([{}, self.gang_fields()]))
        supervisors = f"n?/executor/lease-0-{str(lease).removeprefix('lease-')}-*"
        deadline = now() + self.rng.choice([0, SECOND, SECOND])
        while now() < deadline and not any(self.cluster.root.glob(supervisors)):
            time.sleep(0.005)
        self.request("DELETE", f"/v1/leases/{lease}")
        self.log_step(f"released {lease} early")

    def release_any(self) -> None:
        """Releases a random lease. Picks a status first, so that rare statuses are covered too."""
        leases, child_rng = self.live_leases(), random.Random(self.rng.random())
        if states := sorted({lease["status"] for lease in leases}):
            state = child_rng.choice(states)
            self.release(child_rng.choice([lease["id"] for lease in leases if lease["status"] == state]))

    def migrate(self) -> None:
        child_rng = random.Random(self.rng.random())
        if active := [lease["id"] for lease in self.live_leases() if lease["status"] == "active"]:
            moved = self.cluster.cli(
                "migrate", lease := child_rng.choice(active), "--address", self.healthy_node().address
            )
            self.log_step(f"migrate {lease}: {(moved.stdout + moved.stderr).strip()}")

    def launch_partial_gang(self) -> None:
        """Starts a gang whose program only the first machine has."""
        command = self.command(FOREVER, 4, f"{self.cluster.root}/local/env")
        zones = [self.zone(node) for node in self.cluster.nodes[:2]]
        self.lease(stops=[(4, 10)], label="half-launched", zones=zones, command=command, **self.gang_fields())

    def launch_reserved_gang(self, gpus: list[Any]) -> None:
        """Starts a gang on a commitment that spans the nodes of `gpus`."""
        isolation, reservation = self.rng.choice(["freeze", "stop", "keep"]), self.create_commitment(gpus)
        self.lease(plan="reserved", reservation=reservation, isolation=isolation, **self.gang_fields())

    def renew(self) -> None:
        """Renews a short lease, before its start or while it runs."""
        lease = self.lease(duration_ms=self.rng.randint(3000, 5000))
        time.sleep(self.rng.choice([0, 1]))
        more = {"more_ms": self.rng.randint(1000, 20_000)}
        self.log_step(f"renew {lease}, {more}: {self.request('POST', f'/v1/leases/{lease}/renew', more, allow=409)}")

    def run_random_actions(self, count: int) -> None:
        rng = self.rng
        actions: list[Callable[[], object]] = [
            self.release_early,
            self.migrate,
            self.renew,
            self.release_any,
            self.release_any,
            lambda: self.lease(rng.randint(0, 8), **self.gang_fields()),
            lambda: self.lease(rng.randint(0, 8), plan="spot", share_milli=500),
            lambda: self.lease(duration_ms=rng.randint(1000, 6000)),
            lambda: self.lease(0, tenant="prepaid", devices=rng.randint(1, 4), single_node=True),
        ]
        for action in rng.sample(actions, count):
            action()

    def create_commitment(self, gpus: list[Any]) -> str:
        """Commits to particular GPUs, so that they are unavailable exactly while their nodes are."""
        spec = {"tenant": "postpaid", "months": 1, "devices": len(gpus), "device_ids": [gpu["id"] for gpu in gpus]}
        since, reservation = now(), str(self.request("POST", "/v1/reservations", spec)["reservation"])
        self.commitments.append(Commitment(reservation, [str(gpu["node"]) for gpu in gpus], Bounds(since, now())))
        self.log_step(f"{reservation} on {[gpu['label'] for gpu in gpus]}")
        return reservation

    def cancel(self, commitment: Commitment) -> None:
        # An older binary lacks the flag, so its fee is never waived.
        commitment.waived = self.rng.random() < 0.5 and "--waive-fee" in self.cluster.ok("unreserve", "--help")
        self.get("reservations")
        since, flags = now(), ["--waive-fee"] if commitment.waived else []
        self.cluster.ok("unreserve", commitment.id, "--yes", "--address", self.healthy_node().address, *flags)
        commitment.ended = Bounds(since, now())
        self.log_step(f"cancelled {commitment.id} {flags}")

    def populate(self, victim: Node) -> None:
        """Creates each kind of lease, commitment and service, mostly on the node that will fail."""
        rng = self.rng
        prefer_victim: dict[str, Any] = {"prefer_zones": {self.zone(victim): 1000}}
        gpus = sorted(self.get("gpus")["gpus"], key=lambda gpu: gpu["label"] != victim.name)
        self.lease(plan="reserved", reservation=self.create_commitment(gpus[:1]))
        self.create_commitment([gpus[1], gpus[-1]])
        self.launch_reserved_gang([gpus[3], gpus[-3]])
        self.create_commitment(gpus[2:3])
        # The second preempts the first, once that has run for 30 s.
        for plan in ("spot", "on-demand"):
            self.lease(plan=plan, device_ids=[gpus[-2]["id"]])
        self.lease(isolation="keep", **rng.choice([prefer_victim, {"zones": [self.zone(victim)]}]))
        self.lease(isolation=rng.choice(["freeze", "stop"]), plan=rng.choice(["on-demand", "spot"]), **prefer_victim)
        self.lease(**self.gang_fields(), **prefer_victim)
        self.lease(tenant="prepaid", isolation=rng.choice(["freeze", "keep"]), **prefer_victim)
        flags = ["--tenant=postpaid", f"--prefer=zone:{self.zone(victim)}=1000", "--no-upload", "--yes"]
        self.cluster.ok(
            "service", "create", "web", "1xh100", "--plan=on-demand", *flags, "--", *self.command(FOREVER, 0)
        )
        self.launch_partial_gang()
        self.lease(0, tenant="short", devices=2, single_node=True)
        self.release_early()
        self.lease(duration_ms=1000, stops=STOPS[2:])

    def submit_arrays(self, victim: Node) -> None:
        """Submits an array with a dependent job, one that exceeds its cap, and one that exceeds its tenant's funds."""
        rng = random.Random(f"sweep {self.seed}")

        def submit(runtime_s: int, **fields: Any) -> str:
            spec = {"tenant": "postpaid", "devices": 1, "plan": "on-demand", "duration_ms": FOREVER * 1000}
            spec |= {"grace_ms": 1000, "command": self.command(runtime_s, 0), **fields}
            lease = str(self.request("POST", "/v1/leases", spec)["lease"])
            self.log_step(f"{lease}: life {runtime_s}, {fields}")
            self.arrays_and_dependents[lease] = spec
            return lease

        submit(1, after=[submit(rng.randint(3, 4), array="0-3%2", prefer_zones={self.zone(victim): 1000})])
        submit(3, array="0-99", cap_micros=rng.randint(45, 70) * 10_000)
        self.cluster.ok("tenant", "set", "sweeper", "--trusted", "--devices", 2)
        self.paid["sweeper"] = rng.randint(50, 100) * 10_000
        self.prepay("sweeper")
        submit(3, array="0-99", tenant="sweeper")

    def finish_arrays(self) -> None:
        """Releases the prepaid array, which would wait for a payment, and waits for the others to end."""
        for lease, spec in self.arrays_and_dependents.items():
            if spec["tenant"] != "postpaid":
                self.release(lease)
        wait(
            lambda: all(self.get(f"leases/{lease}")["status"] == "ended" for lease in self.arrays_and_dependents),
            "the arrays",
        )

    @contextmanager
    def fault(self, kind: str, nodes: list[Node], seconds: float) -> Iterator[None]:
        def inject(node: Node) -> None:
            if kind == "partition":
                return self.network.connect(self.machines[node.name], False)
            node.stop(signal.SIGTERM if kind in ("restart", "reboot") else signal.SIGKILL)
            if fault.kills_workloads:
                node.kill_workloads()
                self.new_boot_id(node.name)

        def repair(node: Node) -> None:
            return self.network.connect(self.machines[node.name], True) if kind == "partition" else node.start()

        self.log_step(f"{kind} of {[node.name for node in nodes]}")
        fault = Fault(kind, {self.node_ids[node.name] for node in nodes}, now())
        self.history.faults.append(fault)
        with ThreadPoolExecutor() as pool:
            list(pool.map(inject, nodes))
            fault.down, self.down = now(), nodes
            yield
            time.sleep(max(0, seconds - (now() - fault.down) / SECOND))
            self.log_step("repair")
            fault.repairing = now()
            list(pool.map(repair, nodes))
        self.down = [] if nodes == self.cluster.nodes else nodes
        wait(lambda: self.has_recovered(fault), "the recovery")
        fault.recovered, self.down = now(), []
        self.log_step("recovered")

    def has_recovered(self, fault: Fault) -> bool:
        """A node may still count as ready from before its fault, so a new daemon must also have registered."""
        registered = Counter(event.data["node"] for event in self.events("--type=node-registered"))
        for node in fault.nodes:
            if registered[node] <= sum(one.kind != "partition" for one in self.history.faults_of([node])):
                return False
        return all(node["status"] == "ready" for node in self.get("nodes")["nodes"])

    def execute(self, check: Callable[[], None]) -> None:
        """Fails one node and the whole cluster, in either order, and calls `check` after each."""
        rng, nodes = self.rng, self.cluster.nodes
        victim = rng.choice(nodes)
        self.populate(victim)
        if "--array" in self.cluster.ok("run", "--help"):
            self.submit_arrays(victim)
        faults = [(CLUSTER_FAULTS[self.seed % 3], nodes), (FAULTS[self.seed % 5] if nodes[1:] else "crash", [victim])]
        for kind, failing in rng.sample(faults, 2):
            self.run_random_actions(2)
            time.sleep(rng.uniform(2, 5))
            wait(lambda: all(node["voter"] for node in self.get("nodes")["nodes"]), "the voters")
            self.run_random_actions(1)
            with self.fault(kind, failing, rng.uniform(5, 9)):
                if failing != nodes:
                    time.sleep(rng.uniform(2, 6))
                    self.run_random_actions(2)
                    self.cancel(self.commitments[-1])
            check()
        time.sleep(2)
        # This file makes stopping workloads exit at once.
        (self.journal / "hurry").touch()
        self.request("DELETE", "/v1/services/web?tenant=postpaid")
        self.finish()

    def finish(self) -> None:
        for lease in self.live_leases():
            self.release(lease["id"])
        self.finish_arrays()
        wait(lambda: not self.get("leases")["leases"], "every lease to end")
        for commitment in self.commitments:
            if not commitment.ended:
                self.cancel(commitment)
        wait(lambda: not any(node.workload_pids() for node in self.cluster.nodes), "every process to exit")
        wait(lambda: not any(gpu["leased"] for gpu in self.get("gpus")["gpus"]), "every exit to be reported")
        wait(lambda: self.get("tenants/postpaid/account")["month"] == self.month, "the month end")
        self.record_events()


@contextmanager
def scenario(seed: int) -> Iterator[Scenario]:
    with lab() as network, ExitStack() as cleanup, Cluster() as cluster:
        run, done = Scenario(seed, network, cluster), threading.Event()
        threading.Thread(target=run.probe_latency, args=[done]).start()
        cleanup.callback(done.set)
        try:
            run.start(cleanup)
            yield run
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}:", *run.steps]))
            raise
