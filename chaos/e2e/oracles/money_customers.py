"""Self-service customers who send random requests of their own, while the operator changes prices. Needs root.

Each customer rents one GPU model, so that whatever happens to those GPUs is its own doing. It draws two kinds of
request and a few values of each parameter, and keeps to them: a uniform mix would rarely leave a spot lease alone for
30 s, and one large fee would hide every small gain.
"""

import json
import random
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any, TypeVar

from cluster import wait
from customers import Shop, open_shop
from money_floor import FILE_BYTES, HOUR, MONTH, Account, Booking, Order, Probe, Run, Tariff
from money_model import SECOND, Bounds, Period, between, read_journals, union
from money_scenario import FOREVER, Recorder, now
from stripe_mock import StripeMock
from tenancy import await_sandboxes

T = TypeVar("T")
Json = dict[str, Any]

# One for each customer.
MODELS = ("h100", "h200", "a100", "l40s", "b200", "a10")
NODES, GPUS_PER_NODE = 2, 2
POOL = NODES * GPUS_PER_NODE
MINUTE, DAY = 60 * SECOND, 24 * HOUR
# Customers send requests in the first rounds, and are watched until a spot lease can have been reclaimed.
ROUND, ACTIVE_ROUNDS, ROUNDS = 3 * SECOND // 2, 16, 28
# The shortest that the API takes.
KEEP_UNPAID = 10 * SECOND
DEFAULT_SERVICE_NOTICE = 7 * DAY
# The rival's lease is long enough to meet any reservation.
RIVAL_DURATION = 90 * DAY
# Dollars for a GPU-hour. They lie far apart and the plans close together, so that a stale price is below the floor.
PRICE_LEVELS = (20, 90, 400)
# Stripe's limits on a payment.
PAYMENT_MIN, PAYMENT_MAX = 500_000, 999_999_000_000


def ms(ticks: int) -> int:
    return ticks * 1000 // SECOND


class Shopper:
    """One customer. Its requests may be rejected; it records only those that were accepted."""

    def __init__(self, market: "Market", model: str, habits: list[str]) -> None:
        self.market, self.model, self.habits = market, model, habits
        self.rng = random.Random(f"{market.seed} {model}")
        self.client = market.shop.sign_up(f"{model}@example.com")
        self.account = Account(market.tariffs, market.trial)
        self.has_caps = self.rng.random() < 0.2
        # Early enough for its files to expire. A chargeback would mostly cut the longer habits short.
        charges_back = self.rng.random() < (0.2 if habits[0] in ("run_spot", "renew") else 0.6)
        self.chargeback_round = self.rng.randint(4, ACTIVE_ROUNDS - 4) if charges_back else None
        self.tastes: dict[str, Sequence[Any]] = {}
        # Each order journals into a directory of its own.
        self.orders: dict[Path, Order] = {}
        self.leases: dict[str, Order] = {}
        # What is left of each payment, by its page.
        self.payments: dict[str, int] = {}
        # The API paths of its volumes and workspaces, and of its services.
        self.stores: list[str] = []
        self.services: list[str] = []
        self.log(f"{self.client.tenant} will {', '.join(habits)}")

    def log(self, step: str) -> None:
        self.market.log_step(f"{self.model}: {step}")

    def pick(self, parameter: str, *values: T) -> T:
        """Returns one of the one or two values that this customer prefers."""
        taste: Sequence[T] = self.tastes.setdefault(parameter, self.rng.sample(values, self.rng.randint(1, 2)))
        return self.rng.choice(taste)

    def send(self, method: str, path: str, body: Json | None = None) -> Any:
        """Returns the response, or None if the request was rejected."""
        status, response = self.client.http(method, f"/v1/{path}", body)
        if status >= 500 or status in (400, 401, 405):
            raise RuntimeError(f"{method} {path} {body}: {status} {response}")
        outcome = response["detail"] if status >= 400 else response.get("lease") or response.get("reservation") or "ok"
        self.log(f"{method} {path} {summary(body or {})}: {outcome}")
        return response if status < 400 else None

    def live_leases(self) -> list[Json]:
        leases = self.client.ok("GET", "/v1/leases?tasks=true")["leases"]
        return [lease for lease in leases if not lease.get("array")]

    def top_up(self, micros: int = 0) -> None:
        micros = micros or self.pick("payment", 2, 30, 100, 300) * 10**6
        micros = min(max(micros + -micros % 10_000, PAYMENT_MIN), PAYMENT_MAX)
        if page := self.send("POST", "top-ups", {"amount_micros": micros}):
            self.market.stripe.pay(page["url"])
            self.payments[page["url"]] = micros

    def charge_back(self) -> None:
        """Disputes or gets a refund of each payment, in full or in part."""
        stripe, percent = self.market.stripe, self.pick("disputed", 100, 100, 100, 50)
        kind, subject = self.pick(
            "reversal", ("charge.dispute.created", stripe.dispute), ("refund.created", stripe.refund)
        )
        for url, left in self.payments.items():
            if cents := left * percent // 100 // 10_000:
                response = stripe.deliver(stripe.event(kind, subject(url, cents)))
                assert response == (200, {"recorded": True}), response
                self.payments[url] -= cents * 10_000
                self.log(f"{kind} of ${cents / 100}")

    def workload(self, duration: int, fields: Json, runtime_s: int = FOREVER) -> tuple[Json, Order]:
        """Returns the body of a request for a lease, and its record."""
        stop_delay_s, grace_s = self.pick("stop", (0, 10), (0, 1), (3, 10), (FOREVER, 4), (FOREVER, 13))
        (directory := self.market.journal / f"{self.model}-{len(self.orders)}").mkdir()
        directory.chmod(0o777)
        job = ["/journal/journal.py", f"/journal/{directory.name}", str(runtime_s), str(stop_delay_s)]
        spec: Json = {
            "models": [self.model],
            "devices": 1,
            "duration_ms": ms(duration),
            "grace_ms": grace_s * 1000,
            "command": ["/usr/bin/env", "--block-signal=TERM", "/usr/bin/python3", "-S", *job],
            "job": {"volumes": [{"source": str(self.market.journal), "target": "/journal"}]},
        } | fields
        if self.has_caps:
            spec["cap_micros"] = self.pick("cap", 300_000, 2_000_000)
        order = Order(spec["devices"], grace_s * SECOND, now(), [(duration, self.market.tariffs[-1])])
        self.orders[directory] = order
        return spec, order

    def mount(self, spec: Json) -> None:
        if volumes := [path.removeprefix("volumes/") for path in self.stores if path.startswith("volumes/")]:
            spec["job"]["volumes"].append({"source": volumes[-1], "target": "/data", "writable": False})

    def submit(self, path: str, spec: Json, order: Order) -> bool:
        if accepted := self.send("POST", path, spec):
            self.leases[accepted["lease"]] = order
        return bool(accepted)

    def shape(self) -> Json:
        devices = self.pick("devices", 1, 2, POOL, POOL)
        return {"devices": devices} | ({"nodes": NODES} if devices > GPUS_PER_NODE else {})

    def run_job(self, shape: Json | None = None) -> None:
        plan = self.pick("plan", {}, {"plan": "on-demand"}, {"plan": "reserved"})
        runtime_s = self.pick("runtime", 0, 5, FOREVER)
        spec, order = self.workload(HOUR, (shape or self.shape()) | plan, runtime_s)
        self.mount(spec)
        self.submit("leases", spec, order)

    def run_spot(self) -> None:
        """Runs on spot GPUs, and then also on demand, for which they must be reclaimed."""
        if any(lease["plan"] == "spot" for lease in self.live_leases()):
            self.run_job({"devices": POOL, "nodes": NODES})
        else:
            self.submit("leases", *self.workload(HOUR, self.shape() | {"plan": "spot"}))

    def run_array(self) -> None:
        spec, order = self.workload(HOUR, {"array": "0-3%1"}, 4)
        order.notice = MONTH
        self.send("POST", "leases", spec)

    def renew(self) -> None:
        """Renews a short lease, or starts one."""
        live = [lease["id"] for lease in self.live_leases() if lease["status"] != "ending"]
        if not (short := [one for one in live if one in self.leases and self.leases[one].terms[0][0] < MINUTE]):
            plan = self.pick("renewed plan", {}, {"plan": "on-demand"}, {"plan": "spot"})
            self.submit("leases", *self.workload(self.rng.randint(7, 10) * SECOND, plan))
            return
        lease, more = self.rng.choice(short), self.pick("renewal", 4 * SECOND, 6 * SECOND, 9 * SECOND, 30 * DAY)
        if self.send("POST", f"leases/{lease}/renew", {"more_ms": ms(more)}):
            self.leases[lease].terms.append((more, self.market.tariffs[-1]))

    def interrupt(self) -> None:
        """Releases or migrates a lease, or starts one."""
        if not (leases := self.live_leases()):
            self.run_job()
        elif self.pick("migrates", False, True):
            self.send("POST", f"leases/{self.rng.choice(leases)['id']}/migrate", {})
        else:
            self.send("DELETE", f"leases/{self.rng.choice(leases)['id']}")

    def book(self, ahead: int, length: int, **fields: Any) -> None:
        """Reserves GPUs, for exactly the quote or with what is in the account, and may run on them."""
        shape, since = self.shape(), now()
        spec = {"models": [self.model], "devices": shape["devices"], **fields}
        spec |= {"from_ms": round(self.market.boot_ms) + ms(since + ahead)} if ahead else {}
        if self.pick("pays the quote", True, True, False) and (quote := self.send("POST", "reservations/quote", spec)):
            self.top_up(quote["total_micros"] + quote.get("tax_micros", 0))
        if accepted := self.send("POST", "reservations", spec):
            window, tariff = Bounds(since + ahead, since + ahead + length), self.market.tariffs[-1]
            booking = Booking(accepted["reservation"], shape["devices"], "months" in spec, tariff, since, window)
            self.account.bookings.append(booking)
            if not ahead and self.pick("uses it", True, True, False):
                claims = [{}, {"plan": "reserved"}, {"plan": "reserved", "reservation": booking.id}]
                claim = claims[self.pick("claim", 0, 1, 2)]
                self.submit("leases", *self.workload(min(length, HOUR) // 2, shape | claim))

    def bookings(self) -> list[Booking]:
        return [booking for booking in self.account.bookings if not booking.cancelled]

    def likes_to_cancel(self) -> bool:
        return self.pick("cancels", False, False, False, True)

    def cancel(self, booking: Booking) -> None:
        if self.send("DELETE", f"reservations/{booking.id}"):
            booking.cancelled = now()

    def reserve(self) -> None:
        if self.bookings() and self.likes_to_cancel():
            self.cancel(self.rng.choice(self.bookings()))
        elif len(self.bookings()) < 2:
            length = self.pick("window", MINUTE, MINUTE, 2 * MINUTE, HOUR, DAY)
            self.book(self.pick("ahead", 0, 2 * MINUTE, 6 * DAY, 80 * DAY), length, duration_ms=ms(length))

    def commit(self) -> None:
        if not self.bookings():
            self.book(0, MONTH, months=1)
        elif self.likes_to_cancel():
            self.cancel(self.rng.choice(self.bookings()))

    def upload(self, name: str) -> None:
        (file := self.market.cluster.root / "file").write_text(self.rng.randbytes(FILE_BYTES // 2).hex())
        copy = self.market.cluster.cli("cp", file, f"{name}:file", env=self.client.env)
        self.log(f"cp to {name}: {copy.stderr.strip() if copy.returncode else 'ok'}")

    def store(self) -> None:
        if "volumes/data" not in self.stores and self.send("POST", "volumes", {"name": "data"}):
            self.stores.append("volumes/data")
            self.upload("data")

    def serve(self) -> None:
        """Creates a service on a volume, or scales it."""
        instances = {"instances_min": self.pick("instances", 0, 0, 1), "instances_max": 1, "scale_down_after_ms": 1000}
        if self.services:
            self.send("POST", f"{self.services[0]}/update", {"settings": instances})
            return
        self.store()
        spec, order = self.workload(self.pick("instance's lease", 10 * SECOND, DAY), {})
        spec.pop("cap_micros", None)
        order.notice = self.market.service_notice
        self.mount(spec)
        if self.send("POST", "services", {"name": "web", "instance": spec, "settings": instances}):
            self.services.append("services/web")

    def use_workspace(self) -> None:
        """Creates, stops or starts a workspace."""
        exists = (path := "workspaces/dev") in self.stores
        if exists and self.client.http("GET", f"/v1/{path}")[1].get("state") != "stopped":
            if self.rng.random() < 0.5:
                self.send("POST", f"{path}/stop")
            return
        plan = self.pick("workspace's plan", {}, {"plan": "on-demand"}, {"plan": "spot"})
        spec, order = self.workload(self.pick("workspace's time", 8 * SECOND, HOUR), plan)
        writer = f'[ -e file ] || base64 /dev/urandom | head -c {FILE_BYTES} >file; exec "$@"'
        spec["command"] = ["sh", "-c", writer, "sh", *spec["command"]]
        if exists:
            self.submit(f"{path}/start", spec, order)
        elif self.submit("workspaces", spec | {"name": "dev"}, order):
            self.stores.append(path)

    def act(self, number: int) -> None:
        """Takes its turn in a round. It begins with its main habit."""
        if number == self.chargeback_round:
            self.charge_back()
        if number < ACTIVE_ROUNDS and (number < 2 or self.rng.random() < 0.5):
            action: Callable[[], None] = getattr(self, self.rng.choices(self.habits, [3, 1 if number else 0])[0])
            action()

    def can_download(self, path: str) -> bool:
        # A download from a running workspace would make it take a snapshot.
        if self.client.http("GET", f"/v1/{path}")[1].get("state") not in ("stopped", "available", "in-use"):
            return False
        status, archive = self.market.cluster.http("GET", f"/v1/{path}/files?path=file", token=self.client.token)
        return status == 200 and len(archive) >= FILE_BYTES

    def observe(self) -> None:
        since, balance, leases = now(), self.client.balance(), self.live_leases()
        # Queued time is free, but a debtor's place in the queue must keep nothing from others.
        paying = [one for one in leases if not one.get("reservation") and (balance >= 0 or one["status"] != "pending")]
        kept = max(0, POOL - self.market.available(self.model) - sum(lease["devices_min"] for lease in paying))
        files = frozenset(filter(self.can_download, self.stores))
        probes, card = self.account.probes, sum(self.payments.values())
        if not probes or (probes[-1].kept, probes[-1].files, probes[-1].balance < 0) != (kept, files, balance < 0):
            self.log(f"seen: {kept} GPUs kept, files in {sorted(files)}, balance ${balance / 1e6}")
        probes.append(Probe(Bounds(since, now()), kept, card, balance, files))

    def leave(self) -> None:
        for path in self.services:
            self.send("DELETE", path)
        for directory in self.orders:
            (directory / "hurry").touch()
        for lease in self.client.ok("GET", "/v1/leases")["leases"]:
            self.send("DELETE", f"leases/{lease['id']}")

    def settle(self) -> None:
        """Ends its reservations as cheaply as it can. The operator waives the rest of a commitment."""
        for booking in self.bookings():
            if not booking.is_commitment:
                self.cancel(booking)
            if not booking.cancelled:
                self.market.request("POST", f"/v1/reservations/{booking.id}/waive", allow=404)
                booking.cancelled = now()
        self.observe()

    def read_account(self) -> Account:
        market, account, tenant = self.market, self.account, self.client.tenant
        for row in market.get(f"invoices?tenant={tenant}")["invoices"]:
            for line in market.get(f"invoices/{row['month']}?tenant={tenant}")["lines"]:
                item = line["lease"] or ("reservations" if line["reservation"] else "storage")
                account.invoiced[item] = account.invoiced.get(item, 0) + line["amount_micros"]
        for directory, order in self.orders.items():
            for lease in sorted({path.name.split("_")[0] for path in directory.glob("*.run")}):
                if attempts := read_journals(directory, lease):
                    least, most = market.history.lease_bounds(lease, attempts, False, 0, order.grace)
                    # A cap may cut the minimum charge.
                    billable = Bounds(least, max(most, market.minimum))
                    ranks = [rank for ranks in attempts.values() for rank in ranks]
                    is_out_of_funds = market.get(f"leases/{lease}").get("end_cause") == "funds"
                    account.runs.append(Run(lease, order, ranks, billable, market.reserved(lease), is_out_of_funds))
        nodes = [str(node["id"]) for node in market.get("nodes")["nodes"]]
        account.outages = union(map(market.history.false_suspicions, nodes))
        return account


def summary(body: Json) -> str:
    """A request's body without the parts that are the same in all."""
    shown = {
        key: value for key, value in (body | body.get("instance", {})).items() if key not in ("instance", "models")
    }
    if "command" in shown:
        shown["life"], shown["linger"] = shown.pop("command")[-2:]
        shown["volumes"] = len(shown.pop("job")["volumes"]) - 1
    return " ".join(f"{key}={json.dumps(value)}" for key, value in shown.items())


# Each customer has one main habit, and a second one from either list.
MAIN_HABITS = ("run_spot", "renew", "reserve", "commit", "serve", "use_workspace")
OTHER_HABITS = ("run_job", "run_array", "interrupt", "store", "top_up")


class Market(Recorder):
    """The operator, a rival tenant who only asks what it could rent, and the customers."""

    def __init__(self, seed: int, shop: Shop, stripe: StripeMock, journal: Path) -> None:
        super().__init__(seed, shop.cluster)
        self.shop, self.stripe, self.journal, self.token = shop, stripe, journal, shop.operator.token
        self.rng = random.Random(seed)
        self.tariffs: list[Tariff] = []
        self.level = self.rng.choice(PRICE_LEVELS)
        self.minimum = self.rng.choice([0, 0, 2]) * SECOND
        self.trial = self.rng.choice([0, 0, 0, 2, 5000]) * 10**6
        self.service_notice = DEFAULT_SERVICE_NOTICE
        self.cluster.ok("tenant", "set", "rival")
        self.rival = self.cluster.token("tenant", "--tenant", "rival")
        self.set_rules()
        self.reprice()
        mains = self.rng.sample(MAIN_HABITS, len(MODELS))
        seconds = self.rng.sample(MAIN_HABITS + OTHER_HABITS, len(MODELS))
        self.shoppers = [Shopper(self, model, habits) for model, *habits in zip(MODELS, mains, seconds, strict=True)]

    def apply(self, text: str) -> None:
        (path := self.cluster.root / "tariff.toml").write_text(text)
        self.cluster.ok("tariff", "apply", path)

    def set_rules(self) -> None:
        rng, keys = self.rng, wait(lambda: self.cluster.cli("tariff", "show").stdout, "the tariff")
        rules = [
            f"spot.free_first_hour = {rng.choice(['true', 'true', 'true', 'false'])}",
            f'fees.minimum = "{self.minimum // SECOND}s"',
            f'tax.rate = "{rng.choice(["0", "8.875"])}%"',
            f"new_tenants.devices = {rng.choice([1, 2, 2, 3]) * POOL}",
            f"new_tenants.trial_credit = {self.trial // 10**6 or json.dumps('none')}",
        ]
        # Older releases lack these keys. Cancelling an hour costs six minutes, which pays for the whole scenario.
        notice, is_short = rng.choice([2, 5]) * SECOND, rng.random() < 0.5
        if "service_notice" in keys:
            self.service_notice = notice
            rules.append(f'billing.service_notice = "{notice // SECOND}s"')
        if "shortest" in keys and is_short:
            rules.append('reservations.shortest = "1h"')
        self.apply("\n".join(rules))
        pricing = self.get("pricing")
        pricing["tariff"]["version"] += 1
        policy = pricing["policy"] | {"keep_unpaid": ms(KEEP_UNPAID)}
        self.request("PUT", "/v1/pricing", {"tariff": pricing["tariff"], "policy": policy})
        self.log_step(f"operator: {', '.join(rules)}")

    def reprice(self) -> None:
        rng = self.rng
        self.level = level = rng.choice([level for level in PRICE_LEVELS if level != self.level])
        spot, committed, storage = rng.randint(85, 95), rng.randint(85, 95), rng.randint(1, 9) * 100_000
        lines = [f"gpus.{model} = {{ on_demand = {level}, spot = {level * spot / 100} }}" for model in MODELS]
        lines += [f'commitments = {{ 1 = "{100 - committed}%", 12 = "none", 36 = "none" }}']
        since = now()
        self.apply("\n".join([*lines, f"fees.storage_per_gb_month = {storage}"]))
        lowest = Fraction(level * min(spot, committed), 100)
        self.tariffs.append(Tariff(Bounds(since, now()), lowest, Fraction(level), storage))
        self.log_step(f"operator: ${level}/h, spot {spot} %, committed {committed} %, storage ${storage}")

    def available(self, model: str) -> int:
        """How many GPUs of a model the rival could rent now."""
        spec = {"models": [model], "devices": POOL, "duration_ms": ms(RIVAL_DURATION), "command": ["true"]}
        status, text = self.cluster.http("POST", "/v1/previews", spec, token=self.rival)
        assert status == 200, text
        return POOL if (preview := json.loads(text))["fits"] else int(preview["largest"])

    def reserved(self, lease: str) -> Period:
        """When a lease claimed a reservation. One that names no plan may join a commitment and leave it."""
        own = [e for e in self.history.events if e.type == "lease-conditioned" and e.data["lease"] == lease]
        ends = [*(event.at for event in own[1:]), now()]
        return union(between(e.at, end) for e, end in zip(own, ends, strict=False) if "reservation-" in str(e.data))

    def execute(self) -> None:
        changes = self.rng.sample(range(2, ACTIVE_ROUNDS - 2), 3)
        for shopper in self.shoppers:
            shopper.top_up()
        began = now()
        for number in range(ROUNDS):
            if number in changes:
                self.reprice()
            for shopper in self.shoppers:
                shopper.act(number)
                shopper.observe()
            time.sleep(max(0, began + (number + 1) * ROUND - now()) / SECOND)
        for shopper in self.shoppers:
            shopper.leave()
        wait(lambda: not self.get("leases")["leases"], "every lease to end")
        wait(lambda: not any(gpu["leased"] for gpu in self.get("gpus")["gpus"]), "every exit to be reported")
        for shopper in self.shoppers:
            shopper.settle()
        self.record_events()


@contextmanager
def market(seed: int) -> Iterator[Market]:
    with StripeMock() as stripe, tempfile.TemporaryDirectory(prefix="hf-", dir="/dev/shm") as directory:
        # In memory, so that a busy disk makes no gap in a journal.
        (journal := Path(directory, "journal")).mkdir()
        shutil.copy(Path(__file__).parents[1] / "jobs/journal.py", journal)
        config = f"""
            storage.segment_mib = 8
            devices = {{ cpu_milli = 64000, memory_mib = 512000 }}
            workloads.volumes = [{{ path = "{journal}", writable = true }}]
            [payments]
            min = {PAYMENT_MIN / 10**6}
            max = {PAYMENT_MAX // 10**6}
            {stripe.config(Path(directory))}
        """
        gpus = ",".join(f"{GPUS_PER_NODE}x{model}" for model in MODELS)
        with open_shop(config, nodes=NODES, gpus=gpus) as shop:
            stripe.endpoint = shop.cluster.nodes[0]
            await_sandboxes(shop.cluster)
            run, done = Market(seed, shop, stripe, journal), threading.Event()
            threading.Thread(target=run.probe_latency, args=[done]).start()
            try:
                yield run
            except Exception as error:
                error.add_note("\n".join([f"seed {seed}:", *run.steps]))
                raise
            finally:
                done.set()
