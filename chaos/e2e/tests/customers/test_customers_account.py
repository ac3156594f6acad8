"""A customer's account through the CLI and in Chromium: branding, spending, budgets, PDF invoices and public names."""

import json
import re
import subprocess

import pytest
from playwright.sync_api import expect

from cluster import Cluster, wait
from customers import open_shop
from tenancy import Tenant, await_sandboxes, configure
from test_console import MARKUP, button
from test_customers_business import browser, call, check_page, fill, open_dialog, submit_dialog, visit  # noqa: F401

LOGO = """<svg xmlns="http://www.w3.org/2000/svg" width="96" height="32">
<script>alert(1)</script><rect width="96" height="32" rx="8" style="fill: teal"/></svg>"""
SERVER = ["sh", "-c", "exec /usr/bin/python3 -m http.server $PORT"]
TARIFF = """[gpus]
rtx4090 = { on_demand = 360 }
[fees]
storage_per_gb_month = 1000000
[tax]
rate = "6%"
[commitments]
1 = "30%"
[billing]
seller = "Żółć & Søn (GPU) \\\\ Ltd\\n星河云计算有限公司"
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add(*(str(flag).replace("xh100", "xrtx4090") for flag in configure(cluster, egress=False)))
        await_sandboxes(cluster)
        set_tariff(cluster)
        yield cluster


def set_tariff(cluster, more=""):
    (tariff := cluster.root / "tariff.toml").write_text(TARIFF + more)
    cluster.ok("tariff", "apply", tariff, "--replace")


def read(tenant, *args):
    return json.loads(tenant.ok("--json", *args))


def pdf_text(data, *flags):
    done = subprocess.run(["pdftotext", *flags, "-", "-"], input=data, capture_output=True, check=True)
    assert not done.stderr
    return done.stdout.decode()


@pytest.fixture(scope="module")
def customer(cluster):
    """Has run a job, an array, a workspace twice, and a service that is deleted."""
    customer = Tenant(cluster, "acme")
    cluster.ok("credit", "add", "acme", "500000", "--reference", "wire-1")
    cluster.ok("credit", "limit", "acme", "prepaid")
    customer.run("sleep 1", "--name", "dev", gpus="1xrtx4090")
    array = cluster.lease("sleep 1", "--tenant", "acme", "--name", "sweep", "--array", "0-1", gpus="1xrtx4090")
    customer.ok("workspace", "create", "dev", "1xrtx4090", "--yes")
    customer.ok("exec", "dev", "--", "sh", "-c", "head -c 2000000 /dev/urandom >data")
    for verb in (["stop"], ["start", "--yes"], ["stop"]):
        customer.ok("workspace", *verb, "dev")
    customer.ok("service", "create", "chat", "1xrtx4090", "--no-upload", "--health", "/", "-y", "--wait", "--", *SERVER)
    customer.ok("service", "delete", "chat", "--yes")
    customer.ok("wait", array)
    wait(lambda: not read(customer, "leases")["leases"], "every lease to end")
    return customer


def test_the_operator_brands_the_storefront(visit, cluster, tmp_path):  # noqa: F811
    def public():
        return json.loads(cluster.http("GET", "/v1/public", token="")[1])

    assert not {"logo_url", "headline", "help_url"} & public().keys()
    (logo := tmp_path / "logo.svg").write_text(LOGO)
    cluster.ok("storefront", "set", "--logo", logo, "--headline", MARKUP, "--help-url", "example.com/help")
    # As a client does that knows nothing of the branding.
    call(cluster, "PUT", "/storefront", {"name": "Example GPU"})
    branded = public()
    assert (branded["headline"], branded["help_url"]) == (MARKUP, "https://example.com/help")
    for content, why in [("<html></html>", "another format"), (LOGO + " " * 65_536, "64 KiB"), ("", "empty")]:
        (wrong := tmp_path / "wrong.svg").write_text(content)
        assert why in cluster.cli("storefront", "set", "--logo", wrong).stderr
    assert "https://" in cluster.cli("storefront", "set", "--help-url", "javascript:alert(1)").stderr
    assert public() == branded

    page = visit("/storefront")
    expect(page.get_by_role("main").get_by_role("img", name="Logo")).to_have_js_property("naturalWidth", 96)
    dialog = open_dialog(page, "Change branding", {"Headline": "GPUs by the second"})
    logo.write_text(LOGO.replace("96", "64"))
    dialog.get_by_label(re.compile("^Logo")).set_input_files(logo)
    check_page(page, "branding")
    button(dialog, "Save").click()
    expect(page.get_by_role("main").get_by_role("img", name="Logo")).to_have_js_property("naturalWidth", 64)
    check_page(page, "storefront")
    # `visit` fails the test if the file's script opens its dialog.
    response = page.goto(public()["logo_url"])
    assert response.headers["content-type"] == "image/svg+xml" and "immutable" in response.headers["cache-control"]
    cluster.ok("storefront", "set", "--logo", "none", "--help-url", "none")
    assert {"logo_url", "headline", "help_url"} & public().keys() == {"headline"}


def test_spending_is_shown_by_day_and_by_resource(visit, cluster, customer):  # noqa: F811
    rows = read(customer, "usage", "--by", "resource,name,day")["rows"]
    found = {(re.sub(r"-\d+$", "", row["group"]["resource"]), row["group"]["name"]) for row in rows}
    assert found - {("", "")} == {
        ("lease", "dev"),
        ("lease", "sweep"),
        ("workspace dev", "dev"),
        ("service chat", "chat"),
    }
    assert len({row["group"]["resource"] for row in rows} - {""}) == 4
    models = read(customer, "usage", "--by", "model")["rows"]
    assert [row["group"]["model"] for row in models] == ["", "rtx4090"]
    assert sum(row["gpu_ms"] for row in rows) == sum(row["gpu_ms"] for row in models) > 0

    page = visit("/usage", customer.token)
    expect(page.get_by_role("row", name="chat Service")).to_be_visible()
    expect(page.get_by_role("list", name="Cost by day").get_by_role("listitem").nth(27)).to_be_attached()
    check_page(page, "usage-resources")
    page.get_by_label("Group by").select_option("model")
    expect(page.get_by_role("row", name="RTX 4090")).to_be_visible()
    for path in ("usage?by=day", "invoices", "invoices/current", "availability", "commitments"):
        page.goto(f"/#/{path}")
        check_page(page, f"customer-{re.sub('[/?=]', '-', path)}")
        expect(page.get_by_role("main")).not_to_contain_text(re.compile(r"[Tt]enant|[Ll]ease(?!-\d)|rtx4090"))


def test_an_administrator_sets_a_budget_that_cannot_loosen_the_operators(visit, cluster):  # noqa: F811
    tenant = Tenant(cluster, "thrifty")

    def budgets():
        limits = read(tenant, "balance")["accounts"][0]["limits"]
        return {limit.get("own", False): limit["limit_micros"] / 1e6 for limit in limits}

    def is_blocked():
        code = tenant.cli("run", "1xrtx4090", "--for", "1m", "--yes", "--no-upload", "--", "true").returncode
        return {0: False, 73: True}[code]

    cluster.ok("budget", "set", tenant.name, "0", "--stop")
    assert "of its own" in tenant.ok("budget", "create", "1000")
    assert budgets() == {False: 0, True: 1000} and is_blocked()
    tenant.ok("budget", "delete")
    assert budgets() == {False: 0} and is_blocked()
    assert tenant.fails("budget", "set", "5", "--project", "vision")[0] == 77
    assert tenant.fails("budget", "set", "default", "5")[0] == 77
    project = {"HOLDFAST_TOKEN": cluster.token("tenant", "--tenant", tenant.name, "--project", "vision")}
    assert cluster.cli("budget", "set", "5", env=project).returncode == 77

    cluster.ok("budget", "set", tenant.name, "900", "--stop")
    page = visit("/usage", tenant.token)
    dialog = open_dialog(page, "Set budget", {"Monthly budget": "0"})
    dialog.get_by_label("Stop workloads").check()
    check_page(page, "own-budget-dialog")
    button(dialog, "Set budget").click()
    expect(page.get_by_role("row", name="Your monthly budget")).to_be_visible()
    expect(page.get_by_role("row", name="from the operator").get_by_role("button")).to_have_count(0)
    check_page(page, "own-budget")
    assert budgets() == {False: 900, True: 0} and is_blocked()
    expect(submit_dialog(page, "Remove")).to_have_count(0)
    assert budgets() == {False: 900} and not is_blocked()


@pytest.mark.parametrize(("language", "total", "footer"), [("en", "Total", "Page 2 of"), ("zh", "合计", "第2页")])
def test_a_long_invoice_downloads_as_pdf(visit, cluster, language, total, footer):  # noqa: F811
    set_tariff(cluster, f'[invoice]\nlanguage = "{language}"')
    tenant = Tenant(cluster, f"{language}{'w' * 60}")
    address = "Müller (研发部) \\\n서울 Москва 😀"
    call(cluster, "PUT", f"/tenants/{tenant.name}/address", {"address": f"{address}\n{'W' * 200}"})
    notes = [f"note{number}) Tj" for number in range(60)] + [MARKUP, "很长的备注" * 250 + "END"]
    for number, note in enumerate(notes):
        charge = {"kind": "adjustment", "amount_micros": 10**6, "reference": f"{language}{number}", "note": note}
        call(cluster, "POST", f"/tenants/{tenant.name}/transactions", charge)
    printed = tenant.cli("invoice", "show", "--format", "pdf").stdout
    text = "".join(pdf_text(printed, "-raw").split())
    for part in [*address.splitlines(), "Żółć & Søn (GPU) \\ Ltd", *notes[:-1], "END", f"{total} 65.72 USD", footer]:
        assert "".join(part.split()) in text
    # Nothing is drawn outside the margins of 48 points.
    boxes = re.findall(r'xMin="([\d.]+)" yMin="[\d.]+" xMax="([\d.]+)" yMax="([\d.]+)"', pdf_text(printed, "-bbox"))
    assert boxes and all(float(left) > 47 and float(right) < 548 and float(low) < 820 for left, right, low in boxes)

    page = visit("/invoices/current", tenant.token)
    expect(page.get_by_role("columnheader", name="Project")).to_have_count(0)
    with page.expect_download() as download:
        page.get_by_role("link", name="Download PDF").click()
    assert download.value.suggested_filename.endswith(".pdf")
    assert "65.72 USD" in pdf_text(download.value.path().read_bytes())


def test_the_operator_finds_a_customer_by_email(visit):  # noqa: F811
    with open_shop() as shop:
        cluster, founder = shop.cluster, shop.sign_up("founder@example.com")
        other = shop.sign_up("other@example.org").tenant
        founder.ok("PUT", "/v1/members/colleague@example.net", {})
        call(cluster, "PUT", f"/tenants/{founder.tenant}/contact", {"email": "billing+gpu@example.com"})
        for search, role in [("FOUNDER@example.com", "admin"), ("colleague", "invited"), ("billing+gpu@", "contact")]:
            [found] = cluster.json("tenant", "find", search)["contacts"]
            assert (found["tenant"], found["role"]) == (founder.tenant, role)
        assert "no tenant" in cluster.cli("tenant", "find", "nobody@").stderr
        assert founder.http("GET", "/v1/contacts")[0] == 403

        page = visit("/tenants", cluster=cluster)
        page.get_by_label("Find a tenant").fill("Colleague@")
        expect(page.get_by_role("row", name=founder.tenant)).to_contain_text("colleague@example.net")
        expect(page.get_by_role("row", name=other)).to_have_count(0)
        check_page(page, "tenant-search")
        page.get_by_role("link", name=founder.tenant).click()
        expect(page.get_by_role("row", name="founder@example.com")).to_contain_text("Administrator")
        expect(page.get_by_role("main")).to_contain_text(re.compile("billing.gpu.*Storage.*4 TiB.*Online payments"))
        check_page(page, "customer")


def test_customers_get_the_storefronts_host_name(cluster):
    tenant, node = Tenant(cluster, "remote"), cluster.nodes[0].address
    host, port = node.rsplit(":", 1)
    tenant.ok("workspace", "create", "dev", "1xrtx4090", "--yes")
    tenant.ok("service", "create", "web", "1xrtx4090", "--no-upload", "--instances", "0-1", "-y", "--", *SERVER)

    def names():
        ssh = read(tenant, "workspace", "show", "dev")["ssh"].split("@")[1]
        url = read(tenant, "service", "show", "web")["url"].split("/")[2].rsplit(":", 1)[0]
        return ssh, url, read(tenant, "token", "create", "--role", "tenant")["invitation"].split("@")[1]

    assert names() == (host, host, node)
    cluster.ok("storefront", "set", "--url", f"https://localhost:{port}")
    assert names() == ("localhost", "localhost", f"localhost:{port},{node}")
    # Another port is a load balancer's, which may forward nothing else.
    cluster.ok("storefront", "set", "--url", "https://localhost")
    assert names() == (host, host, f"localhost:443,{node}")
    cluster.ok("storefront", "set", "--url", "none")


def test_held_funds_and_a_suspended_commitment_are_shown(visit, cluster):  # noqa: F811
    tenant = Tenant(cluster, "committed")
    cluster.ok("credit", "add", tenant.name, "200000", "--reference", "wire-2")
    cluster.ok("credit", "limit", tenant.name, "prepaid")
    page = visit("/commitments", tenant.token)
    dialog = open_dialog(page, "Buy commitment")
    expect(dialog).to_contain_text(re.compile("use the commitment automatically.*RTX 4090"))
    dialog.get_by_label("I agree").check()
    check_page(page, "buy")
    button(dialog, "Buy commitment").click()
    expect(page.get_by_text("in force")).to_be_visible()
    page.goto("/#/usage")
    # 730 hours at 70 % of 360, and 6 % tax.
    expect(page.get_by_role("main")).to_contain_text(re.compile(r"Held for commitments and running work\$194,99"))
    check_page(page, "held")
    charge = {"kind": "adjustment", "amount_micros": 300_000 * 10**6, "reference": "debt"}
    call(cluster, "POST", f"/tenants/{tenant.name}/transactions", charge)
    page.goto("/#/commitments")
    expect(page.get_by_role("main")).to_contain_text("suspendedIt holds no GPUs")
    check_page(page, "suspended")


def test_the_tariff_editor_sets_the_terms_of_reservations(visit, cluster):  # noqa: F811
    page = visit("/prices/edit")
    fill(page, {"Shortest reservation": "2h", "Reservations per": "3", "Notice of new": "14d"})
    page.get_by_label("Payable with trial").select_option("on")
    check_page(page, "terms")
    for name in ("Review changes", "Save tariff"):
        button(page, name).click()
    expect(page.get_by_text("Tariff version")).to_be_visible()
    policy = call(cluster, "GET", "/pricing")["policy"]
    assert policy["reservations"] == {"shortest": 7_200_000, "per_tenant": 3, "trial_credit": True}
    assert policy["service_notice"] == 14 * 86_400_000
