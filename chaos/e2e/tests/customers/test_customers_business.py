"""The console's billing and administration pages in Chromium, in yuan. SCREENSHOTS names a directory for pictures."""

import hashlib
import json
import os
import random
import re

import pytest
from playwright.sync_api import expect

from browser import chromium, new_page, sign_in
from cluster import Cluster, wait
from customers import open_shop
from smtp import SmtpServer
from test_console import MARKUP, audit_page, button, tab

# Lists the tables and figures that are cut off, and the amounts that span two lines.
FIND_LAYOUT_PROBLEMS = r"""async () => {
  await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
  const boxes = [...document.querySelectorAll("html, dialog, .table, .figures dd, .months button")];
  const found = boxes.filter((box) => box.scrollWidth > box.clientWidth + 1).map((box) => box.innerText.slice(0, 60));
  const texts = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode()); )
    for (const amount of text.data.matchAll(/-?(CN)?¥[\d,.]*\d(\/h|\/小时)?/g)) {
      const range = new Range();
      range.setStart(text, amount.index);
      range.setEnd(text, amount.index + amount[0].length);
      if (new Set([...range.getClientRects()].map(({ top }) => top)).size > 1) found.push(amount[0]);
    }
  return found;
}"""


@pytest.fixture(scope="module")
def smtp():
    with SmtpServer() as server:
        yield server


@pytest.fixture(scope="module")
def cluster(smtp):
    with Cluster() as cluster:
        (config := cluster.root / "business.toml").write_text(smtp.section())
        cluster.add("--simulate", "8xh100", "--config", config)
        (tariff := cluster.root / "tariff.toml").write_text(
            'currency = "CNY"\n[gpus]\nh100 = { on_demand = "18.80", spot = "7.50" }\n'
            '[tax]\nrate = "6%"\n[commitments]\n1 = "30%"\n36 = "50%"'
        )
        cluster.ok("tariff", "apply", tariff, "--replace")
        yield cluster


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def visit(cluster, browser):
    """Opens a page with a token, by default an operator's. Afterwards, none may have had an error."""
    pages, errors = [], []

    def visit(path, token=None, cluster=cluster):
        pages.append(page := new_page(browser, cluster.nodes[0]))
        page.errors = errors
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("dialog", lambda dialog: errors.append(dialog.message))
        sign_in(page, token or cluster.token("operator"))
        page.goto(f"/#{path}")
        return page

    yield visit
    for page in pages:
        page.unroute_all(behavior="wait")
        page.context.close()
    assert not errors, "\n".join(map(str, errors))


def check_page(page, name):
    """Runs axe, and checks that everything fits in both languages, at 1,360 pixels and on a phone."""
    page.evaluate("scrollTo(0, 0)")
    page.errors += audit_page(page, name)
    for language, other in [("en", "简体中文"), ("zh", "English")]:
        for width in (390, 1360):
            page.set_viewport_size({"width": width, "height": 860})
            page.errors += [(name, language, width, text) for text in page.evaluate(FIND_LAYOUT_PROBLEMS)]
            if language == "zh" and (directory := os.environ.get("SCREENSHOTS")):
                page.screenshot(path=f"{directory}/{name}-zh-{width}.png", full_page=True)
        button(page, other).dispatch_event("click")


def inflate_costs(page, url):
    """Makes the costs in a route's responses those of a long run."""

    def respond(route):
        route.fulfill(body=re.sub(r'("(so_far|cost)_micros"):\d+', r"\1:628449410000", route.fetch().text()))

    page.route(re.compile(url), lambda route: respond(route) if route.request.method == "GET" else route.fallback())


def call(cluster, method, path, body=None):
    status, text = cluster.http(method, f"/v1{path}", body, token=cluster.token("operator"))
    assert status < 300, text
    return json.loads(text)


def balance(cluster, tenant):
    return call(cluster, "GET", f"/tenants/{tenant}/account")["balance_micros"] / 1e6


def new_tenant(cluster, name, prepaid=None):
    cluster.ok("tenant", "set", name, "--trusted")
    if prepaid:
        cluster.ok("credit", "add", name, prepaid, "--reference", name)
        cluster.ok("credit", "limit", name, "prepaid")
    return cluster.token("tenant", "--tenant", name)


def fill(within, fields):
    for label, value in dict(fields).items():
        within.get_by_label(re.compile(f"^{label}")).first.fill(value)


def open_dialog(page, name, fields=()):
    button(page, name).click()
    fill(dialog := page.get_by_role("dialog"), fields)
    return dialog


def submit_dialog(page, name, fields=()):
    button(dialog := open_dialog(page, name, fields), name).click()
    return dialog


def test_a_tenant_is_onboarded_charged_refunded_paid_out_and_closed(visit, cluster):
    new_tenant(cluster, "taken", "1")
    page = visit("/tenants")
    dialog = submit_dialog(
        page, "Create tenant", {"Name": "taken", "Payment": "￥\uff1628,449.41", "Reference": "taken"}
    )
    expect(dialog).to_contain_text("already exists")
    fill(dialog, {"Name": "xinghe", "Name and address": MARKUP})
    check_page(page, "onboard")
    button(dialog, "Create tenant").click()
    expect(dialog).to_contain_text("setup is incomplete")
    fill(dialog, {"Reference": "wire-1"})
    button(dialog, "Create tenant").click()
    customer = visit("/usage", dialog.locator("code").inner_text())
    expect(customer.get_by_role("row", name="Prepaid")).to_contain_text("628,449.4")
    check_page(customer, "usage")

    dialog.get_by_role("link").click()
    expect(
        submit_dialog(page, "Refund charges", {"Amount": "1", "Reference": "early"}).get_by_role("alert")
    ).to_be_visible()
    check_page(page, "refund")
    button(dialog, "Cancel").click()
    for name, amount, left in [
        ("Add charge", "200000", 416_449.41),
        ("Refund charges", "100000", 522_449.41),
        ("Record payment", "0.59", 522_450),
        ("Record payout", "22450", 500_000),
    ]:
        button(submit_dialog(page, name, {"Amount": amount, "Reference": name}), "Close").click()
        assert balance(cluster, "xinghe") == left
    check_page(page, "tenant")
    expect(submit_dialog(page, "Close tenant", {"Type": "xing"})).to_contain_text("Nothing was changed")
    fill(dialog, {"Type": "xinghe"})
    button(dialog, "Close tenant").click()
    expect(page.get_by_text("This account is closed")).to_be_visible()

    page.goto("/#/audit")
    expect(page.get_by_role("main")).to_contain_text("Refund · CN¥100,000.00")
    expect(page.get_by_role("main")).not_to_contain_text(re.compile("tok-|fields-set|ledger-posted"))
    check_page(page, "audit")


def test_a_commitment_costs_its_quote_unless_the_operator_waives_the_fee(visit, cluster):
    page = visit("/commitments", new_tenant(cluster, tenant := "northernresearchinstitute", "900000"))
    operator = visit("/commitments")
    for waived in (True, False):
        dialog = open_dialog(page, "Buy commitment", {"Number": "9"})
        expect(dialog.get_by_role("alert")).to_be_visible()
        fill(dialog, {"Number": "2", "Name": "训练"})
        dialog.get_by_label("Commitment term").select_option("36")
        # 2 GPUs at half of 18.80 for 36 months of 730 hours, and 6 % tax.
        dialog.get_by_label("I agree to pay CN¥523,707.84").check()
        if waived:
            check_page(page, "commitment-quote")
        button(dialog, "Buy commitment").click()
        expect(page.get_by_role("heading", name="训练")).to_be_visible()
        if waived:
            check_page(page, "commitments")
        before = balance(cluster, tenant)
        dialog = open_dialog(operator if waived else page, "End early")
        expect(dialog).to_contain_text("Cancellation feeCN¥494,06")
        expect(dialog.get_by_label("Waive")).to_have_count(int(waived))
        if waived:
            check_page(operator, "commitment-fee")
            dialog.get_by_label("Waive").check()
        button(dialog, "End early").click()
        expect(page.get_by_text("No current commitments")).to_be_visible()
        assert before - balance(cluster, tenant) == pytest.approx(0 if waived else 523_707.84, abs=1)
    page.get_by_role("link", name="SLA report").click()
    expect(page.get_by_role("region", name="Availability of commitments")).to_contain_text("训练")
    check_page(page, "sla")
    for path in ("revenue", "tenants", "invoices", f"invoices/current?tenant={tenant}"):
        operator.goto(f"/#/{path}")
        check_page(operator, path.split("?")[0].replace("/", "-"))


def test_the_tariff_is_reviewed_and_keeps_what_was_not_edited(visit):
    def from_a_newer_node(route):
        if route.request.method != "GET":
            body = route.request.post_data_json
            assert body["policy"].pop("later") == {"fee": 1}
            return route.continue_(post_data=body)
        pricing = route.fetch().json()
        pricing["policy"]["later"] = {"fee": 1}
        return route.fulfill(json=pricing)

    with open_shop() as shop:
        cluster = shop.cluster
        before = call(cluster, "GET", "/pricing")["policy"]
        page = visit("/prices", cluster=cluster)
        page.route("**/v1/pricing", from_a_newer_node)
        page.get_by_role("link", name="Edit tariff").click()
        button(page, "Review changes").click()
        expect(page.get_by_role("alert")).to_contain_text("Nothing has changed")
        fill(page, {"Currency": "cny", "h100 · On demand": "18.80元", "Tax rate": "6,5", "Seller": f"星河\n{MARKUP}"})
        fill(page, {"Commitment": "12: 25\n\n3 = 15%", "Tenants. discounts": "default 8.875%", "Trial": "50"})
        fill(page, {"Core per": "0.3", "Unpaid": "730 days", "Billing time": "Asia/Shanghai"})
        button(page, "Review changes").click()
        expect(page.get_by_role("alert")).to_contain_text("Tax rate: Enter a percentage")
        check_page(page, "tariff")
        fill(page, {"Tax rate": "6"})
        button(page, "Review changes").click()
        expect(page.get_by_role("row", name="h100 · On demand $2.90 CN¥18.80")).to_be_visible()
        check_page(page, "tariff-diff")

        cluster.ok("price", "set", "h100", "1.99", "--plan", "spot")
        button(page, "Save tariff").click()
        expect(page.get_by_role("alert")).to_be_visible()
        assert call(cluster, "GET", "/pricing")["policy"] == before
        for name in ("Keep editing", "Review changes", "Save tariff"):
            button(page, name).click()
        expect(page.get_by_text(re.compile("Tariff version .* CNY"))).to_be_visible()
        check_page(page, "prices")
        after = call(cluster, "GET", "/pricing")
        assert [price["micros_per_device_hour"] for price in after["tariff"]["prices"]] == [18_800_000, 1_990_000]
        assert after["policy"].pop("cpu")["core_micros_per_hour"] == 300_000
        assert after["policy"] == before | {
            "tax_ppm": 60_000,
            "seller": f"星河\n{MARKUP}",
            "commitments": [{"months": 3, "discount_ppm": 150_000}, {"months": 12, "discount_ppm": 250_000}],
            "discounts": {"default": 88_750},
            "trial_credit_micros": 50_000_000,
            "keep_unpaid": 730 * 86_400_000,
            "time_zone": "Asia/Shanghai",
        }

        page.get_by_role("link", name="Edit tariff").click()
        later = page.evaluate("new Date(Date.now() + 2 * 864e5).toISOString().slice(0, 16)")
        fill(page, {"Unpaid": "", "Takes effect": later})
        button(page, "Review changes").click()
        expect(page.get_by_role("heading", name="Scheduled for")).to_be_visible()
        button(page, "Save tariff").click()
        expect(page.get_by_role("region", name="Scheduled change").locator("tbody")).to_have_text(
            "Unpaid volumes kept for730dNo limit"
        )
        page.unroute_all(behavior="wait")
        page.goto(f"/#/invoices/current?tenant={shop.sign_up('founder@example.com').tenant}")
        expect(page.get_by_role("region", name="Payments")).to_contain_text("Trial creditCN¥50.00")


def test_the_trial_credit_can_be_withdrawn(visit, cluster):
    page = visit("/prices")
    for text, micros in [("50", 50_000_000), ("", None)]:
        page.get_by_role("link", name="Edit tariff").click()
        fill(page, {"Trial": text})
        button(page, "Review changes").click()
        expect(page.get_by_role("heading", name="Changes")).to_be_visible()
        button(page, "Save tariff").click()
        expect(page.get_by_text("Tariff version")).to_be_visible()
        assert call(cluster, "GET", "/pricing")["policy"].get("trial_credit_micros") == micros


def choose(page, name, files):
    with page.expect_file_chooser() as chooser:
        button(page, name).click()
    chooser.value.set_files(files)


def test_uploaded_files_arrive_unchanged(visit, cluster, tmp_path):
    # The sizes lie around BLAKE3's blocks and leaves, a chunk and a request.
    sizes = (0, 1, 63, 64, 65, 1023, 1024, 1025, 2048, 3073, 2**20, 9 * 2**20 + 1)
    files = {f"数据/a b/{size}": random.Random(size).randbytes(size) for size in sizes}
    for path, content in {**files, ".git/config": b"private"}.items():
        (file := tmp_path / "project" / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    (script := tmp_path / "run").write_text("#!/bin/sh\nfind . -type f -exec sha256sum {} +; echo done; exec sleep 600")
    page = visit("/launch", new_tenant(cluster, "uploads"))
    inflate_costs(page, r"/v1/leases/[^/]+(/bill.*)?$")
    choose(page, "Add a directory", tmp_path / "project")
    choose(page, "Add files", script)
    fill(page, {"Command": "./run"})
    expect(page.get_by_text("Files: 13")).to_be_visible()
    check_page(page, "upload")
    button(page, "Launch").click()
    expect(log := page.get_by_role("log")).to_contain_text("done")
    for path, content in files.items():
        assert f"{hashlib.sha256(content).hexdigest()}  ./{path}" in log.inner_text()
    assert ".git" not in log.inner_text()

    tab(page, "Logs")
    for name in ("Terminal", "Timeline", "GPUs", "Files", "Cost", "Details", "Logs"):
        page.keyboard.press("ArrowRight")
        expect(page.get_by_role("tabpanel", name=name)).to_be_visible()
        check_page(page, f"lease-{name.lower()}")
    tab(page, "GPUs")
    page.reload()
    expect(page.get_by_role("tabpanel", name="GPUs")).to_be_visible()
    recent = page.evaluate("Date.now()") - 20 * 60_000
    with page.expect_request(lambda sent: int(sent.url.partition("series?since_ms=")[2] or 0) > recent):
        button(page, "15m").click()
    expect(submit_dialog(page, "Release")).to_have_count(0)


def test_a_service_is_created_called_rolled_back_and_deleted(visit, cluster, tmp_path):
    page = visit("/new-service", new_tenant(cluster, "serving"))
    inflate_costs(page, "/v1/services")
    (file := tmp_path / "index.html").write_text("first")
    fill(page, {"Name": "web", "Health": "index.html"})
    button(page, "Create service").click()
    expect(page.get_by_role("alert")).to_contain_text("Give a command")
    fill(page, {"Command": "echo ${WORD:-} >>index.html; exec python3 -m http.server --bind 127.0.0.1 $PORT"})
    choose(page, "Add files", file)
    check_page(page, "new-service")
    button(page, "Create service").click()
    limits = {"Lifetime": "30d", "Requests per minute": "6000", "Token budget": "5M"}
    key = submit_dialog(page, "Create key", {"Purpose": MARKUP, **limits}).locator("code").inner_text()
    button(page, "Close").click()
    expect(page.get_by_role("main")).to_contain_text(re.compile("Until .*6,000 requests a minute.*of 5,000,000 tokens"))
    url = call(cluster, "GET", "/services/web?tenant=serving")["url"]

    def get():
        return page.request.get(url, headers={"authorization": f"Bearer {key}"})

    assert get().text() == "first\n"
    wait(lambda: call(cluster, "GET", "/services/web?tenant=serving")["stable_revision"], "the rollout")
    check_page(page, "service")
    page.goto("/#/services")
    check_page(page, "services")
    page.go_back()
    cluster.ok("service", "update", "web", "--tenant", "serving", "--env", "WORD=2", "--wait", "-y")
    wait(lambda: get().text() == "first2\n", "the update")
    expect(submit_dialog(page, "Roll back")).to_have_count(0)
    wait(lambda: get().text() == "first\n", "the rollback")
    expect(submit_dialog(page, "Revoke")).to_have_count(0)
    wait(lambda: get().status == 401, "the key to stop working")
    submit_dialog(page, "Delete", {"Type": "web"})
    expect(page.get_by_text("No services yet")).to_be_visible()


def test_a_lease_that_ran_out_of_funds_leads_to_top_up(visit, cluster):
    page = visit("/leases", new_tenant(cluster, "short", "0.04"))
    inflate_costs(page, r"/v1/leases\?")
    lease = cluster.lease(["sleep", "600"], "--tenant", "short", "--cap", "100")
    expect(page.get_by_role("row", name=lease)).to_contain_text("out of funds")
    check_page(page, "leases")
    page.get_by_role("link", name=lease).click()
    expect(tab(page, "Timeline")).to_contain_text("Ended: out of funds")
    check_page(page, "lease-funds")
    page.get_by_role("alert").filter(has_text="was stopped").get_by_role("link", name="Top up").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Top up")


def test_a_member_shares_a_lease_and_an_administrator_asks_for_email(visit, cluster, smtp):
    admin, tokens = new_tenant(cluster, "team"), []
    storefront = {"url": f"https://{cluster.nodes[0].address}", "name": "Example GPU", "email": True}
    call(cluster, "PUT", "/storefront", call(cluster, "GET", "/storefront") | storefront)
    call(cluster, "PUT", "/tenants/team/contact", {"email": "team@example.com"})
    for user in ("owner", "colleague"):
        call(cluster, "PUT", f"/members/{user}?tenant=team", {})
        tokens.append(call(cluster, "POST", f"/members/{user}/tokens?tenant=team", {})["token"])
    page = visit("/gpus", tokens[0])
    expect(page.get_by_role("main")).to_contain_text(re.compile("CPU cores.*memory.*36-month commitmentCN¥9.40/h"))
    check_page(page, "gpus")
    page.get_by_role("link", name="Run a job on H100").click()
    fill(page, {"Name": "tune", "Command": "echo ours; exec sleep 600"})
    button(page, "Launch").click()
    expect(page.get_by_role("log")).to_contain_text("ours")
    colleague = visit("/leases", tokens[1])
    expect(colleague.get_by_text("No jobs yet")).to_be_visible()
    expect(submit_dialog(page, "Share with team")).to_have_count(0)
    colleague.reload()
    expect(colleague.get_by_role("row", name="tune")).to_contain_text("owner shared")
    check_page(colleague, "leases-shared")
    colleague.get_by_role("link", name="tune").click()
    expect(colleague.get_by_role("log")).to_contain_text("ours")
    expect(button(colleague, "Make private")).to_have_count(0)
    expect(submit_dialog(page, "Release")).to_have_count(0)
    page = visit("/usage?by=user", admin)
    expect(page.get_by_role("region", name="User (CNY)")).to_contain_text("owner")
    page.goto("/#/launch")
    fill(page, {"Name": "nightly", "Command": "true"})
    page.get_by_label("Send an email").check()
    button(page, "Launch").click()
    expect(page.get_by_label("Job status")).to_have_text("completed")
    smtp.wait(to="team@example.com", containing="nightly")


def test_an_administrator_transfers_what_a_removed_member_owns(visit, cluster):
    admin = new_tenant(cluster, "heirs")
    for user in ("leaver", "heir"):
        call(cluster, "PUT", f"/members/{user}?tenant=heirs", {})
    token = call(cluster, "POST", "/members/leaver/tokens?tenant=heirs", {})["token"]
    cluster.ok("volume", "create", "results", env={"HOLDFAST_TOKEN": token})
    call(cluster, "DELETE", "/members/leaver?tenant=heirs")
    page = visit("/members", admin)
    (opener := button(page.get_by_role("row", name="leaver"), "Resources")).click()
    expect(dialog := page.get_by_role("dialog")).to_contain_text("results")
    check_page(page, "member-resources")
    page.reload()
    opener.click()
    dialog.get_by_label("New owner").select_option("heir")
    button(dialog, "Transfer all").click()
    expect(dialog).to_have_count(0)
    assert call(cluster, "GET", "/volumes/results?tenant=heirs")["owner"] == "heir"


def test_an_operator_starts_maintenance_and_charts_utilization(visit, cluster):
    (config := cluster.root / "worker.toml").write_text(f'[maintenance]\ncommand = "touch {cluster.root}/maintained"')
    cluster.add("--simulate", "8xh100", "--config", config, role="worker")
    page = visit("/health")
    dialog = open_dialog(page, "Start maintenance")
    for node in ("n0", "n1"):
        dialog.get_by_label(node).uncheck()
    button(dialog, "Start maintenance").click()
    expect(dialog).to_contain_text("at least one node")
    dialog.get_by_label("n1").check()
    check_page(page, "maintenance")
    button(dialog, "Start maintenance").click()
    wait((cluster.root / "maintained").exists, "the maintenance command")
    page.goto("/#/utilization")
    button(page, "7d").click()
    expect(page.locator(".chart canvas")).to_be_visible()
    for path in ("utilization", "fleet", "health", "events", "queue", "raft", "nodes/n0"):
        page.goto(f"/#/{path}")
        check_page(page, path.split("/")[0])
