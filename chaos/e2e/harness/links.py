"""Helpers for links, the URLs of a workload's ports: a test domain for one node's gateway, and JupyterLab in Chromium.

flags = configure(cluster, settings=links.settings(cluster))
tenant.ok("workspace", "create", "dev", "1xh100", "--template", "jupyter", *links.offline_pip(cluster), "--yes")
with links.browser(node) as context:
    page = links.visit(context, links.ticket(tenant, "dev"))
    assert links.run_cell(page, "6 * 7") == "42"
"""

from __future__ import annotations

import os
import shutil
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage, HTTPResponse
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from cluster import HOST, TIMEOUT, Arg, Cluster, Node, wait
from services import call
from tenancy import Tenant

# Suites without a browser use links too, and have no Playwright.
if TYPE_CHECKING:
    from playwright.sync_api import BrowserContext, Page

DOMAIN = "apps.example.test"
# Milliseconds for a first start, which installs the program.
INSTALL_TIMEOUT = TIMEOUT * 4000


def settings(cluster: Cluster) -> str:
    """Creates a wildcard certificate, and returns the lines that configure a node for it."""
    certificate, key = cluster.root / "links.crt", cluster.root / "links.key"
    call("openssl", "ecparam", "-genkey", "-name", "prime256v1", "-out", key)
    names = ["-subj", "/CN=links", "-addext", f"subjectAltName=DNS:*.{DOMAIN}"]
    call("openssl", "req", "-x509", "-key", key, "-out", certificate, *names)
    return f"""
        https = {{ certificate = "{certificate}", key = "{key}" }}
        gateway = {{ port = 0, link_domain = "{DOMAIN}:443" }}
    """


def offline_pip(cluster: Cluster) -> list[Arg]:
    """Returns the flags with which a workload's pip installs from $WHEELS, through the shared volume of `configure`."""
    shutil.copytree(os.environ["WHEELS"], cluster.root / "shared/wheels", dirs_exist_ok=True)
    return ["--volume", f"{cluster.root}/shared:/mnt", "-ePIP_NO_INDEX=1", "-ePIP_FIND_LINKS=/mnt/wheels"]


def gateway(node: Node) -> str:
    """Returns the address of a node's gateway."""
    url = wait(lambda: (node.cluster.view()[node.name].get("host") or {}).get("gateway"), "a gateway")
    return urlsplit(str(url)).netloc


def ticket(tenant: Tenant, name: str, *target: Arg) -> str:
    """Returns the link's sign-in URL, as `holdfast open` prints it."""
    return tenant.ok("open", name, *target).strip()


def origin(url: str) -> str:
    return urlsplit(url)._replace(path="", query="").geturl()


@contextmanager
def browser(node: Node) -> Iterator[BrowserContext]:
    """Chromium, in which every link leads to this node and no other name resolves."""
    from browser import chromium

    with chromium(f"--host-resolver-rules=MAP *.{DOMAIN} {gateway(node)}, MAP * ~NOTFOUND, EXCLUDE {HOST}") as started:
        context = started.new_context(ignore_https_errors=True, locale="en-US")
        context.set_default_timeout(TIMEOUT * 1000)
        yield context


def visit(context: BrowserContext, url: str) -> Page:
    page = context.new_page()
    page.goto(url, wait_until="commit")
    return page


def run_cell(page: Page, code: str) -> str:
    """Waits for JupyterLab, runs code in a new notebook, and returns its first output."""
    from playwright.sync_api import expect

    page.locator("#jupyter-config-data").wait_for(state="attached", timeout=INSTALL_TIMEOUT)
    # Without the tabs of an earlier visit.
    page.goto(f"{origin(page.url)}/lab?reset")
    page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
    # Text that is typed earlier is lost when the notebook's file arrives.
    page.get_by_role("button", name="Python 3 (ipykernel) | Idle").wait_for()
    page.locator(".jp-Notebook .jp-Cell .cm-content").fill(code)
    page.keyboard.press("Shift+Enter")
    output = page.locator(".jp-OutputArea-output").first
    expect(output).not_to_be_empty()
    return output.inner_text().strip()


@dataclass
class Reply:
    status: int
    headers: HTTPMessage
    text: str


class Visitor:
    """An HTTP client of one link, which verifies the operator's certificate. A URL with a ticket signs it in."""

    def __init__(self, node: Node, url: str) -> None:
        self.url = urlsplit(url)
        self.address = gateway(node) if self.url.scheme == "https" else self.url.netloc
        self.certificate = node.cluster.root / "links.crt"
        self.cookie = ""
        if self.url.path:
            self.cookie = self.get(self.url.path).headers.get("set-cookie", "").split(";")[0]

    @contextmanager
    def open(self, path: str, headers: Mapping[str, str], body: bytes | None = None) -> Iterator[HTTPResponse]:
        host, port = self.address.split(":")
        with closing(HTTPConnection(host, int(port))) as connection:
            connection.sock = socket.create_connection((host, int(port)), TIMEOUT)
            if self.url.scheme == "https":
                trust = ssl.create_default_context(cafile=self.certificate)
                connection.sock = trust.wrap_socket(connection.sock, server_hostname=self.url.hostname)
            headers = {"host": self.url.netloc, "cookie": self.cookie, **headers}
            connection.request("GET" if body is None else "POST", path, body, headers)
            yield connection.getresponse()

    def get(self, path: str = "/", body: bytes | None = None, **headers: str) -> Reply:
        with self.open(path, headers, body) as response:
            return Reply(response.status, response.headers, response.read().decode())

    def sees(self, text: str, path: str = "/") -> None:
        wait(lambda: text in self.get(path).text, f"{text!r} at {self.url.netloc}")
