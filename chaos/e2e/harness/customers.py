"""A cluster with a real identity provider and open sign-up, for the self-service tests.

with open_shop("[email]\\n...") as shop:
    customer = shop.sign_up("founder@example.com")
    shop.cluster.ok("balance", env=customer.env)
    status, profile = customer.http("GET", "/v1/profile")
    shop.sign_in("invited@example.com", tenant=customer.tenant)
    shop.enter(page, "founder@example.com")
"""

import json
import re
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.cookiejar import CookieJar
from typing import TYPE_CHECKING, Any
from urllib import request
from urllib.error import HTTPError
from urllib.parse import parse_qs, urlencode

from cluster import Arg, Cluster, Env, Node, wait
from identity_provider import IdentityProvider, Person

if TYPE_CHECKING:
    from playwright.sync_api import Page


class SignInError(Exception):
    """Its text is `CODE: DETAIL`."""


class Browser(request.HTTPRedirectHandler):
    """Keeps cookies and follows redirects, except those to the console's page and to `stop_at`."""

    def __init__(self, node: Node, stop_at: str = "\0") -> None:
        self.origin, self.stop_at, self.cookies = f"https://{node.address}", stop_at, CookieJar()
        trust = ssl.create_default_context(cafile=node.data / "identity" / "ca.crt")
        handlers = [request.HTTPSHandler(context=trust), request.HTTPCookieProcessor(self.cookies)]
        self.opener = request.build_opener(self, request.ProxyHandler({}), *handlers)

    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        if newurl.split("#")[0] == f"{self.origin}/" or self.stop_at in newurl:
            return None
        return super().redirect_request(req, fp, code, msg, headers, newurl)

    def open(self, url: str, form: Mapping[str, str] | None = None, **options: Any) -> Any:
        try:
            return self.opener.open(request.Request(url, urlencode(form).encode() if form else None, **options))
        except HTTPError as response:
            return response

    def api(self, method: str, path: str) -> Any:
        headers = {"Origin": self.origin, "Holdfast-Csrf": 1}
        return json.load(self.open(self.origin + path, method=method, headers=headers))

    def sign_in(self, name: str, **query: str) -> str:
        """Returns where the browser is sent at the end."""
        page = self.open(f"{self.origin}/v1/sign-in/oidc?{urlencode(query)}")
        return str(page.headers["location"] or self.open(page.url, {"login": name}).headers["location"])

    def confirm(self, url: str, name: str) -> None:
        page = self.open(url)
        for _ in ("code", "confirmation", "name"):
            fields = dict(re.findall(r'name="(\w+)" value="([^"]*)"', page.read().decode()))
            page = self.open(page.url, {**fields, "login": name})


def device_login(cluster: Cluster, name: str, env: Env, *args: Arg) -> tuple[int, str]:
    """Runs `holdfast login`, confirms its code as `name`, and returns its exit code and output."""
    login = cluster.spawn("login", *args, env=env)
    login.expect("confirm the code")
    Browser(cluster.nodes[0]).confirm(re.findall(r"http://\S+", login.output())[0], name)
    return login.process.wait(60), login.output()


class Customer:
    """The holder of a token. `env` makes the CLI use it."""

    def __init__(self, cluster: Cluster, token: str) -> None:
        self.cluster, self.token, self.env = cluster, token, {"HOLDFAST_TOKEN": token}
        self.session = self.ok("GET", "/v1/session")
        self.tenant: str = self.session["tenant"]

    def http(self, method: str, path: str, body: object = None, node: Node | None = None) -> tuple[int, Any]:
        status, text = self.cluster.http(method, path, body, token=self.token, node=node)
        return status, json.loads(text)

    def ok(self, method: str, path: str, body: object = None) -> Any:
        status, response = self.http(method, path, body)
        if status >= 300:
            raise RuntimeError(f"{method} {path} returned {status}: {response}")
        return response

    def balance(self) -> int:
        """The tenant's balance, in millionths."""
        return int(self.ok("GET", f"/v1/tenants/{self.tenant}/account")["balance_micros"])


class Shop:
    """A cluster with self-service sign-up, and its identity provider.

    `query` is that of `/v1/sign-in/oidc`: `sign_up="true"`, `tenant` and `language`.
    """

    def __init__(self, cluster: Cluster, provider: IdentityProvider) -> None:
        self.cluster, self.provider = cluster, provider
        self.operator = Customer(cluster, cluster.token("operator"))

    def storefront(self, **changes: object) -> None:
        self.operator.ok("PUT", "/v1/storefront", {**self.operator.ok("GET", "/v1/storefront"), **changes})

    def sign_in(self, name: str, node: Node | None = None, **query: str) -> Customer:
        browser = Browser(node or self.cluster.nodes[0])
        if failure := parse_qs(browser.sign_in(name, **query).partition("?")[2]):
            raise SignInError(f"{failure['code'][0]}: {failure['error'][0]}")
        return Customer(self.cluster, next(str(one.value) for one in browser.cookies if "holdfast-session" in one.name))

    def sign_up(self, name: str, node: Node | None = None, **query: str) -> Customer:
        return self.sign_in(name, node, sign_up="true", **query)

    def enter(self, page: "Page", name: str, **query: str) -> None:
        """Signs in or up in a page that has not visited the provider yet."""
        page.goto(f"/v1/sign-in/oidc?{urlencode(query)}")
        self.authenticate(page, name)

    def authenticate(self, page: "Page", name: str) -> None:
        """Fills in the provider's form, and waits until the page is back at the console."""
        page.locator("input[name=login]").fill(name)
        page.get_by_role("button", name="Sign in").click()
        page.wait_for_url(re.compile("^https:"))


@contextmanager
def open_shop(
    toml: str = "",
    *flags: Arg,
    nodes: int = 1,
    gpus: str = "8xh100",
    env: Env | None = None,
    people: Mapping[str, Person] | None = None,
    rules: Sequence[Mapping[str, str]] = (),
    oidc: Mapping[str, object] | None = None,
    issuer_path: str = "",
    is_open: bool = True,
) -> Iterator[Shop]:
    """Starts nodes with `toml`, `flags` and `env`. With `is_open`, prices are public and anyone can sign up."""
    with IdentityProvider(people or {}, issuer_path=issuer_path) as provider, Cluster() as cluster:
        config = cluster.root / "shop.toml"
        discovery = f"{provider.issuer.rstrip('/')}/.well-known/openid-configuration"
        config.write_text(f"{toml}\n{provider.config(rules, issuer=discovery, **(oidc or {}))}")
        for _ in range(nodes):
            provider.register(cluster.add("--simulate", gpus, "--config", config, *flags, env=env).address)
        wait(lambda: nodes != 3 or all(node["voter"] for node in cluster.view().values()), "three voters")
        shop = Shop(cluster, provider)
        if is_open:
            url = f"https://{cluster.nodes[0].address}"
            shop.storefront(name="Example GPU", url=url, public_prices=True, sign_up="open", sign_ups_per_hour=1000)
        yield shop
