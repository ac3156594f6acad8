"""Automatic top-up, against a mock of Stripe that counts what it has collected."""

import json
import queue
import threading
import uuid

import pytest
from playwright.sync_api import expect

from browser import audit_page, chromium, new_page, sign_in
from cluster import TIMEOUT, Cluster, Node, wait
from stripe_mock import StripeMock
from test_customers_payments import IGNORED, RECORDED, Payer, set_tariff, set_url, write_config

OFFER = "auto_top_up = true\n"


class Subscriber(Payer):
    """A prepaid tenant that tops up by 50 below 10."""

    @classmethod
    def start(cls, cluster, stripe):
        self = cls.create(cluster)
        cluster.ok("credit", "limit", self.name, "prepaid")
        self.url = self.check_out()
        self.consent = stripe.complete(self.url)
        assert stripe.deliver(self.consent, cluster.nodes[0]) == RECORDED
        return self

    def check_out(self):
        return self.cli("top-up", 50, "--auto-below", 10, "--no-open").stdout.strip()

    def spend(self, amount):
        self.cluster.ok("credit", "charge", self.name, amount, "--reference", uuid.uuid4().hex)

    def setting(self):
        return self.cluster.json("payment", "auto", "--tenant", self.name)

    def reaches(self, balance):
        wait(lambda: self.balance() == balance, f"a balance of {balance}")


def await_round(cluster, stripe):
    """Has another tenant charged twice, by which time the leader has considered every tenant."""
    other = Subscriber.start(cluster, stripe)
    for _ in range(2):
        other.spend(50)
        other.reaches(50)


def hold(stripe, monkeypatch, step, payer, *, is_lost=False):
    """Delays the response to the payer's next `step`. Returns functions that await and release it."""
    arrived, released, once = queue.Queue(), threading.Event(), threading.Lock()

    def after(current, intent):
        if current != step or intent["metadata"].get("holdfast_tenant") != payer.name or not once.acquire(False):
            return True
        arrived.put(intent)
        released.wait(TIMEOUT)
        return not is_lost

    monkeypatch.setattr(stripe, "after", after)
    return lambda: arrived.get(timeout=TIMEOUT), released.set


def open_for_business(cluster):
    set_url(cluster)
    wait(lambda: cluster.json("payment", "auto")["offered"], "the cluster version")


@pytest.fixture(scope="module")
def stripe():
    with StripeMock() as mock:
        yield mock


@pytest.fixture(scope="module")
def cluster(stripe):
    with Cluster() as cluster:
        stripe.endpoint = cluster.add("--config", write_config(cluster, stripe, tail=OFFER), gpus=False)
        open_for_business(cluster)
        yield cluster


@pytest.fixture
def payer(cluster, stripe):
    return Subscriber.start(cluster, stripe)


def test_a_shortfall_is_charged_once_and_five_times_a_day(cluster, stripe, payer):
    given = stripe.parameters[payer.url]
    assert given["allowed_payment_method_types"] == ["card"]
    terms = given["custom_text"]["submit"]["message"]
    for text in (terms, payer.cli("payment", "auto").stdout):
        assert all(part in text for part in ("50.00 USD whenever", "below 10.00 USD", "5 times in 24 hours"))
    payer.spend(40)
    await_round(cluster, stripe)
    assert payer.balance() == 10
    payer.spend(1)
    payer.reaches(59)
    (charge,) = stripe.charges(payer.name)
    assert stripe.deliver(stripe.event("payment_intent.succeeded", charge)) == stripe.deliver(payer.consent) == RECORDED
    first = stripe.intents[stripe.sessions[payer.url]["payment_intent"]]
    assert stripe.deliver(stripe.event("payment_intent.succeeded", first)) == IGNORED
    assert f"stripe:{charge['id']}" in payer.cli("payment", "list").stdout
    payer.spend(1000)
    payer.reaches(-741)
    await_round(cluster, stripe)
    assert (len(stripe.charges(payer.name)), payer.balance()) == (5, -741)
    events = cluster.ok("--json", "events", "--after", 0, "--type", "fields-set")
    assert "auto_top_up" in events
    assert first["customer"] not in events
    assert first["payment_method"] not in events


def test_only_its_own_administrators_change_it(cluster, stripe, payer):
    for args, error in [
        ([50, "--auto-below", 51], "from 0.01 to the top-up's 50.00 USD"),
        ([50, "--auto-below", 0], "from 0.01"),
        ([50, "--auto-below", 1.001], "steps of 0.01"),
        ([50, "--auto-below", 10, "--method", "bank"], "`stripe`"),
    ]:
        assert error in payer.cli("top-up", *args).stderr
    other, reader = Payer.create(cluster), cluster.token("read-only", "--tenant", payer.name)
    for flags in ([], ["--off"]):
        assert "cannot make requests" in other.cli("payment", "auto", "--tenant", payer.name, *flags).stderr
    assert cluster.http("DELETE", "/v1/top-ups/automatic", token=reader)[0] == 403
    assert json.loads(cluster.http("GET", "/v1/top-ups/automatic", token=reader)[1])["enabled"]
    stripe.pay(other.top_up())
    assert "is off" in other.cli("payment", "auto").stdout


@pytest.mark.parametrize("step", ["create", "retrieve"])
def test_turning_it_off_stops_a_charge_and_an_open_checkout(cluster, stripe, payer, monkeypatch, step):
    url, (arrival, release) = payer.check_out(), hold(stripe, monkeypatch, step, payer)
    payer.spend(100)
    arrival()
    assert "is off" in payer.cli("payment", "auto", "--off").stdout
    release()
    stripe.pay(url)
    assert stripe.deliver(payer.consent) == RECORDED
    await_round(cluster, stripe)
    assert (payer.balance(), stripe.charges(payer.name), payer.setting()["enabled"]) == (0, [], False)
    assert len(stripe.charges(payer.name, "canceled")) == (step == "retrieve")


@pytest.mark.parametrize(
    ("code", "stop", "reason"),
    [
        ("card_declined", "declined", "the card was declined"),
        ("authentication_required", "authentication-required", "to authenticate"),
        (None, "failed", "the charge failed"),
    ],
)
def test_a_failure_turns_it_off_until_a_new_checkout(stripe, payer, code, stop, reason):
    if code:
        stripe.declines[stripe.card(payer.url)] = code
    else:
        del stripe.cards[stripe.card(payer.url)]
    payer.spend(100)
    wait(lambda: payer.setting()["stopped"] == stop, stop)
    assert stripe.deliver(payer.consent) == RECORDED
    assert reason in payer.cli("payment", "auto").stdout
    assert (payer.balance(), len(stripe.charges(payer.name, "requires_payment_method"))) == (-50, bool(code))
    stripe.pay(payer.check_out())
    payer.reaches(50)


@pytest.mark.parametrize(
    ("kind", "event", "stop"),
    [("refund", "refund.created", "refunded"), ("dispute", "charge.dispute.created", "disputed")],
)
def test_a_reversal_is_not_charged_again_even_before_its_credit(cluster, stripe, payer, monkeypatch, kind, event, stop):
    arrival, release = hold(stripe, monkeypatch, "confirm", payer)
    payer.spend(45)
    assert stripe.deliver(stripe.event(event, getattr(stripe, kind)(arrival()["id"], 5000))) == RECORDED
    release()
    await_round(cluster, stripe)
    assert (payer.balance(), len(stripe.charges(payer.name)), payer.setting()["stopped"]) == (5, 1, stop)


@pytest.mark.parametrize("step", ["create", "confirm"])
def test_a_lost_response_charges_once(cluster, stripe, payer, monkeypatch, step):
    arrival, release = hold(stripe, monkeypatch, step, payer, is_lost=True)
    payer.spend(45)
    arrival()
    release()
    payer.reaches(55)
    await_round(cluster, stripe)
    assert (payer.balance(), len(stripe.charges(payer.name))) == (55, 1)


def test_a_suspended_tenant_is_not_charged(cluster, stripe, payer):
    cluster.ok("tenant", "suspend", payer.name)
    payer.spend(45)
    await_round(cluster, stripe)
    assert (payer.balance(), payer.setting()["stopped"]) == (5, "account-inactive")
    cluster.ok("tenant", "resume", payer.name)
    payer.reaches(55)


def test_a_restored_cluster_credits_lost_charges_and_makes_none(stripe):
    with Cluster() as cluster, Cluster() as restored:
        cluster.add("--config", write_config(cluster, stripe, tail=OFFER), gpus=False)
        open_for_business(cluster)
        payer = Subscriber.start(cluster, stripe)
        cluster.ok("cluster", "backup", "backup")
        payer.spend(45)
        payer.reaches(55)
        renewal = stripe.complete(payer.check_out())
        cluster.nodes[0].stop()
        restored.nodes.append(node := Node(restored, "restored", {}))
        config = write_config(restored, stripe, tail=OFFER)
        node.start("cluster", "restore", cluster.root / "backup", "--config", config)
        open_for_business(restored)
        payer.cluster = restored
        payer.spend(200)
        (charge,) = stripe.charges(payer.name)
        for event in (renewal, stripe.event("payment_intent.succeeded", charge)):
            assert stripe.deliver(event, node) == RECORDED
        await_round(restored, stripe)
        assert (payer.balance(), stripe.charges(payer.name), payer.setting()["stopped"]) == (-50, [charge], "restored")


def test_another_currency_stops_it(stripe):
    with Cluster() as cluster:
        node = cluster.add("--config", write_config(cluster, stripe, tail=OFFER), gpus=False)
        open_for_business(cluster)
        payer = Subscriber.create(cluster)
        assert stripe.deliver(stripe.complete(payer.check_out()), node) == RECORDED
        set_tariff(cluster, 'currency = "EUR"\n[gpus]\nh100.on_demand = 9\n', "--replace")
        await_round(cluster, stripe)
        assert (stripe.charges(payer.name), payer.setting()["stopped"]) == ([], "currency-changed")


@pytest.mark.parametrize("step", ["retrieve", "confirm"])
def test_a_new_leader_finishes_the_charge_of_a_killed_one(stripe, monkeypatch, step):
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "1xh100", "--config", write_config(cluster, stripe, tail=OFFER))
        open_for_business(cluster)
        payer = Subscriber.start(cluster, stripe)
        arrival, release = hold(stripe, monkeypatch, step, payer, is_lost=True)
        view = cluster.view()
        (leader,) = (node for node in cluster.nodes if view[node.name]["leader"])
        payer.spend(45)
        intent = arrival()
        leader.power_off()
        release()
        cluster.nodes.sort(key=lambda node: node is leader)
        payer.reaches(55)
        leader.start("serve", "--config", cluster.root / "holdfast.toml")
        await_round(cluster, stripe)
        assert (payer.balance(), [one["id"] for one in stripe.charges(payer.name)]) == (55, [intent["id"]])


def test_it_is_offered_only_if_the_operator_says_so(stripe):
    with Cluster() as cluster:
        path = write_config(cluster, stripe, tail=f'{OFFER}methods = ["alipay"]\n')
        assert '"card"' in cluster.cli("serve", "--data", cluster.root / "none", "--config", path).stderr
        cluster.add("--config", write_config(cluster, stripe), gpus=False)
        set_url(cluster)
        assert "does not offer" in cluster.cli("top-up", 50, "--auto-below", 10).stderr


@pytest.mark.parametrize(
    ("language", "texts"),
    [
        ("en", ["Top up automatically", "fall below", "Continue to payment", "Turn off", "declined", "at most the"]),
        ("zh", ["按此金额自动充值", "当可用资金低于", "去支付", "关闭自动充值", "扣款被拒", "不能超过"]),
    ],
)
def test_the_console_asks_for_consent_and_shows_the_setting(cluster, stripe, language, texts):
    choose, threshold, pay, turn_off, declined, too_high = texts
    set_url(cluster, f"https://{cluster.nodes[0].address}")
    payer = Subscriber.create(cluster)
    with chromium() as browser:
        page = new_page(browser, cluster.nodes[0])
        sign_in(page, payer.token)
        if language == "zh":
            page.get_by_role("button", name="简体中文").click()
        page.goto("/#/top-up")
        main, problems = page.get_by_role("main"), []

        def turn_on():
            page.get_by_label(choose).check()
            page.get_by_label(threshold).fill("51")
            page.get_by_role("button", name=pay).click()
            expect(main.get_by_role("alert")).to_contain_text(too_high)
            page.get_by_label(threshold).fill("12.5")
            expect(main).to_contain_text("$12.50")
            problems.extend(audit_page(page, f"auto-consent-{language}"))
            page.get_by_role("button", name=pay).click()
            page.get_by_role("button", name="Pay", exact=True).click()
            expect(page.get_by_role("button", name=turn_off)).to_be_visible()

        turn_on()
        assert payer.setting()["below_micros"] == 12_500_000
        problems.extend(audit_page(page, f"auto-on-{language}"))
        page.get_by_role("button", name=turn_off).click()
        wait(lambda: not payer.setting()["enabled"], "it to be off")
        turn_on()
        stripe.declines[stripe.card(list(stripe.sessions)[-1])] = "card_declined"
        payer.spend(95)
        expect(main).to_contain_text(declined)
        assert problems + audit_page(page, f"auto-declined-{language}") == []
