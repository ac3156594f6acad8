"""Stripe on loopback: the Checkout and PaymentIntent APIs, a hosted page with a Pay button, and signed events.

with StripeMock() as stripe:
    config.write_text(stripe.config(directory))   # the [payments.stripe] section
    stripe.endpoint = cluster.add("--config", config)
    stripe.pay(url)                               # or click Pay or Back at that URL

Parameters are checked against the types that Stripe's library generates from its OpenAPI specification.
"""

import html
import importlib
import json
import re
import secrets
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import UnionType
from typing import Any, Literal, NotRequired, Self, Union, get_args, get_origin, get_type_hints
from urllib.parse import parse_qsl, urlsplit

from cluster import HOST, TIMEOUT, Node

# Imported by name because the linter's environment lacks the library.
LIBRARY = importlib.import_module("stripe")
PARAMS = importlib.import_module("stripe.params.checkout")
INTENT_PARAMS = importlib.import_module("stripe.params")

Json = dict[str, Any]
# From https://docs.stripe.com/currencies, in Stripe's units.
MINIMUM = {"usd": 50, "eur": 50, "gbp": 30, "jpy": 50}
MULTIPLE = {"isk": 100, "ugx": 100, "bhd": 10, "jod": 10, "kwd": 10, "omr": 10, "tnd": 10}


class InvalidRequestError(Exception):
    """Its arguments are Stripe's error code and message."""


class CardError(Exception):
    """Its argument is Stripe's error object."""


def require(condition: object, message: str, code: str = "parameter_invalid") -> None:
    if not condition:
        raise InvalidRequestError(code, message)


def nested(form: str) -> Json:
    """Decodes `a[b][0]=c`."""
    root: Json = {}
    for key, value in parse_qsl(form, keep_blank_values=True):
        *parents, last = re.findall(r"[^\[\]]+", key)
        place = root
        for parent in parents:
            place = place.setdefault(parent, {})
        place[last] = value
    return root


def typed(value: Any, kind: Any, path: str = "") -> Any:
    """Converts a decoded parameter to a generated type."""
    origin, args = get_origin(kind), get_args(kind)
    # A union's first member is the exact type; `str` follows it for values that are newer than the library.
    # The empty string, which unsets a parameter, may precede it.
    if origin in (NotRequired, Union, UnionType):
        return typed(value, next(arg for arg in args if arg != Literal[""]), path)
    if origin is list:
        return [typed(value[str(index)], args[0], path) for index in range(len(value))]
    if origin is dict:
        require(all(len(key) <= 40 and len(text) <= 500 for key, text in value.items()), f"{path} is too long")
        return value
    if hasattr(kind, "__required_keys__"):
        # The last two occur only in the library's request options.
        names = vars(importlib.import_module(kind.__module__)) | {"StripeContext": str, "Mapping": dict}
        hints = get_type_hints(kind, names)
        require(value.keys() <= hints.keys(), f"unknown in {path}: {value.keys() - hints.keys()}", "parameter_unknown")
        require(kind.__required_keys__ <= value.keys(), f"missing in {path}", "parameter_missing")
        return {key: typed(member, hints[key], f"{path}[{key}]") for key, member in value.items()}
    pattern = "|".join(args) if origin is Literal else {int: r"\d+", bool: "true|false", str: ".+"}[kind]
    require(re.fullmatch(pattern, value), f"invalid {path}: {value}")
    return json.loads(value) if kind in (int, bool) else value


def resource(kind: Any, prefix: str, **members: Any) -> Json:
    """Builds an object whose members all exist in the library's class."""
    assert members.keys() <= kind.__annotations__.keys()
    return {"id": f"{prefix}_{secrets.token_hex(12)}", "object": kind.OBJECT_NAME, **members}


def post(node: Node, path: str, body: str, headers: dict[str, str]) -> tuple[int, Json]:
    """Posts to a node without a token."""
    trust = ssl.create_default_context(cafile=node.data / "identity" / "ca.crt")
    with closing(HTTPSConnection(node.address, context=trust, timeout=TIMEOUT)) as connection:
        connection.request("POST", path, body.encode(), {"content-type": "application/json", **headers})
        response = connection.getresponse()
        return response.status, json.load(response)


class StripeMock(ThreadingHTTPServer):
    """One account in test mode. Events go to `endpoint`."""

    endpoint: Node

    def __init__(self) -> None:
        super().__init__((HOST, 0), Handler)
        self.url = f"http://{HOST}:{self.server_port}"
        self.key, self.secret = "sk_test_mock", "whsec_mockmockmockmockmockmockmockmock"
        self.is_down = False
        # The account's default. New accounts have it on.
        self.has_managed_payments = False
        # Both by the session's URL.
        self.sessions: dict[str, Json] = {}
        self.parameters: dict[str, Json] = {}
        self.idempotent: dict[str, str] = {}
        # By ID. The lock orders their changes, as Stripe does.
        self.intents: dict[str, Json] = {}
        self.lock = threading.Lock()
        # Each saved card's customer, and the error code with which its bank declines.
        self.cards: dict[str, str] = {}
        self.declines: dict[str, str] = {}
        # Called with a step and its intent before the response, which is lost if it returns False.
        self.after: Callable[[str, Json], bool] = lambda _step, _intent: True

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def config(self, directory: Path) -> str:
        """Writes the secrets into `directory`, and returns the section of holdfast.toml."""
        (directory / "stripe-key").write_text(f"{self.key}\n")
        (directory / "stripe-webhook").write_text(f"{self.secret}\n")
        return (
            f'\n[payments.stripe]\napi_base = "{self.url}"\nsecret_key_file = "{directory}/stripe-key"\n'
            f'webhook_secret_file = "{directory}/stripe-webhook"\n'
        )

    def create(self, form: str, key: str) -> Json:
        given = typed(nested(form), PARAMS.SessionCreateParams)
        require(0 < len(key) <= 255, "invalid idempotency key")
        if url := self.idempotent.get(key):
            require(self.parameters[url] == given, "the key was used with other parameters", "idempotency_error")
            return self.sessions[url]
        require(given.keys() >= {"mode", "success_url", "line_items"}, "missing parameter", "parameter_missing")
        is_managed = given.get("managed_payments", {}).get("enabled", self.has_managed_payments)
        require(not is_managed, "Managed Payments needs a product tax code.")
        terms = given.get("custom_text", {}).get("submit", {}).get("message", "")
        require(len(terms) <= 1200, "The custom text is too long.")
        (item,) = given["line_items"]
        currency, amount = item["price_data"]["currency"], item["price_data"]["unit_amount"] * item["quantity"]
        require(re.fullmatch("[a-z]{3}", currency), "invalid currency")
        require(amount >= MINIMUM.get(currency, 1), "The total is below the minimum charge.", "amount_too_small")
        require(amount < 10**8, "The total is above the maximum charge.", "amount_too_large")
        require(amount % MULTIPLE.get(currency, 1) == 0, "invalid amount for this currency")
        if "wechat_pay" in given.get("allowed_payment_method_types", ["wechat_pay"]):
            require(given.get("payment_method_options", {}).get("wechat_pay") == {"client": "web"}, "missing client")
        session = resource(
            LIBRARY.checkout.Session,
            "cs_test",
            amount_total=amount,
            currency=currency,
            livemode=False,
            payment_intent=None,
            payment_status="unpaid",
            status="open",
            **{name: given.get(name) for name in ("mode", "metadata", "success_url", "cancel_url", "locale")},
        )
        url = session["url"] = f"{self.url}/c/pay/{session['id']}"
        self.sessions[url], self.parameters[url], self.idempotent[key] = session, given, url
        return session

    def create_intent(self, form: str) -> Json:
        given = typed(nested(form), INTENT_PARAMS.PaymentIntentCreateParams)
        require(not given.keys() & {"confirm", "off_session"}, "this mock confirms only in a separate request")
        require(given["amount"] >= MINIMUM.get(given["currency"], 1), "The amount is too small.", "amount_too_small")
        require(self.cards.get(given["payment_method"]) == given["customer"], "not this customer's card")
        members = {name: given[name] for name in ("amount", "currency", "customer", "payment_method", "metadata")}
        intent = resource(LIBRARY.PaymentIntent, "pi", status="requires_confirmation", **members)
        self.intents[intent["id"]] = intent
        return intent

    def change_intent(self, intent: Json, step: str, form: str) -> None:
        given = typed(nested(form), getattr(INTENT_PARAMS, f"PaymentIntent{step.title()}Params"))
        require(intent["status"] == "requires_confirmation", "unexpected status", "payment_intent_unexpected_state")
        if step == "cancel":
            intent["status"] = "canceled"
            return
        require(given.get("off_session") is True, "the customer is not present")
        require(intent["payment_method"] in self.cards, "The payment method was detached.")
        if code := self.declines.get(intent["payment_method"]):
            assert repr(code) in repr(LIBRARY.PaymentIntent.LastPaymentError.__annotations__["code"])
            error = {"type": "card_error", "code": code, "message": "Your card was declined."}
            intent.update(status="requires_payment_method", payment_method=None, last_payment_error=error)
            raise CardError(error)
        intent["status"] = "succeeded"

    def card(self, url: str) -> str:
        """Returns the card that paid a checkout."""
        return str(self.intents[self.sessions[url]["payment_intent"]]["payment_method"])

    def charges(self, tenant: str, status: str = "succeeded") -> list[Json]:
        """Returns a tenant's automatic top-ups that have this status."""
        own = [one for one in list(self.intents.values()) if one["metadata"].get("holdfast_tenant") == tenant]
        return [one for one in own if one["status"] == status]

    def event(self, kind: str, subject: Json, **changes: Any) -> Json:
        assert repr(kind) in repr(LIBRARY.Event.__annotations__["type"])
        data = {"object": subject | changes}
        return resource(LIBRARY.Event, "evt", type=kind, data=data, livemode=False, created=int(time.time()))

    def complete(self, url: str, *, paid: bool = True) -> Json:
        """Returns the undelivered event of a checkout. After `paid=False`, a second call is the delayed payment."""
        session = self.sessions[url]
        step = "completed" if session["status"] == "open" else "async_payment_succeeded"
        session["payment_intent"] = session["payment_intent"] or self.pay_by_card(self.parameters[url])
        session.update(status="complete", payment_status="paid" if paid else "unpaid")
        return self.event(f"checkout.session.{step}", session)

    def pay_by_card(self, given: Json) -> str:
        """Returns the ID of a checkout's intent. Only a card that was saved for a customer can be charged again."""
        card = f"pm_{secrets.token_hex(12)}"
        customer = f"cus_{secrets.token_hex(7)}" if given.get("customer_creation") == "always" else None
        if customer and given["payment_intent_data"].get("setup_future_usage") == "off_session":
            self.cards[card] = customer
        intent = resource(
            LIBRARY.PaymentIntent, "pi", status="succeeded", customer=customer, payment_method=card, metadata={}
        )
        self.intents[intent["id"]] = intent
        return str(intent["id"])

    def paid(self, source: str) -> Json:
        """Returns what a reversal says about its payment, which is a session's URL or an intent's ID."""
        if session := self.sessions.get(source):
            return {name: session[name] for name in ("currency", "payment_intent")}
        return {"currency": self.intents[source]["currency"], "payment_intent": source}

    def refund(self, source: str, amount: int) -> Json:
        """Returns a refund to pass to `event`."""
        return resource(LIBRARY.Refund, "re", amount=amount, status="succeeded", **self.paid(source))

    def dispute(self, source: str, amount: int) -> Json:
        """Returns a dispute to pass to `event`."""
        paid = self.paid(source)
        return resource(LIBRARY.Dispute, "du", amount=amount, status="needs_response", balance_transactions=[], **paid)

    def sign(self, body: str, secret: str | None = None, at: int | None = None) -> str:
        return str(LIBRARY.WebhookSignature.generate_signature_header(body, secret or self.secret, at))

    def deliver(self, event: Json, node: Node | None = None) -> tuple[int, Json]:
        body = json.dumps(event, indent=2, ensure_ascii=False)
        return post(node or self.endpoint, "/v1/payments/stripe", body, {"stripe-signature": self.sign(body)})

    def pay(self, url: str) -> Json:
        """Does what the Pay button does, and returns the delivered event."""
        event = self.complete(url)
        response = self.deliver(event)
        assert response == (200, {"recorded": True}), response
        return event


class Handler(BaseHTTPRequestHandler):
    server: StripeMock

    def log_message(self, *_: Any) -> None:
        pass

    def respond(self, status: int, body: str | Json, location: str | None = None) -> None:
        content = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("content-type", "text/html; charset=utf-8" if isinstance(body, str) else "application/json")
        self.send_header("content-length", str(len(content)))
        if location:
            self.send_header("location", location)
        self.end_headers()
        self.wfile.write(content)

    def do_GET(self) -> None:
        if not (session := self.server.sessions.get(self.server.url + self.path)):
            return self.api(urlsplit(self.path).query)
        name = self.server.parameters[session["url"]]["line_items"][0]["price_data"]["product_data"]["name"]
        return self.respond(
            200,
            '<!doctype html><html lang="en"><title>Checkout</title><link rel="icon" href="data:,">'
            f"<main><h1>{html.escape(name)}</h1><p>{session['amount_total']} minor units of {session['currency']}</p>"
            f'<form method="post"><button>Pay</button></form><a href="{html.escape(session["cancel_url"])}">Back</a>',
        )

    def do_POST(self) -> None:
        form = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        if not (session := self.server.sessions.get(self.server.url + self.path)):
            return self.api(form)
        self.server.pay(session["url"])
        return self.respond(303, "", session["success_url"])

    def api(self, form: str) -> None:
        if self.server.is_down:
            return self.respond(500, {"error": {"type": "api_error", "message": "Try again."}})
        if self.headers["authorization"] != f"Bearer {self.server.key}":
            return self.respond(401, {"error": {"type": "invalid_request_error", "message": "Invalid API key"}})
        try:
            require(self.headers["stripe-version"] == LIBRARY.api_version, "not the version of these types")
            if self.command == "POST":
                require(self.headers["content-type"] == "application/x-www-form-urlencoded", "not a form")
            if match := re.fullmatch(r"/v1/payment_intents(?:/(\w+)(?:/(confirm|cancel))?)?", urlsplit(self.path).path):
                return self.intent(match[1], match[2], form)
            require(urlsplit(self.path).path == "/v1/checkout/sessions", "unknown path")
            if self.command == "POST":
                return self.respond(200, self.server.create(form, self.headers.get("idempotency-key", "")))
            intent = typed(nested(form), PARAMS.SessionListParams)["payment_intent"]
            found = [session for session in self.server.sessions.values() if session["payment_intent"] == intent]
            return self.respond(200, {"object": "list", "data": found, "has_more": False})
        except CardError as error:
            return self.respond(402, {"error": error.args[0]})
        except InvalidRequestError as error:
            code, message = error.args
            return self.respond(400, {"error": {"type": "invalid_request_error", "code": code, "message": message}})

    def intent(self, name: str | None, step: str | None, form: str) -> None:
        require((self.command == "GET") == bool(name and not step), "unknown method")
        if name and name not in self.server.intents:
            return self.respond(404, {"error": {"type": "invalid_request_error", "code": "resource_missing"}})
        with self.server.lock:
            intent = self.server.intents[name] if name else self.server.create_intent(form)
            if step:
                self.server.change_intent(intent, step, form)
            seen = dict(intent)
        if self.server.after(step or ("retrieve" if name else "create"), seen):
            self.respond(200, seen)
        return None
