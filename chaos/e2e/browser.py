"""Headless Chromium for the console's tests and benchmark."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, Page, expect, sync_playwright

from cluster import TIMEOUT, Node

# Without these, Chromium contacts its maker's servers.
QUIET = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]


@contextmanager
def chromium(*flags: str) -> Iterator[Browser]:
    expect.set_options(timeout=TIMEOUT * 500)
    with sync_playwright() as playwright:
        path = os.environ.get("CHROMIUM") or shutil.which("chromium")
        yield playwright.chromium.launch(executable_path=path, args=["--disable-gpu", *QUIET, *flags])


def new_page(browser: Browser, node: Node) -> Page:
    """Opens a tab with its own cookies. The cluster's CA is not in the browser's store."""
    context = browser.new_context(
        base_url=f"https://{node.address}",
        ignore_https_errors=True,
        locale="en-US",
        viewport={"width": 1360, "height": 860},
    )
    context.set_default_timeout(TIMEOUT * 500)
    return context.new_page()


def sign_in(page: Page, token: str) -> None:
    page.goto("/")
    page.get_by_label("Access token or invitation").fill(token)
    page.get_by_role("button", name="Sign in", exact=True).click()
    page.get_by_role("navigation").wait_for()
