"""Commitments, renewals and price changes, as customers meet them in the CLI and in their mail."""

import itertools
import sys

import pytest

from cluster import lease_args, wait
from customers import SignInError, open_shop
from smtp import SmtpServer
from stripe_mock import StripeMock

SUPPORT = "help@example.com"
SERVER = ["sh", "-c", f"exec {sys.executable} -m http.server --bind 127.0.0.1 $PORT"]
names = itertools.count()


@pytest.fixture(scope="module")
def smtp():
    with SmtpServer() as server:
        yield server


@pytest.fixture(scope="module")
def stripe():
    with StripeMock() as mock:
        yield mock


@pytest.fixture(scope="module")
def shop(smtp, stripe, tmp_path_factory):
    with open_shop(smtp.section() + stripe.config(tmp_path_factory.mktemp("stripe")), gpus="4xh100") as shop:
        stripe.endpoint = shop.cluster.nodes[0]
        shop.storefront(email=True, support=SUPPORT)
        yield shop


def set_tariff(shop, text):
    (path := shop.cluster.root / "tariff.toml").write_text(text)
    shop.cluster.ok("tariff", "apply", path)


class Buyer:
    """A customer who has signed up. Its workloads are plain processes."""

    def __init__(self, shop, stripe):
        self.cluster, self.stripe, self.address = shop.cluster, stripe, f"buyer{next(names)}@example.com"
        self.customer = shop.sign_up(self.address)
        self.cluster.ok("tenant", "set", self.customer.tenant, "--trusted")

    def cli(self, *args):
        return self.cluster.cli(*args, env=self.customer.env)

    def ok(self, *args):
        result = self.cli(*args)
        assert result.returncode == 0, result.stderr
        return result

    def pay(self, amount):
        url = self.customer.ok("POST", "/v1/top-ups", {"amount_micros": round(amount * 10**6)})["url"]
        self.stripe.pay(url)
        return url

    def commit(self, gpus):
        return self.ok("reservation", "create", gpus, "--months", 1, "--yes").stdout.strip()

    def start(self, *flags, gpus="1xh100"):
        result = self.ok(*lease_args("exec sleep 600", "--detach", *flags, gpus=gpus))
        self.cluster.reaches(lease := result.stdout.strip(), "active")
        return lease, result.stderr

    def show(self, lease):
        return self.customer.ok("GET", f"/v1/leases/{lease}")

    def account(self):
        return self.customer.ok("GET", f"/v1/tenants/{self.customer.tenant}/account")


@pytest.fixture
def buyer(shop, stripe):
    set_tariff(shop, 'gpus.h100 = 1\nnew_tenants.trial_credit = 50\nbilling.service_notice = "7d"')
    yield (buyer := Buyer(shop, stripe))
    shop.cluster.ok("tenant", "suspend", buyer.customer.tenant)
    for lease in shop.operator.ok("GET", "/v1/leases")["leases"]:
        shop.cluster.cli("release", lease["id"])
    wait(lambda: not shop.operator.ok("GET", "/v1/leases")["leases"], "the leases to end")
    for reservation in shop.operator.ok("GET", "/v1/reservations")["reservations"]:
        shop.cluster.ok("reservation", "delete", reservation["id"], "--waive-fee")


def test_a_commitment_pays_by_default_and_a_lease_that_names_it_restarts_nothing(buyer):
    buyer.pay(1100)
    commitment = buyer.commit("2xh100")
    declined, notes = buyer.start("--plan", "on-demand")
    assert f"although {commitment} has idle GPUs" in notes
    assert buyer.account()["idle_reservations"] == [commitment] and commitment in buyer.ok("balance").stdout
    buyer.ok("release", declined)
    (first, notes), (second, _) = buyer.start(), buyer.start()
    assert f"runs on {commitment}" in notes and buyer.account()["micros_per_hour"] == 1_400_000

    named, _ = buyer.start("--reservation", commitment)
    shown = [buyer.show(lease) for lease in (first, second, named)]
    assert [(one["epoch"], one["micros_per_hour"]) for one in shown] == [(1, 0), (1, 1_000_000), (1, 0)]
    buyer.ok("release", named)
    wait(lambda: buyer.show(second).get("reservation") == commitment, "the commitment to pay again")
    assert (buyer.show(second)["epoch"], buyer.account()["micros_per_hour"]) == (1, 1_400_000)


def test_a_job_is_preempted_before_a_workspace_whose_owner_is_told(smtp, buyer):
    buyer.pay(2100)
    commitment = buyer.commit("4xh100")
    job, _ = buyer.start("--grace", "1h", gpus="2xh100")
    buyer.ok("workspace", "create", "dev", "2xh100", "--yes")
    buyer.start("--reservation", commitment, gpus="2xh100")
    assert buyer.show(job)["status"] != "active"
    assert buyer.customer.ok("GET", "/v1/workspaces/dev")["lease"]["status"] == "active"
    buyer.start("--reservation", commitment, gpus="2xh100")
    assert "dev" in smtp.wait(buyer.address, "asked for your commitment").subject


def test_a_quote_prices_what_the_commitment_does_not_cover(buyer):
    def most_micros(**request):
        order = {"devices": 1, "models": ["h100"], "duration_ms": 3_600_000, "command": ["true"], **request}
        return buyer.customer.ok("POST", "/v1/quotes", order)["most_micros"]

    buyer.pay(600)
    buyer.commit("1xh100")
    assert most_micros() == 0
    assert most_micros(plan="on-demand") == 1_000_000
    assert 10_000_000 <= most_micros(duration_ms=740 * 3_600_000) < 10_100_000


def test_an_exact_payment_is_enough_for_an_array_a_workspace_and_a_service(shop, buyer):
    shop.cluster.ok("credit", "charge", buyer.customer.tenant, 50, "--reference", f"trial-{buyer.address}")
    buyer.pay(511)
    commitment = buyer.commit("1xh100")
    assert "outside a reservation" in buyer.ok("balance").stdout and buyer.account()["held_micros"] > 510_000_000
    notes = buyer.ok(*lease_args("true", "--array", "0-2")).stderr
    assert "Your commitment pays" in notes and "funds run out" not in notes
    buyer.ok("workspace", "create", "dev", "1xh100", "--yes")
    assert buyer.customer.ok("GET", "/v1/workspaces/dev")["lease"]["reservation"] == commitment
    buyer.ok("workspace", "stop", "dev")
    assert buyer.cli("workspace", "start", "dev", "--plan", "on-demand", "--yes").returncode == 73
    buyer.ok("service", "create", "web", "1xh100", "--no-upload", "--yes", "--wait", "--", *SERVER)
    assert buyer.account()["micros_per_hour"] == 700_000


def test_a_workspace_reports_an_idle_commitment_and_its_coming_stop(shop, buyer):
    buyer.pay(520)
    commitment = buyer.commit("1xh100")
    set_tariff(shop, "gpus.h100 = 720")
    buyer.ok("workspace", "create", "dev", "1xh100", "--plan", "on-demand", "--yes")
    (shown,) = wait(
        lambda: [one for one in buyer.customer.ok("GET", "/v1/workspaces")["workspaces"] if "notice" in one], "a notice"
    )
    assert shown["notice"]["stop_ms"] - shown["as_of_ms"] < 300_000, "59 dollars at 12 a minute"
    assert shown["lease"]["idle_reservation"] == commitment


def test_a_service_keeps_its_choice_of_plan_through_updates(buyer):
    def uses_commitments():
        return buyer.customer.ok("GET", "/v1/services/web")["uses_commitments"]

    create = ["1xh100", "--instances", "0", "--no-upload", "--yes", "--detach", "--", *SERVER]
    buyer.ok("service", "create", "web", *create)
    for flags, expected in [
        (["--env", "A=1"], True),
        (["--plan", "on-demand"], False),
        (["--env", "A=2"], False),
        (["--replace", *create], True),
    ]:
        buyer.ok("service", "update", "web", *([] if "--yes" in flags else ["--yes", "--detach"]), *flags)
        assert uses_commitments() is expected, flags


def test_a_dispute_suspends_a_commitment_until_it_is_won(shop, smtp, stripe, buyer):
    url = buyer.pay(2100)
    commitment = buyer.commit("4xh100")
    lease, _ = buyer.start()
    dispute = stripe.dispute(url, 210_000)
    assert stripe.deliver(stripe.event("charge.dispute.funds_withdrawn", dispute))[0] == 200
    assert shop.cluster.reaches(lease, "ended")["end_cause"] == "funds"
    assert "suspended" in buyer.ok("reservation", "list").stdout
    assert buyer.cli(*lease_args("true", "--reservation", commitment)).returncode == 73
    assert shop.cluster.run("true", gpus="4xh100").returncode == 0
    assert "2100.00 USD" in smtp.wait(SUPPORT, "disputes").text
    assert all(commitment in smtp.wait(to, "suspended").text for to in (SUPPORT, buyer.address))

    assert stripe.deliver(stripe.event("charge.dispute.closed", dispute, status="won"))[0] == 200
    buyer.start("--reservation", commitment, gpus="4xh100")
    assert not buyer.account().get("suspended_reservations")


def test_a_trial_reserves_nothing_until_the_tariff_allows_it(shop, buyer):
    def reserve(*window):
        return buyer.cli("reservation", "create", "1xh100", *window, "--yes")

    assert "shortest reservation" in reserve("--for", "1m").stderr
    assert "at most 168h ahead" in reserve("--from", "80d", "--for", "1d").stderr
    assert "pay at least 24.00 USD" in reserve("--for", "1d").stderr
    set_tariff(shop, 'reservations = { shortest = "1h", trial_credit = true }')
    assert reserve("--for", "1h").returncode == 0
    set_tariff(shop, 'reservations = { shortest = "default", trial_credit = false }')


def test_added_time_and_a_service_follow_a_new_price(shop, smtp, buyer):
    buyer.ok("service", "create", "web", "1xh100", "--no-upload", "--yes", "--wait", "--", *SERVER)
    (instance,) = [lease["id"] for lease in buyer.customer.ok("GET", "/v1/leases")["leases"]]
    lease, _ = buyer.start()
    set_tariff(shop, 'gpus.h100 = 3\nbilling.service_notice = "10s"')
    assert "3.00 USD per hour: at most 6.00 USD" in buyer.ok("lease", "renew", lease, "--for", "2h").stderr
    assert "3.00 USD an hour" in smtp.wait(buyer.address, "service web").text
    assert "3.00 USD per hour from" in buyer.ok("service", "show", "web").stdout
    wait(lambda: buyer.show(instance)["micros_per_hour"] == 3_000_000, "the service's new price")
    shown = buyer.show(lease)
    assert (buyer.show(instance)["epoch"], shown["micros_per_hour"]) == (1, 1_000_000)
    assert buyer.account()["lasts_ms"] < 9 * 3_600_000, "50 dollars at 4, and soon 6, an hour"
    assert shown["next_rate"] == {"from_ms": shown["expires_ms"] - 7_200_000, "micros_per_hour": 3_000_000}


def test_a_customer_is_welcomed_gets_receipts_and_invites_by_email(shop, smtp, buyer):
    assert "50.00 USD of trial credit" in smtp.wait(buyer.address, "Welcome").text
    buyer.pay(20)
    assert "stripe:pi_" in smtp.wait(buyer.address, "Receipt for 20.00 USD").text
    buyer.customer.ok("PUT", "/v1/members/guest@example.org", {})
    assert f"/v1/sign-in/oidc?tenant={buyer.customer.tenant}\n" in smtp.wait("guest@example.org", "invited").text
    shop.storefront(sign_up="approval")
    with pytest.raises(SignInError):
        shop.sign_up("applicant@example.com")
    shop.storefront(sign_up="open")
    assert "applicant@example.com" in smtp.wait(SUPPORT, "awaits approval").text


# Last, because it adds a node.
def test_a_gang_is_not_quoted_a_commitment_on_fewer_nodes(shop, buyer):
    buyer.pay(1100)
    commitment = buyer.commit("2xh100")
    order = {"devices": 2, "models": ["h100"], "duration_ms": 3_600_000, "command": ["true"]}
    assert buyer.customer.ok("POST", "/v1/quotes", order)["reservation"] == commitment
    shop.cluster.add("--simulate", "1xh100")
    wait(lambda: len(shop.cluster.json("gpus")["gpus"]) == 5, "the second node's GPU")
    assert buyer.customer.ok("POST", "/v1/quotes", {**order, "nodes": 2})["most_micros"] == 2_000_000
