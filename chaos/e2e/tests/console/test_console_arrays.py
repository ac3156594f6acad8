"""Arrays and dependencies in the console, on one node."""

import re

import pytest
from playwright.sync_api import expect

from browser import audit_page, chromium, new_page, sign_in
from cluster import Cluster

MARKUP = "<img src=x>"


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add("--simulate", "4xh100")
        yield cluster


@pytest.fixture
def page(cluster):
    with chromium() as browser:
        page, errors = new_page(browser, cluster.nodes[0]), []
        page.on("pageerror", lambda error: errors.append(error.stack))
        sign_in(page, cluster.token("tenant", "--tenant", "default"))
        yield page
        assert errors == []


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def submit(cluster, name, script, *flags):
    words = ["1xh100", "--for", "1h", "--name", name, "--no-upload", "--detach", "-y", *flags]
    cluster.ok("run", *words, "--", "sh", "-c", script)
    return cluster.json("show", name)["id"]


def test_an_array_is_followed_released_and_rerun(page, cluster):
    script = "echo seed=$SEED; case $HOLDFAST_ARRAY_INDEX in 2) exit 3;; 9|10) exec sleep 600;; esac"
    array = submit(cluster, "lr", script, f"--matrix=LR=1e-3,3e-4,{MARKUP}", "--matrix=SEED=1,2,3,4", "--array=%2")
    best = submit(cluster, "best", "true", "--after", array)
    page.goto("/#/leases?search=lr")
    expect(page.locator("tbody tr")).to_have_text([re.compile("8 of 12 succeeded 1 failed")])
    findings = audit_page(page, "array-list")
    page.goto(f"/#/leases/{best}")
    expect(page.get_by_text(f"it starts after lr ({array}) has succeeded")).to_be_visible()
    findings += audit_page(page, "array-dependent")
    expect(page.get_by_text(re.compile("Would start now|ahead in the queue"))).to_have_count(0)

    page.get_by_role("link", name=array).click()
    cells = page.get_by_role("list", name="Tasks").get_by_role("listitem")
    expect(cells.nth(10)).to_contain_text(f"10 runningLR={MARKUP}SEED=3")
    expect(page.get_by_role("tab")).to_have_text(["Tasks", "Cost", "Details"])
    expect(button(page, "Extend")).to_have_count(0)
    findings += audit_page(page, "array-grid")
    button(page, "waiting 1").focus()
    for key in ("Tab", "ArrowDown", "ArrowRight", "ArrowUp", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_role("log")).to_contain_text("seed=2")
    page.get_by_role("link", name=f"Task 1 of array {array}").click()
    button(page, "failed 1").click()
    expect(cells).to_have_text([re.compile(r"2 failedLR=1e-3SEED=3\$0\.\d\d exit 3")])

    button(page, "all 12").click()
    button(page, "Release").click()
    button(page.get_by_role("dialog"), "Release").click()
    expect(cells.filter(has_text="cancelled")).to_have_count(3)
    button(page, "Rerun failed tasks").click()
    page.get_by_label("Time per task").fill("2h")
    expect(page.get_by_role("dialog")).to_contain_text("GPU time for 8h$23.20")
    findings += audit_page(page, "array-rerun")
    button(page, "Rerun").click()
    expect(cells.filter(has_text="running")).to_have_text([re.compile("^9"), re.compile("^10")])
    page.get_by_role("tab", name="Cost").click()
    expect(page.get_by_text("Total so far")).to_be_visible()
    findings += audit_page(page, "array-cost")
    cluster.ok("release", array)
    expect(page.get_by_label("Job status")).to_have_text("released")

    page.goto(f"/#/leases/{best}")
    expect(page.get_by_text(f"Ended: its dependency lr ({array}) was released")).to_be_visible()
    assert findings == []


def test_the_largest_array_is_paged_and_its_tasks_show_on_their_node(page, cluster):
    array = submit(cluster, "wide", "exec sleep 600", "--array=0-99999")
    page.goto(f"/#/leases/{array}")
    cells = page.locator(".task-grid > li")
    expect(cells).to_have_count(120)
    button(page, "Next").click()
    expect(cells.first).to_have_text("120 waiting")
    page.get_by_label("From index").fill("99990")
    expect(cells).to_have_count(10)
    button(page, "简体中文").click()
    expect(cells.last).to_have_text("99999 等待中")
    assert audit_page(page, "array-large") == []

    operator = new_page(page.context.browser, cluster.nodes[0])
    sign_in(operator, cluster.token("operator"))
    operator.goto("/#/nodes/n0")
    expect(operator.get_by_role("region", name="Leases")).to_contain_text("wide_3")
    cluster.ok("release", array)
