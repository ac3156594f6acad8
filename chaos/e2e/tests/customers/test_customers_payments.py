"""Top-ups, against a mock of Stripe and a provider with a signed callback."""

import base64
import hmac
import itertools
import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import parse_qsl, urlsplit
from urllib.request import ProxyHandler, build_opener

import pytest

from cluster import Cluster, Node, new_request_id, wait
from customers import open_shop
from stripe_mock import StripeMock, post

KEY = bytes(range(32))
LINK = "https://pay.example/?for={tenant}&sum={amount}&cents={amount_minor}&in={currency}&back={return_url}"
RECORDED, IGNORED = (200, {"recorded": True}), (200, {"recorded": False})


def write_config(cluster, stripe, head="", tail=""):
    secret, path = cluster.root / "secret", cluster.root / "holdfast.toml"
    secret.write_text(f"whsec_{base64.b64encode(KEY).decode()}\n")
    links = [
        f'[[payments.providers]]\nid = "{id}"\nurl = "{LINK}"\nsecret_file = "{secret}"\n' for id in ("bank", "shop")
    ]
    path.write_text(head + stripe.config(cluster.root) + tail + "".join(links))
    return path


def set_url(cluster, url="https://gpu.example"):
    wait(lambda: cluster.cli("storefront", "set", "--url", url).returncode == 0, "self-service")


def set_tariff(cluster, text, *flags):
    (cluster.root / "tariff.toml").write_text(text)
    cluster.ok("tariff", "apply", "tariff.toml", *flags)


@dataclass
class Payer:
    cluster: Cluster
    name: str
    token: str

    @classmethod
    def create(cls, cluster):
        name = f"研发{uuid.uuid4().hex[:8]}"
        cluster.ok("tenant", "set", name)
        return cls(cluster, name, cluster.token("tenant", "--tenant", name))

    def cli(self, *args):
        return self.cluster.cli(*args, env={"HOLDFAST_TOKEN": self.token})

    def request(self, amount=50, **options):
        payload = {"amount_micros": round(amount * 10**6), "language": "zh"}
        status, body = self.cluster.http("POST", "/v1/top-ups", payload, token=self.token, **options)
        return status, json.loads(body)

    def top_up(self, amount=50, **options):
        status, body = self.request(amount, **options)
        assert status == 200, body
        return body["url"]

    def balance(self):
        return self.cluster.json("balance", self.name)["balance_micros"] / 10**6

    def callback(self, path="bank", key=KEY, age=0, **changes):
        report = {"provider": path, "reference": self.name[2:], "tenant": self.name, "amount_micros": 7_000_000}
        body, at = json.dumps(report | {"currency": "usd"} | changes), str(int(time.time()) - age)
        signature = base64.b64encode(hmac.digest(key, f"m.{at}.{body}".encode(), "sha256")).decode()
        headers = {"webhook-id": "m", "webhook-timestamp": at, "webhook-signature": f"v1,AAAA v1,{signature}"}
        return post(self.cluster.nodes[-1], f"/v1/payments/callback/{path}", body, headers)

    def uncredited(self):
        return [one for one in self.cluster.json("payment", "list")["uncredited"] if self.name in one["tenant"]]


@pytest.fixture(scope="module")
def stripe():
    with StripeMock() as mock:
        yield mock


@pytest.fixture(scope="module")
def cluster(stripe):
    """Events arrive at a worker, which has no secrets."""
    with Cluster() as cluster:
        cluster.add("--config", write_config(cluster, stripe), gpus=False)
        assert cluster.json("top-up")["methods"] == []
        set_url(cluster)
        stripe.endpoint = cluster.add(role="worker", gpus=False)
        wait(lambda: stripe.deliver(stripe.event("customer.created", {})) == IGNORED, "the worker")
        yield cluster


@pytest.fixture
def payer(cluster):
    return Payer.create(cluster)


def test_a_payment_is_credited_once(cluster, stripe, payer):
    cluster.ok("credit", "limit", payer.name, "prepaid")
    assert "holdfast top-up" in payer.cli("balance").stderr
    _, offer = cluster.http("GET", "/v1/top-ups/methods", token=payer.token, node=stripe.endpoint)
    assert [method["id"] for method in json.loads(offer)["methods"]] == ["stripe", "bank", "shop"]
    url = payer.cli("top-up", "$1,019.90").stdout.strip()
    assert payer.name in build_opener(ProxyHandler({})).open(url).read().decode()
    assert stripe.sessions[url]["success_url"] == "https://gpu.example/#/top-up?result=paid"
    event = stripe.complete(url)
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(lambda node: stripe.deliver(event, node), cluster.nodes * 4)) == [RECORDED] * 8
    stripe.pay(url)
    assert payer.balance() == 1019.90
    assert not payer.cli("balance").stderr
    (listed,) = cluster.json("payment", "list", "--tenant", payer.name)["payments"]
    assert abs(listed["at_ms"] / 1000 - time.time()) < 300
    assert listed["reference"] in payer.cli("payment", "list").stdout
    assert json.loads(Payer.create(cluster).cli("--json", "payment", "list").stdout)["payments"] == []


def test_requests_are_idempotent_and_bounded(cluster, stripe, payer):
    again = new_request_id()
    assert len({payer.top_up(request_id=again, node=node) for node in cluster.nodes}) == 1
    assert Payer.create(cluster).top_up(request_id=again) != payer.top_up(request_id=again)
    for args, error in [
        (["4.99"], "from 5.00 to 10000.00 USD"),
        (["10000.01"], "from 5.00 to 10000.00 USD"),
        (["5.001"], "steps of 0.01"),
        (["-5"], "negative"),
        (["€50"], "bills in USD"),
        (["50", "--method", "cash"], "stripe or bank or shop"),
        (["50", "--tenant", "default"], "cannot make requests"),
    ]:
        assert error in payer.cli("top-up", *args).stderr
    url = payer.top_up()
    assert [payer.request()[0] for _ in range(17)] == [200] * 16 + [429]
    cluster.ok("tenant", "close", payer.name, "--yes")
    assert "closed" in cluster.cli("top-up", 50, "--tenant", payer.name).stderr
    stripe.pay(url)
    assert payer.balance() == 50


def test_a_delayed_method_is_credited_when_it_succeeds(stripe, payer):
    url, failing = payer.top_up(), payer.top_up()
    pending = stripe.complete(url, paid=False)
    assert stripe.deliver(pending) == stripe.deliver(stripe.complete(failing, paid=False)) == IGNORED
    assert stripe.deliver(stripe.event("checkout.session.async_payment_failed", stripe.sessions[failing])) == IGNORED
    assert payer.balance() == 0
    stripe.pay(url)
    assert (stripe.deliver(pending), payer.balance()) == (IGNORED, 50)


def test_only_a_fresh_signature_over_the_same_bytes_counts(cluster, stripe, payer):
    event, now = stripe.complete(payer.top_up()), int(time.time())
    body = json.dumps(event)

    def send(signature, text=body):
        return post(stripe.endpoint, "/v1/payments/stripe", text, {"stripe-signature": signature})

    stale = [stripe.sign(body, at=now + skew) for skew in (-400, 400)]
    wrong = ["", f"t={now},v1=", stripe.sign(body, "whsec_next"), stripe.sign(body + " ")]
    for signature in [*stale, *wrong, f"t={now},{stale[0]}", stripe.sign(body).replace("v1", "v0")]:
        assert send(signature)[1]["code"] == "signature-invalid"
    large = body.ljust(512 * 1024 + 1)
    assert send(stripe.sign(large), large)[0] == 413
    assert stripe.deliver(event | {"livemode": True})[1]["code"] == "payment-mode"
    assert stripe.deliver(event | {"account": "acct_1"}) == IGNORED
    secrets = cluster.root / "stripe-webhook"
    secrets.write_text("whsec_...\n")
    placeholder = send(stripe.sign(body, "whsec_..."))
    secrets.write_text(f"\ufeff{stripe.secret}\r\n\r\n# new\r\nwhsec_next\r\n")
    assert (placeholder[0], send(stripe.sign(body, "# new"))[0]) == (503, 400)
    assert (payer.balance(), payer.uncredited()) == (0, [])
    assert send(stripe.sign(body, "whsec_next").replace(",", ",v1=00,") + ",v0=00") == RECORDED
    assert (stripe.deliver(event), payer.balance()) == (RECORDED, 50)


@pytest.mark.parametrize(
    ("kind", "steps", "kept"),
    [
        ("refund", {"refund.created": "pending", "refund.updated": "succeeded"}, 30),
        ("refund", {"refund.created": "succeeded", "refund.failed": "failed"}, 50),
        ("dispute", {"charge.dispute.created": "needs_response", "charge.dispute.closed": "lost"}, 30),
        ("dispute", {"charge.dispute.created": "needs_response", "charge.dispute.closed": "won"}, 50),
        ("dispute", {"charge.dispute.created": "warning_needs_response", "charge.dispute.closed": "prevented"}, 50),
        ("dispute", {"charge.dispute.created": "warning_under_review", "charge.dispute.updated": "under_review"}, 30),
    ],
)
def test_the_order_of_events_does_not_matter(cluster, stripe, payer, kind, steps, kept):
    for count, order in enumerate(itertools.permutations(range(3)), 1):
        url = payer.top_up()
        paid, subject = stripe.complete(url), getattr(stripe, kind)(url, 2000)
        events = [paid, *(stripe.event(name, subject, status=status) for name, status in steps.items())]
        for _ in range(2):
            assert [stripe.deliver(events[index])[0] for index in order] == [200] * 3
            assert payer.balance() == count * kept
    listed = cluster.json("payment", "list", "--tenant", payer.name)["payments"]
    assert {one["refunded_micros"] + one["disputed_micros"] for one in listed} == {(50 - kept) * 10**6}


def test_an_outage_of_stripe_loses_no_early_refund(stripe, payer, monkeypatch):
    url = payer.top_up()
    paid, refund = stripe.complete(url), stripe.event("refund.created", stripe.refund(url, 100))
    monkeypatch.setattr(stripe, "is_down", True)
    assert payer.request()[1]["code"] == stripe.deliver(refund)[1]["code"] == "payments-unavailable"
    assert stripe.deliver(paid) == stripe.deliver(refund) == RECORDED
    assert payer.balance() == 49


def test_uncredited_money_is_listed_until_it_is_settled(cluster, stripe, payer):
    for change in ({"currency": "eur"}, {"amount_total": 5001}):
        session = stripe.sessions[url := payer.top_up()]
        session.update(change)
        assert stripe.deliver(stripe.complete(url))[0] == 422
        assert len(payer.uncredited()) == 1
        stripe.deliver(stripe.event("refund.created", stripe.refund(url, session["amount_total"])))
        assert (payer.balance(), payer.uncredited()) == (0, [])
    assert payer.callback(reference="a", currency="EUR")[0] == 422
    assert payer.callback(reference="b", amount_micros=10_001 * 10**6)[0] == 422
    assert payer.callback(reference="c", tenant=f"{payer.name}x")[0] == 404
    assert payer.callback(reference="d", tenant=f"{payer.name} \x1b[2J" + "长" * 99)[0] == 400
    causes = ["payment-currency", "payment-amount", "tenant-unknown", "bad-request"]
    assert (payer.balance(), [one["cause"] for one in payer.uncredited()]) == (0, causes)
    assert "not credited" in cluster.ok("payment", "list")
    assert "not credited" not in payer.cli("payment", "list").stdout
    cluster.ok("tenant", "set", f"{payer.name}x")
    assert payer.callback(reference="c", tenant=f"{payer.name}x") == RECORDED
    for reference in "abd":
        cluster.ok("credit", "add", payer.name, 1, "--reference", f"bank:{reference}")
    assert payer.callback(reference="a") == RECORDED
    assert (payer.balance(), payer.uncredited()) == (3, [])


def test_a_payment_that_was_credited_by_hand_is_refunded_in_proportion(cluster, stripe, payer):
    stripe.sessions[url := payer.top_up()].update(currency="eur")
    assert stripe.deliver(paid := stripe.complete(url))[0] == 422
    stripe.deliver(stripe.event("refund.created", stripe.refund(url, 1000)))
    cluster.ok("credit", "add", payer.name, 60, "--reference", payer.uncredited()[0]["reference"])
    assert (stripe.deliver(paid), payer.balance(), payer.uncredited()) == (RECORDED, 48, [])
    stripe.deliver(stripe.event("refund.created", stripe.refund(url, 4000)))
    assert payer.balance() == 0


@pytest.mark.parametrize(("verb", "balance"), [("add", 50), ("charge", -50)])
def test_a_reference_collision_loses_no_payment(cluster, stripe, payer, verb, balance):
    paid, other = stripe.complete(url := payer.top_up()), Payer.create(cluster)
    reference = f"stripe:{stripe.sessions[url]['payment_intent']}"
    cluster.ok("credit", verb, other.name, 50, "--reference", reference, "--note", "a mistake")
    assert stripe.deliver(stripe.event("refund.created", stripe.refund(url, 200))) == RECORDED
    assert stripe.deliver(paid)[1]["code"] == "reference-used"
    cluster.ok("credit", "add", payer.name, 50, "--reference", payer.uncredited()[0]["reference"])
    assert stripe.deliver(paid) == stripe.deliver(stripe.event("refund.created", stripe.refund(url, 100))) == RECORDED
    assert (payer.balance(), other.balance(), payer.uncredited()) == (47, balance, [])


def test_an_operators_amount_for_an_unreported_payment_stands(cluster, stripe, payer):
    paid = stripe.complete(url := payer.top_up())
    cluster.ok("credit", "add", payer.name, 48, "--reference", f"stripe:{stripe.sessions[url]['payment_intent']}")
    assert stripe.deliver(stripe.event("refund.created", stripe.refund(url, 2500))) == stripe.deliver(paid) == RECORDED
    assert (payer.balance(), payer.uncredited()) == (24, [])


def test_every_payment_under_a_reused_reference_is_listed_once(cluster, payer):
    assert payer.callback(currency="EUR")[0] == 422
    assert cluster.cli("credit", "charge", payer.name, 1, "--reference", payer.uncredited()[0]["reference"]).returncode
    assert payer.callback() == RECORDED
    for change in [{"tenant": f"{payer.name}x"}, {"amount_micros": 8_000_000}] * 2:
        assert payer.callback(**change)[1]["code"] == "reference-used"
    assert [one["amount_micros"] for one in payer.uncredited()] == [7_000_000, 8_000_000]


def test_a_callback_only_adds_credit(payer):
    link = payer.cli("top-up", "19.9", "--method", "Bank").stdout.strip()
    values = [payer.name, "19.90", "1990", "USD", "https://gpu.example/#/top-up?result=paid"]
    assert [value for _, value in parse_qsl(urlsplit(link).query)] == values
    for bad in [
        {"key": bytes(32)},
        {"age": 400},
        {"path": "stripe"},
        {"provider": "shop"},
        {"kind": "payout"},
        *({"amount_micros": amount} for amount in (-1, 0, 2**64 - 1, "7")),
        *({"reference": reference} for reference in ("", "a ", "x" * 81)),
    ]:
        assert 400 <= payer.callback(**bad)[0] < 500, bad
    assert (payer.balance(), payer.uncredited()) == (0, [])
    assert payer.callback() == payer.callback() == payer.callback("shop") == RECORDED
    assert payer.callback(amount_micros=8_000_000)[1]["code"] == "reference-used"
    assert payer.balance() == 14


def test_a_restored_cluster_recognises_its_sessions(cluster, stripe, payer):
    before = stripe.pay(payer.top_up())
    cluster.ok("cluster", "backup", "backup")
    after = stripe.pay(payer.top_up(20))
    with Cluster() as restored:
        restored.nodes.append(node := Node(restored, "restored", {}))
        node.start("cluster", "restore", cluster.root / "backup", "--config", write_config(restored, stripe))
        set_url(restored, "https://new.example")
        assert stripe.deliver(before, node) == stripe.deliver(after, node) == RECORDED
        assert Payer(restored, payer.name, payer.token).balance() == 70


@pytest.mark.parametrize("is_on", [False, True])
def test_a_top_up_works_whatever_the_default_of_managed_payments(cluster, stripe, monkeypatch, is_on):
    monkeypatch.setattr(stripe, "has_managed_payments", is_on)
    payer = Payer.create(cluster)
    assert stripe.deliver(stripe.complete(payer.top_up(50))) == RECORDED
    assert payer.balance() == 50


def test_another_cluster_with_other_currencies_and_a_proxy(cluster, stripe):
    # The mock also serves absolute URLs, so it can be the proxy of one that is down.
    with Cluster() as other, StripeMock() as direct:
        direct.is_down = True
        head, methods = f'proxy = "{stripe.url}"\n[payments]\nmin = 0.1\n', ["card", "alipay", "wechat_pay"]
        node = other.add("--config", write_config(other, direct, head, f"methods = {methods}\n"), gpus=False)
        set_url(other)
        payer = Payer.create(other)
        cluster.ok("tenant", "set", payer.name)
        assert "minimum charge" in payer.request(0.2)[1]["detail"]
        paid = stripe.complete(url := payer.top_up())
        assert stripe.parameters[url]["allowed_payment_method_types"] == methods
        shop = stripe.event(paid["type"], stripe.sessions[url], metadata=None)
        for event in (paid, shop, stripe.event("refund.created", stripe.refund(url, 100))):
            assert stripe.deliver(event) == IGNORED
        for currency, units, uneven in [
            ("CNY", 60_000, 600.001),
            ("JPY", 600, 600.5),
            ("ISK", 60_000, 600.5),
            ("UGX", 60_000, 600.5),
            ("MGA", 600, 600.5),
            ("KWD", 600_000, 600.001),
        ]:
            set_tariff(other, f'currency = "{currency}"\n[gpus]\nh100.on_demand = 9\n', "--replace")
            assert payer.request(uneven)[1]["code"] == "payment-amount"
            url = payer.top_up(600)
            assert stripe.deliver(stripe.complete(url), node) == RECORDED
            assert (stripe.sessions[url]["amount_total"], payer.balance()) == (units, 600)


def test_no_event_is_acknowledged_without_a_quorum(stripe):
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "1xh100", "--config", write_config(cluster, stripe))
        set_url(cluster)
        payer = Payer.create(cluster)
        first, second = (stripe.complete(payer.top_up()) for _ in range(2))
        assert stripe.deliver(first, cluster.nodes[1]) == RECORDED
        assert payer.callback(currency="EUR")[0] == 422
        for node in cluster.nodes[::2]:
            node.power_off()
        assert stripe.deliver(second, cluster.nodes[1])[0] == 503
        cluster.nodes[2].start("serve", "--config", cluster.root / "holdfast.toml")
        wait(lambda: stripe.deliver(second, cluster.nodes[2]) == RECORDED, "a new leader")
        assert stripe.deliver(first, cluster.nodes[2]) == RECORDED
        assert (payer.balance(), len(payer.uncredited())) == (100, 1)


def test_a_mistake_in_the_configuration_is_named(stripe):
    with Cluster() as cluster:
        path = write_config(cluster, stripe, '[payments]\nmin = "$5"\nmax = 100\n')
        valid = path.read_text()
        for old, new, error in [
            ("$5", "101", "exceeds"),
            ("$5", "0", "positive"),
            ('"bank"', '"stripe"', "reserved"),
            ('"bank"', '"shop"', "in use"),
            ('"bank"', '"stripe:pi"', "lowercase"),
            ("{amount}", "{sum}", "placeholders"),
            ("https://pay", "http://pay", "https://"),
            ("pay.example", "{tenant}", "fixed host"),
            ("secret_key_file", "secret_key", "unknown field"),
        ]:
            path.write_text(valid.replace(old, new))
            assert error in cluster.cli("serve", "--data", cluster.root / "none", "--config", path).stderr


def test_trial_credit_and_reversals_on_invoices(stripe, tmp_path):
    with open_shop(stripe.config(tmp_path)) as shop:
        cluster = shop.cluster
        set_tariff(cluster, "new_tenants.trial_credit = 5")
        founder = shop.sign_up("founder@example.com")
        url = Payer(cluster, founder.tenant, founder.token).top_up()
        assert stripe.parameters[url]["customer_email"] == "founder@example.com"
        for event in [
            stripe.complete(url),
            stripe.event("refund.created", stripe.refund(url, 1000)),
            stripe.event("refund.failed", stripe.refund(url, 200), status="failed"),
            stripe.event("charge.dispute.closed", stripe.dispute(url, 300), status="won"),
        ]:
            assert stripe.deliver(event, cluster.nodes[0]) == RECORDED
        cluster.ok("credit", "charge", founder.tenant, 2, "--reference", "fee")
        (totals,) = cluster.json("invoices")["invoices"]
        assert [totals[f"{name}_micros"] / 10**6 for name in ("subtotal", "paid", "closing_balance")] == [2, 40, 43]

        def invoice(form):
            return cluster.ok("invoice", "--format", form, env=founder.env)

        assert "revenue:trial-credit  5.000000 USD" in invoice("hledger")
        assert len(invoice("focus").splitlines()) == len(invoice("csv").splitlines()) == 2
        english = ["Trial credit", "Refund of stripe:pi_", "Failed refund of", "Dispute of", "Closed dispute of"]
        chinese = ["试用额度", "的退款", "退款失败", "争议扣款", "争议结束"]
        for language, phrases in (("en", english), ("zh", chinese)):
            set_tariff(cluster, f'invoice.language = "{language}"')
            for text in map(invoice, ("table", "html", "hledger")):
                assert [phrase for phrase in [*english, *chinese, "Payout"] if phrase in text] == phrases
