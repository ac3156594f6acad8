"""Money: a tenant pays for the time that it held GPUs; bill, balance and invoice agree; prepaid is never overdrawn.

A test's name ends in its seed. Scenarios mostly wait, so several run at once.
"""

from concurrent.futures import ThreadPoolExecutor, wait
from fractions import Fraction

import pytest

from money_model import SECOND, Event, Fault, History, Rank, read_journals
from money_scenario import COMMITTED, PRICES, scenario
from test_promises import SEEDS

# A debug build needs a third of a core for each.
CONCURRENT = 3
HOUR = 3600 * SECOND
INSTANCE = {"tenant": "postpaid", "devices": 1, "plan": "on-demand", "isolation": "keep", "grace_ms": 10_000}
# Each of two invoices rounds up by less than 1.5 cents, with tax.
WRITE_OFF_MAX = 20_000


def cents(micros):
    """Rounds to cents, ties to even."""
    return round(micros, -4)


def invoices(run, tenant):
    months = sorted(row["month"] for row in run.get(f"invoices?tenant={tenant}")["invoices"])
    return [run.get(f"invoices/{month}?tenant={tenant}&explain=true") for month in months]


def balance(run, tenant):
    return run.get(f"tenants/{tenant}/account")["balance_micros"]


def ran_out(run, tenant):
    """Time that a prepaid tenant cannot pay for is not billed."""
    alerts = [(e.data["tenant"], e.data["level"]) for e in run.history.events if e.type == "spend-alerted"]
    return tenant != "postpaid" and ((tenant, "exhausted") in alerts or balance(run, tenant) <= 20_000)


def rounded(lines):
    """What a lease's or a commitment's lines must add up to. A credit for an outage is rounded by itself."""
    credits = [entry["amount_micros"] for line in lines if line["kind"] == "sla-credit" for entry in line["entries"]]
    return cents(sum(line["amount_micros"] for line in lines) - sum(credits)) + sum(map(cents, credits))


def outside(name, micros, bounds, dollars_per_hour):
    """Yields a finding unless an amount is the price of a time within bounds."""
    ticks = round(Fraction(micros * HOUR, 10**6) / dollars_per_hour)
    text = f"{name} {ticks / SECOND} s, expected {bounds.least / SECOND} to {bounds.most / SECOND} s"
    if not bounds.least <= ticks <= bounds.most:
        yield text


def evidence(run, lease, attempts):
    lines = [
        (event.at, f"{event.type} {event.data.get('node', '')}")
        for event in run.history.events
        if event.data.get("lease") == lease
    ]
    for attempt, ranks in attempts.items():
        for rank in ranks:
            seen = [
                (rank.forked, "starts"),
                (rank.term, "gets SIGTERM"),
                (rank.last, "exits" if rank.exited else "is last seen"),
            ]
            seen += [(since, f"pauses for {(until - since) / SECOND} s") for since, until, _ in rank.gaps]
            lines += [(at, f"journal: {attempt} on {rank.node} {what}") for at, what in seen if at]
    return "".join(
        f"\n  {(at - run.began) / SECOND:6.2f} {what}" for at, what in sorted(lines, key=lambda line: line[0])
    )


def tasks_of(run, array):
    """The index of each task's lease. The API adds those that ended before they could write."""
    listed = {task["lease"]: task["index"] for task in run.get(f"leases/{array}/tasks")["tasks"] if task["lease"]}
    journalled = (path.stem.split("_") for path in run.journal.glob(f"{array}_*.task"))
    return listed | {lease: int(index) for _, index, lease in journalled}


def ranks_of(run, lease):
    return [rank for ranks in read_journals(run.journal, lease).values() for rank in ranks]


def judge_array(run, array, order, lines):
    """`judge_leases` prices each task. The array adds nothing to them."""
    tasks, shown, bill = tasks_of(run, array), run.get(f"leases/{array}"), run.get(f"leases/{array}/bill")
    cost = sum(line["amount_micros"] for line in lines if line["lease"] in tasks)
    if (total := bill["total_micros"] + bill["other_micros"]) != cost:
        yield f"{array}: the bill is {total}, and its tasks are invoiced {cost}"
    if shown["array"]["cost_micros"] != bill["total_micros"]:
        yield f"{array}: shows {shown['array']}, and the bill is {bill['total_micros']}"
    if len(set(tasks.values())) != len(tasks):
        yield f"{array}: a task has two leases: {tasks}"
    # What is left of a cap pays for no further task: its minimum charge, or a second and its grace period.
    least = max(run.minimum, 2) * PRICES[order["plan"]] * 10**6 / 3600
    if (cap := order.get("cap_micros")) and not cap - least - 1 <= bill["total_micros"] <= cap:
        yield f"{array}: ended at {bill['total_micros']} under a cap of {cap}"


def judge_dependent(run, lease, array):
    started = min((rank.first for rank in ranks_of(run, lease)), default=0)
    tasks = tasks_of(run, array)
    done = {tasks[task] for task in tasks for rank in ranks_of(run, task) if rank.exited and rank.last <= started}
    if len(done) != run.get(f"leases/{array}")["array"]["tasks"]:
        yield f"{lease}: started after only tasks {done} of {array}" if started else f"{lease}: never ran"


def judge_sweeps(run, lines):
    for lease, order in run.gated.items():
        if "array" in order:
            yield from judge_array(run, lease, order, lines)
        else:
            yield from judge_dependent(run, lease, *order["after"])


def judge_leases(run, lines):
    orders = dict(run.orders)
    for lease, order in run.gated.items():
        orders |= dict.fromkeys(tasks_of(run, lease) if "array" in order else [lease], order)
    journalled = {path.name.split("_")[0] for path in run.journal.glob("*.run")}
    for lease in sorted({*orders, *journalled, *(line["lease"] for line in lines if line["lease"])}):
        order, bill = orders.get(lease, INSTANCE), run.get(f"leases/{lease}/bill")
        total = bill["total_micros"] + bill["other_micros"]
        own = [line for line in lines if line["lease"] == lease]
        invoiced = [sum(line[amount] for line in own) for amount in ("amount_micros", "rounded_micros")]
        if invoiced != [total, rounded(own)]:
            yield f"{lease}: the bill is {total}, and its invoice lines are {invoiced}, exact and rounded"
            yield f"  bill: {bill}\n  invoice lines: {own}{evidence(run, lease, {})}"
        if rate := PRICES[order["plan"]] * order["devices"] * Fraction(order.get("share_milli", 1000), 1000):
            attempts = read_journals(run.journal, lease)
            keep, grace = order.get("isolation") == "keep", order["grace_ms"] * SECOND // 1000
            bounds = run.history.lease(lease, attempts, keep, run.minimum * SECOND, grace)
            if "cap_micros" in order or ran_out(run, order["tenant"]):
                bounds = bounds._replace(least=0)
            for finding in outside(f"{lease}: billed", total, bounds, rate):
                yield finding + evidence(run, lease, attempts)
        elif total:
            yield f"{lease}: billed {total} inside a commitment"


def judge_commitments(run, lines):
    rows = [
        row for one in invoices(run, "postpaid") for row in run.get(f"sla?month={one['month']}").get("reservations", [])
    ]
    for one in run.commitments:
        leases = [lease for lease, order in run.orders.items() if order.get("reservation") == one.id]
        ranks = [rank for lease in leases for rank in ranks_of(run, lease)]
        served, lost = run.history.commitment(one.nodes, one.made, one.ended, ranks)
        own = [line for line in lines if line["reservation"] == one.id and not line["lease"]]
        used, fee = (
            sum(line["amount_micros"] for line in own if line["kind"] in kinds)
            for kinds in (["reservation", "sla-credit"], ["cancellation"])
        )
        yield from outside(f"{one.id}: GPU time billed", used, served, COMMITTED)
        if not one.waived:
            term = len(one.nodes) * COMMITTED * 730 * 10**6
            yield from outside(f"{one.id}: GPU time taken off the term", term - used - fee, lost, COMMITTED)
        elif fee:
            yield f"{one.id}: a waived fee of {fee}"
        if (invoiced := sum(line["rounded_micros"] for line in own)) != rounded(own):
            yield f"{one.id}: {used + fee} is invoiced as {invoiced}"
        down = sum(row["down_ms"] for row in rows if row["reservation"] == one.id) * len(one.nodes) * SECOND // 1000
        # A month or a commitment that ends before a failure is detected gets a credit instead.
        credited = -sum(line["amount_micros"] for line in own if line["kind"] == "sla-credit")
        down += round(Fraction(credited * HOUR, 10**6) / COMMITTED)
        if not lost.least <= down <= lost.most:
            yield f"{one.id}: sla has {down} ticks of GPU downtime, expected {lost}"


def judge_account(run, tenant):
    left, written_off = run.paid[tenant], 0
    for invoice in invoices(run, tenant):
        subtotal = sum(line["rounded_micros"] for line in invoice["lines"])
        gross = subtotal + cents(subtotal * Fraction(run.tax) / 100)
        waived = sum(one["amount_micros"] for one in invoice["payments"] if one["reference"].startswith("rounding:"))
        left, written_off = left + waived - gross, written_off + waived
        if (shown := (invoice["gross_micros"], invoice["closing_balance_micros"])) != (gross, left):
            yield f"{tenant}: total and balance of {invoice['month']} are {shown}, expected {gross} and {left}"
    if cents(shown := balance(run, tenant)) != left:
        yield f"{tenant}: the balance is {shown}, and its invoices leave {left}"
    if tenant != "postpaid" and left < 0:
        yield f"{tenant}: overdrawn to {left}"
    if not 0 <= written_off <= (0 if tenant == "postpaid" else WRITE_OFF_MAX):
        yield f"{tenant}: {written_off} is written off"


def judge_drafts(run):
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


def judge_ledger(run):
    """Compares readings of one ledger state. A returning node's report can adjust an ended lease between them."""

    def postings():
        return len(run.events("--type=ledger-posted,lease-charged"))

    for _ in range(3):
        before, lines = postings(), invoice_lines(run)
        findings = [*judge_leases(run, lines), *judge_sweeps(run, lines), *judge_commitments(run, lines)]
        findings += [finding for tenant in run.paid for finding in judge_account(run, tenant)]
        if postings() == before > 0:
            return findings
        run.note("an entry was posted between the readings")
    return ["the ledger keeps changing after every lease has ended"]


def judge(seed):
    with scenario(seed) as run:
        findings = []
        run.play(lambda: findings.extend(judge_drafts(run)))
        findings += judge_ledger(run)
        nodes = [e for e in run.history.events if e.type.startswith(("node-", "silence-", "month-"))]
        logged = [f"{(e.at - run.began) / SECOND:6.2f} log: {e.type} {e.data.get('node', '')}" for e in nodes]
        return findings, sorted(run.steps + logged)


@pytest.fixture(scope="module")
def verdicts(request):
    seeds = [item.callspec.params["seed"] for item in request.session.items if item.originalname == "test_money"]
    pool = ThreadPoolExecutor(CONCURRENT)
    try:
        futures = {seed: pool.submit(judge, seed) for seed in seeds}
        wait(futures.values())
        return futures
    finally:
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("seed", SEEDS)
def test_money(seed, verdicts):
    findings, steps = verdicts[seed].result()
    if findings:
        pytest.fail("\n".join([*findings, f"seed {seed}:", *steps]), pytrace=False)


@pytest.mark.parametrize(
    ("term", "last", "gaps", "fault", "seconds"),
    [
        (None, 30, [], None, 30),
        (20, 26, [], None, 20),
        (20, 45, [], None, 35),
        (1, 9, [], None, 8),
        (None, 30, [(10 * SECOND, 17 * SECOND, 0)], None, 23),
        (None, 30, [], "restart", 30),
        (None, 30, [], "partition", 30),
    ],
)
def test_the_money_model_is_tight_on_an_idle_machine(term, last, gaps, fault, seconds):
    history = History([Fault(fault, {"a"}, *(at * SECOND for at in (10, 10, 20, 21)))] if fault else [])
    rank = Rank("a", 0, 0, term and term * SECOND, last * SECOND, True, gaps)
    least, most = history.attempt([rank], [], keep=True)
    assert seconds - (1.5 if fault else 1) < least / SECOND <= seconds <= most / SECOND < seconds + 1


def restart_from_10_to_20():
    return History([Fault("restart", {"a"}, *(at * SECOND for at in (10, 10, 20, 21)))])


@pytest.mark.parametrize(("first", "second", "seconds"), [(9, 21, 19), (1, 5, 39), (22, 26, 18)])
def test_the_money_model_frees_a_gang_start_only_during_a_restart(first, second, seconds):
    starts = {"b": first * SECOND, "a": second * SECOND}
    ranks = [Rank(node, at, at, None, 40 * SECOND, True, []) for node, at in starts.items()]
    events = [Event(second * SECOND, "lease-activated", {"expires": HOUR})]
    least, most = restart_from_10_to_20().attempt(ranks, events, keep=False)
    assert seconds - 1.5 < least / SECOND <= seconds <= most / SECOND


@pytest.mark.parametrize(("keep", "grace", "seconds"), [(False, 4, 12), (False, 13, 15), (True, 4, 21), (True, 13, 24)])
def test_the_money_model_counts_a_grace_period_from_the_request(keep, grace, seconds):
    rank = Rank("a", 0, 0, 21 * SECOND, (21 + grace) * SECOND, True, [])
    events = [Event(12 * SECOND, "lease-ending", {})]
    least, most = restart_from_10_to_20().attempt([rank], events, keep, grace * SECOND)
    assert seconds - 2.5 < least / SECOND <= seconds <= most / SECOND
