"""Headless Chromium for the console's tests and benchmark."""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, Page, expect, sync_playwright

from cluster import TIMEOUT, Node

# Without these, Chromium contacts Google's servers.
OFFLINE_FLAGS = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
AXE = Path(__file__).parents[3] / "node/console/node_modules/axe-core/axe.min.js"
FIND_OVERFLOW = """async () => {
    await new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)));
    const boxes = [...document.querySelectorAll("html, dialog, .table, .figures dd")];
    return boxes.filter(box => box.scrollWidth > box.clientWidth).map(box => box.innerText.slice(0, 60));
}"""


@contextmanager
def chromium(*flags: str) -> Iterator[Browser]:
    expect.set_options(timeout=TIMEOUT * 500)
    with sync_playwright() as playwright:
        path = os.environ.get("CHROMIUM") or shutil.which("chromium")
        yield playwright.chromium.launch(executable_path=path, args=["--disable-gpu", *OFFLINE_FLAGS, *flags])


def new_page(browser: Browser, node: Node, locale: str = "en-US") -> Page:
    """Opens a tab with its own cookies. The cluster's CA is not in the browser's store."""
    context = browser.new_context(
        base_url=f"https://{node.address}",
        ignore_https_errors=True,
        locale=locale,
        viewport={"width": 1360, "height": 860},
    )
    context.set_default_timeout(TIMEOUT * 500)
    return context.new_page()


def sign_in(page: Page, token: str) -> None:
    page.goto("/")
    field = page.get_by_label("Access token or invitation")
    field.wait_for(state="attached")
    # On the public page, the form is collapsed.
    if not field.is_visible():
        page.get_by_text("Use a token").click()
    field.fill(token)
    page.get_by_role("button", name="Sign in", exact=True).click()
    page.get_by_role("navigation").wait_for()


def audit_page(page: Page, name: str) -> list[tuple[str, ...]]:
    """Returns serious accessibility violations (axe) in either theme, and overflow at desktop and phone width."""
    expect(page.get_by_role("heading", level=1)).to_be_visible()
    expect(page.locator(".loading")).to_have_count(0)
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE.read_text())
    found: list[tuple[str, ...]] = []

    def check_overflow(view: str) -> None:
        found.extend((name, view, "cut off", text) for text in page.evaluate(FIND_OVERFLOW))
        if directory := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{directory}/{name}-{view}.png", full_page=True)

    for theme, only in [("light", {}), ("dark", {"runOnly": ["color-contrast"]})]:
        check_overflow(theme)
        report = page.evaluate("only => axe.run({resultTypes: ['violations'], ...only})", only)
        serious = [rule for rule in report["violations"] if rule["impact"] in ("serious", "critical")]
        found.extend((name, theme, rule["id"], rule["nodes"][0]["html"]) for rule in serious)
        page.get_by_role("button", name=re.compile("( theme|色主题)$")).dispatch_event("click")
    size = page.viewport_size
    assert size
    page.set_viewport_size({"width": 390, "height": 800})
    check_overflow("phone")
    page.set_viewport_size(size)
    return found
