"""Checks that no sequence of a customer's requests gets something for nothing (the Money oracle in docs/testing.md).

A test's name ends in its seed.
"""

import os
from fractions import Fraction

import pytest

from money_customers import KEEP_UNPAID, market
from money_floor import HOUR, Account, Booking, Order, Probe, Run, Tariff
from money_model import SECOND, Bounds, Rank
from test_promises import SEEDS


def timeline(run, shopper):
    steps = [step for step in run.steps if step.split()[1] in ("operator:", f"{shopper.model}:")]
    for lease, _, ranks, *_ in shopper.account.runs:
        for rank in ranks:
            seen = [(rank.forked, "starts"), (rank.sigterm, "gets SIGTERM"), (rank.last_seen, "is last seen")]
            steps += [f"{(at - run.began) / SECOND:6.2f} journal: {lease} {what}" for at, what in seen if at]
    return sorted(steps)


@pytest.mark.parametrize("seed", SEEDS[:1] if os.environ.get("HOLDFAST_QUICK") else SEEDS)
def test_money_of_customers(seed):
    report = []
    with market(seed) as run:
        run.execute()
        for shopper in run.shoppers:
            findings = list(shopper.read_account().check(KEEP_UNPAID))
            print(*timeline(run, shopper), f"invoiced: {shopper.account.invoiced}", sep="\n")
            if findings:
                report += [*(f"seed {seed}, {shopper.model}: {one}" for one in findings), *timeline(run, shopper)]
    if report:
        pytest.fail("\n".join(report), pytrace=False)


DOLLAR = 10**6
# A GPU-second costs $1 until 5 s, and then $2. A stored file costs $1 a second.
OLD, NEW = (
    Tariff(Bounds(at, at), Fraction(price), Fraction(price), 730 * 3600 * 1000)
    for at, price in ((0, 3600), (5 * SECOND, 7200))
)


def violations(invoiced, kept=0, card=lambda second: 10**4, files=(), **records):
    """The kinds of violation of a customer that is watched for 30 s, and whose balance has had all its charges."""
    probes = [
        Probe(Bounds(at * SECOND, at * SECOND), kept, paid, paid - sum(invoiced.values()) * DOLLAR, frozenset(files))
        for at, paid in ((at, card(at) * DOLLAR) for at in range(31))
    ]
    invoiced = {item: dollars * DOLLAR for item, dollars in invoiced.items()}
    account = Account([OLD, NEW], 0, probes, invoiced=invoiced, **records)
    return [finding.split(":")[0] for finding in account.check(KEEP_UNPAID)]


def ran_for_20_seconds(terms, notice=None):
    order, rank = Order(1, 0, 0, terms, notice), Rank("a", 0, 0, None, 20 * SECOND, True, [])
    return [Run("lease", order, [rank], Bounds(20 * SECOND, 20 * SECOND), set(), False)]


@pytest.mark.parametrize(
    ("terms", "notice", "right", "wrong"),
    [
        ([(HOUR, OLD)], None, 20, [0, 19, 21]),
        ([(10 * SECOND, OLD), (HOUR, NEW)], None, 30, [20, 28, 32]),  # A renewal.
        ([(HOUR, OLD)], 2 * SECOND, 33, [20, 27, 36]),  # A service.
    ],
)
def test_the_money_floor_prices_each_second_by_its_tariff(terms, notice, right, wrong):
    runs = ran_for_20_seconds(terms, notice)
    assert violations({"lease": right}, runs=runs) == []
    assert [violations({"lease": paid}, runs=runs) for paid in wrong] == [["price"]] * len(wrong)


def test_the_money_floor_needs_money_for_kept_gpus():
    bookings = [Booking("reservation", 2, False, OLD, 0, Bounds(HOUR, 2 * HOUR))]
    assert violations({"reservations": 60}, kept=2, bookings=bookings) == []
    assert violations({"reservations": 59}, kept=2, bookings=bookings) == ["kept"]
    # The window's two GPU-hours cost $7,200.
    assert violations({"reservations": 60}, 2, lambda at: 10**4 if at < 9 else 7000, bookings=bookings) == ["unfunded"]


def test_the_money_floor_ends_what_a_debtor_gets():
    def charged_back_at(second):
        return lambda at: 100 if at < second else 0

    runs = ran_for_20_seconds([(HOUR, OLD)])
    assert violations({"lease": 20}, card=charged_back_at(16), runs=runs) == []
    assert violations({"lease": 20}, card=charged_back_at(14), runs=runs) == ["debt"]
    assert violations({"storage": 30}, card=charged_back_at(16), files=["data"]) == []
    assert violations({"storage": 30}, card=charged_back_at(14), files=["data"]) == ["unpaid"]
    assert violations({"storage": 20}, files=["data"]) == ["storage"]
