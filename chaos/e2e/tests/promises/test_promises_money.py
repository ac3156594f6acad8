"""Checks billing under random faults (the Money oracle in docs/testing.md).

A tenant pays for the time that it held GPUs; bills, balances and invoices agree; no prepaid balance is negative.
Each `check_*` function produces a message for each violation. Amounts are in microdollars, and times in ticks.

A test's name ends in its seed. Scenarios mostly wait, so several run at once.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from fractions import Fraction

import pytest

from cluster import LARGE_DISK_MIB, Cluster
from lab import lab
from money_model import SECOND, Event, Fault, History, Rank, read_journals
from money_scenario import COMMITMENT_PRICE, PRICES, Scenario
from test_promises import SEEDS

# A debug build needs a third of a core for each.
CONCURRENT = 3
HOUR = 3600 * SECOND
SERVICE_INSTANCE_SPEC = {
    "tenant": "postpaid",
    "devices": 1,
    "plan": "on-demand",
    "isolation": "keep",
    "grace_ms": 10_000,
}
# Each of two invoices rounds up by less than 1.5 cents, with tax.
WRITE_OFF_MAX = 20_000


class PowerCutScenario(Scenario):
    """The scenario on nodes with their own disks. A power cut also hits a lease in its first seconds."""

    def fault(self, kind, nodes, seconds):
        if kind == "power":
            self.lease(prefer_zones={self.zone(self.rng.choice(nodes)): 1000})
            time.sleep(self.rng.uniform(0, 2))
        return super().fault(kind, nodes, seconds)

    def new_boot_id(self, name):
        """Called before a node's first start, and whenever a fault has killed its workloads."""
        for node in self.cluster.nodes:
            if node.name == name:
                node.power_off(flush=self.history.faults[-1].kind == "reboot")
        return super().new_boot_id(name)


@contextmanager
def power_cut_scenario(seed):
    with lab() as network, ExitStack() as cleanup, Cluster(disk_mib=LARGE_DISK_MIB) as cluster:
        run, done = PowerCutScenario(seed, network, cluster), threading.Event()
        threading.Thread(target=run.probe_latency, args=[done]).start()
        cleanup.callback(done.set)
        try:
            run.start(cleanup)
            yield run
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}:", *run.steps]))
            raise


def cents(micros):
    """Rounds to cents, ties to even."""
    return round(micros, -4)


def invoices(run, tenant):
    months = sorted(row["month"] for row in run.get(f"invoices?tenant={tenant}")["invoices"])
    return [run.get(f"invoices/{month}?tenant={tenant}&explain=true") for month in months]


def balance(run, tenant):
    return run.get(f"tenants/{tenant}/account")["balance_micros"]


def is_out_of_funds(run, tenant):
    """Time that a prepaid tenant cannot pay for is not billed."""
    alerts = [(e.data["tenant"], e.data["level"]) for e in run.history.events if e.type == "spend-alerted"]
    return tenant != "postpaid" and ((tenant, "exhausted") in alerts or balance(run, tenant) <= 20_000)


def was_stopped_for_funds(run, lease, spec):
    """If a fault then makes its grace period free, what was held for that stays in the balance, with no alert."""
    endings = [(e.data["lease"], e.data["reason"]) for e in run.history.events if e.type == "lease-ending"]
    return spec["tenant"] != "postpaid" and (lease, "capped") in endings


def rounded_total(lines):
    """The expected total of a lease's or a commitment's invoice lines. Each SLA credit is rounded separately."""
    credits = [entry["amount_micros"] for line in lines if line["kind"] == "sla-credit" for entry in line["entries"]]
    return cents(sum(line["amount_micros"] for line in lines) - sum(credits)) + sum(map(cents, credits))


def check_amount(name, micros, bounds, dollars_per_hour):
    """Yields a finding unless an amount is the price of a time within bounds."""
    ticks = round(Fraction(micros * HOUR, 10**6) / dollars_per_hour)
    text = f"{name} {ticks / SECOND} s, expected {bounds.least / SECOND} to {bounds.most / SECOND} s"
    if not bounds.least <= ticks <= bounds.most:
        yield text


def lease_timeline(run, lease, attempts):
    lines = [
        (event.at, f"{event.type} {event.data.get('node', '')}")
        for event in run.history.events
        if event.data.get("lease") == lease
    ]
    for attempt, ranks in attempts.items():
        for rank in ranks:
            seen = [
                (rank.forked, "starts"),
                (rank.sigterm, "gets SIGTERM"),
                (rank.last_seen, "exits" if rank.exited else "is last seen"),
            ]
            seen += [(since, f"pauses for {(until - since) / SECOND} s") for since, until, _ in rank.gaps]
            lines += [(at, f"journal: {attempt} on {rank.node} {what}") for at, what in seen if at]
    return "".join(
        f"\n  {(at - run.began) / SECOND:6.2f} {what}" for at, what in sorted(lines, key=lambda line: line[0])
    )


def tasks_of(run, array):
    """The index of each task's lease. The API supplies the tasks that ended before they wrote a journal file."""
    listed = {task["lease"]: task["index"] for task in run.get(f"leases/{array}/tasks")["tasks"] if task["lease"]}
    journalled = (path.stem.split("_") for path in run.journal.glob(f"{array}_*.task"))
    return listed | {lease: int(index) for _, index, lease in journalled}


def ranks_of(run, lease):
    return [rank for ranks in read_journals(run.journal, lease).values() for rank in ranks]


def check_array(run, array, spec, lines):
    """An array's bill must be the sum of its tasks, each of which `check_leases` checks."""
    tasks, shown, bill = tasks_of(run, array), run.get(f"leases/{array}"), run.get(f"leases/{array}/bill")
    cost = sum(line["amount_micros"] for line in lines if line["lease"] in tasks)
    if (total := bill["total_micros"] + bill["other_micros"]) != cost:
        yield f"{array}: the bill is {total}, and its tasks are invoiced {cost}"
    if shown["array"]["cost_micros"] != bill["total_micros"]:
        yield f"{array}: shows {shown['array']}, and the bill is {bill['total_micros']}"
    if len(set(tasks.values())) != len(tasks):
        yield f"{array}: a task has two leases: {tasks}"
    # The unspent cap must not exceed the cheapest task's cost: the minimum charge, or 1 s plus its 1 s grace period.
    cheapest_task = max(run.minimum, 2) * PRICES[spec["plan"]] * 10**6 / 3600
    if (cap := spec.get("cap_micros")) and not cap - cheapest_task - 1 <= bill["total_micros"] <= cap:
        yield f"{array}: ended at {bill['total_micros']} under a cap of {cap}"


def check_dependent(run, lease, array):
    started = min((rank.first_seen for rank in ranks_of(run, lease)), default=0)
    tasks = tasks_of(run, array)
    done = {tasks[task] for task in tasks for rank in ranks_of(run, task) if rank.exited and rank.last_seen <= started}
    if len(done) != run.get(f"leases/{array}")["array"]["tasks"]:
        yield f"{lease}: started after only tasks {done} of {array}" if started else f"{lease}: never ran"


def check_arrays_and_dependents(run, lines):
    for lease, spec in run.arrays_and_dependents.items():
        if "array" in spec:
            yield from check_array(run, lease, spec, lines)
        else:
            yield from check_dependent(run, lease, *spec["after"])


def check_leases(run, lines):
    specs = dict(run.lease_specs)
    for lease, spec in run.arrays_and_dependents.items():
        specs |= dict.fromkeys(tasks_of(run, lease) if "array" in spec else [lease], spec)
    journalled = {path.name.split("_")[0] for path in run.journal.glob("*.run")}
    for lease in sorted({*specs, *journalled, *(line["lease"] for line in lines if line["lease"])}):
        spec, bill = specs.get(lease, SERVICE_INSTANCE_SPEC), run.get(f"leases/{lease}/bill")
        total = bill["total_micros"] + bill["other_micros"]
        own = [line for line in lines if line["lease"] == lease]
        invoiced = [sum(line[amount] for line in own) for amount in ("amount_micros", "rounded_micros")]
        if invoiced != [total, rounded_total(own)]:
            yield f"{lease}: the bill is {total}, and its invoice lines are {invoiced}, exact and rounded"
            yield f"  bill: {bill}\n  invoice lines: {own}{lease_timeline(run, lease, {})}"
        if rate := PRICES[spec["plan"]] * spec["devices"] * Fraction(spec.get("share_milli", 1000), 1000):
            attempts = read_journals(run.journal, lease)
            keep, grace = spec.get("isolation") == "keep", spec["grace_ms"] * SECOND // 1000
            bounds = run.history.lease_bounds(lease, attempts, keep, run.minimum * SECOND, grace)
            if "cap_micros" in spec or is_out_of_funds(run, spec["tenant"]) or was_stopped_for_funds(run, lease, spec):
                bounds = bounds._replace(least=0)
            for finding in check_amount(f"{lease}: billed", total, bounds, rate):
                yield finding + lease_timeline(run, lease, attempts)
        elif total:
            yield f"{lease}: billed {total} inside a commitment"


def check_commitments(run, lines):
    rows = [
        row
        for invoice in invoices(run, "postpaid")
        for row in run.get(f"sla?month={invoice['month']}").get("reservations", [])
    ]
    for commitment in run.commitments:
        leases = [lease for lease, spec in run.lease_specs.items() if spec.get("reservation") == commitment.id]
        ranks = [rank for lease in leases for rank in ranks_of(run, lease)]
        served, lost = run.history.commitment_bounds(commitment.nodes, commitment.created, commitment.ended, ranks)
        own = [line for line in lines if line["reservation"] == commitment.id and not line["lease"]]
        used, fee = (
            sum(line["amount_micros"] for line in own if line["kind"] in kinds)
            for kinds in (["reservation", "sla-credit"], ["cancellation"])
        )
        yield from check_amount(f"{commitment.id}: GPU time billed", used, served, COMMITMENT_PRICE)
        if not commitment.waived:
            # A commitment month has 730 hours. The cancellation fee is the contract value less used and lost time.
            contract_value = len(commitment.nodes) * COMMITMENT_PRICE * 730 * 10**6
            yield from check_amount(
                f"{commitment.id}: GPU time taken off the term", contract_value - used - fee, lost, COMMITMENT_PRICE
            )
        elif fee:
            yield f"{commitment.id}: a waived fee of {fee}"
        if (invoiced := sum(line["rounded_micros"] for line in own)) != rounded_total(own):
            yield f"{commitment.id}: {used + fee} is invoiced as {invoiced}"
        down = (
            sum(row["down_ms"] for row in rows if row["reservation"] == commitment.id)
            * len(commitment.nodes)
            * SECOND
            // 1000
        )
        # A month or a commitment that ends before a failure is detected gets a credit instead.
        credited = -sum(line["amount_micros"] for line in own if line["kind"] == "sla-credit")
        down += round(Fraction(credited * HOUR, 10**6) / COMMITMENT_PRICE)
        if not lost.least <= down <= lost.most:
            yield f"{commitment.id}: sla has {down} ticks of GPU downtime, expected {lost}"


def check_account(run, tenant):
    expected, written_off = run.paid[tenant], 0
    for invoice in invoices(run, tenant):
        subtotal = sum(line["rounded_micros"] for line in invoice["lines"])
        gross = subtotal + cents(subtotal * Fraction(run.tax) / 100)
        waived = sum(one["amount_micros"] for one in invoice["payments"] if one["reference"].startswith("rounding:"))
        expected, written_off = expected + waived - gross, written_off + waived
        if (shown := (invoice["gross_micros"], invoice["closing_balance_micros"])) != (gross, expected):
            yield f"{tenant}: total and balance of {invoice['month']} are {shown}, expected {gross} and {expected}"
    if cents(shown := balance(run, tenant)) != expected:
        yield f"{tenant}: the balance is {shown}, and its invoices leave {expected}"
    if tenant != "postpaid" and expected < 0:
        yield f"{tenant}: overdrawn to {expected}"
    if not 0 <= written_off <= (0 if tenant == "postpaid" else WRITE_OFF_MAX):
        yield f"{tenant}: {written_off} is written off"


def check_draft_invoices(run):
    """While workloads run, the draft's balance lies between two readings of the account."""

    def agree():
        before = balance(run, tenant)
        draft = run.get(f"invoices/current?tenant={tenant}")["closing_balance_micros"]
        return cents(before) >= draft >= cents(balance(run, tenant))

    for tenant in run.paid:
        # An outage that is credited between the readings raises the balance.
        if not any(agree() for _ in range(3)):
            yield f"{tenant}: the balance differs from the draft invoice"


def invoice_lines(run):
    return [line for tenant in run.paid for invoice in invoices(run, tenant) for line in invoice["lines"]]


def check_ledger(run):
    """Compares readings of one ledger state. A returning node's report can adjust an ended lease between them."""

    def postings():
        return len(run.events("--type=ledger-posted,lease-charged"))

    for _ in range(3):
        before, lines = postings(), invoice_lines(run)
        findings = [*check_leases(run, lines), *check_arrays_and_dependents(run, lines), *check_commitments(run, lines)]
        findings += [finding for tenant in run.paid for finding in check_account(run, tenant)]
        if postings() == before > 0:
            return findings
        run.log_step("an entry was posted between the readings")
    return ["the ledger keeps changing after every lease has ended"]


def run_and_check(seed):
    with power_cut_scenario(seed) as run:
        findings = []
        run.execute(lambda: findings.extend(check_draft_invoices(run)))
        findings += check_ledger(run)
        nodes = [e for e in run.history.events if e.type.startswith(("node-", "silence-", "month-"))]
        logged = [f"{(e.at - run.began) / SECOND:6.2f} log: {e.type} {e.data.get('node', '')}" for e in nodes]
        return findings, sorted(run.steps + logged)


@pytest.fixture(scope="module")
def results_by_seed(request):
    seeds = [item.callspec.params["seed"] for item in request.session.items if item.originalname == "test_money"]
    pool = ThreadPoolExecutor(CONCURRENT)
    try:
        futures = {seed: pool.submit(run_and_check, seed) for seed in seeds}
        wait(futures.values())
        return futures
    finally:
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("seed", SEEDS)
def test_money(seed, results_by_seed):
    findings, steps = results_by_seed[seed].result()
    if findings:
        pytest.fail("\n".join([*findings, f"seed {seed}:", *steps]), pytrace=False)


@pytest.mark.parametrize(
    ("term", "last", "gaps", "fault", "seconds"),
    # `term` is the time of SIGTERM, `last` that of the exit, and `seconds` the billable time.
    [
        (None, 30, [], None, 30),
        (20, 26, [], None, 20),  # A short stop is not billed.
        (20, 45, [], None, 35),  # Only 10 s of a long stop are unbilled.
        (1, 9, [], None, 8),  # The unbilled part is no longer than the run.
        (None, 30, [(10 * SECOND, 17 * SECOND, 0)], None, 23),  # A freeze is not billed.
        (None, 30, [], "restart", 30),  # With `keep`, the workload runs through these faults.
        (None, 30, [], "partition", 30),
    ],
)
def test_the_money_model_is_tight_on_an_idle_machine(term, last, gaps, fault, seconds):
    history = History([Fault(fault, {"a"}, *(at * SECOND for at in (10, 10, 20, 21)))] if fault else [])
    rank = Rank("a", 0, 0, term and term * SECOND, last * SECOND, True, gaps)
    least, most = history.attempt_bounds([rank], [], keep=True)
    assert seconds - (1.5 if fault else 1) < least / SECOND <= seconds <= most / SECOND < seconds + 1


# The workload exits at 9 s, and its node is cut off from 10 s on.
@pytest.mark.parametrize(("reported", "seconds"), [(9, 9), (12, 12), (21, 14)])
def test_the_money_model_tolerates_five_seconds_for_a_delayed_exit(reported, seconds):
    history = History([Fault("partition", {"a"}, *(at * SECOND for at in (10, 10, 20, 21)))])
    events = [Event(reported * SECOND, "allocation-exited", {"node": "a"})]
    _, most = history.attempt_bounds([Rank("a", 0, 0, None, 9 * SECOND, True, [])], events, keep=False)
    assert seconds <= most / SECOND < seconds + 0.5


def restart_from_10_to_20():
    return History([Fault("restart", {"a"}, *(at * SECOND for at in (10, 10, 20, 21)))])


# The ranks start at `first` and `second`, and exit at 40 s. `seconds` is the billable time.
@pytest.mark.parametrize(("first", "second", "seconds"), [(9, 21, 19), (1, 5, 39), (22, 26, 18)])
def test_the_money_model_leaves_gang_startup_unbilled_only_during_a_restart(first, second, seconds):
    starts = {"b": first * SECOND, "a": second * SECOND}
    ranks = [Rank(node, at, at, None, 40 * SECOND, True, []) for node, at in starts.items()]
    events = [Event(second * SECOND, "lease-activated", {"expires": HOUR})]
    least, most = restart_from_10_to_20().attempt_bounds(ranks, events, keep=False)
    assert seconds - 1.5 < least / SECOND <= seconds <= most / SECOND


# The stop is requested at 12 s, but the restart delays SIGTERM until 21 s. `seconds` is the billable time.
@pytest.mark.parametrize(("keep", "grace", "seconds"), [(False, 4, 12), (False, 13, 15), (True, 4, 21), (True, 13, 24)])
def test_the_money_model_counts_a_grace_period_from_the_request(keep, grace, seconds):
    rank = Rank("a", 0, 0, 21 * SECOND, (21 + grace) * SECOND, True, [])
    events = [Event(12 * SECOND, "lease-ending", {})]
    least, most = restart_from_10_to_20().attempt_bounds([rank], events, keep, grace * SECOND)
    assert seconds - 2.5 < least / SECOND <= seconds <= most / SECOND
