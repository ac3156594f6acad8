"""From stranger to paying customer in Chromium, in both languages. Set SCREENSHOTS to a directory to keep pictures.

With HOLDFAST_QUICK, console.sh runs only the journey, in Chinese, and opens Jupyter once.
"""

import os
import random
import re
import shlex
import shutil
import tarfile
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

import links
from browser import audit_page, new_page
from cluster import wait
from customers import device_login, open_shop
from smtp import SmtpServer
from stripe_mock import StripeMock
from tenancy import await_sandboxes
from test_console import CONSOLE, MARKUP

QUICK = bool(os.environ.get("HOLDFAST_QUICK"))
# A B200 uses up a small balance in seconds.
TARIFF = """
currency = "CNY"
gpus = { h100 = { on_demand = 18.80, spot = 7.50 }, a100 = 9.60, b200 = 123456, rtx4090 = 2.905 }
commitments = { 1 = "30%", 12 = "40%" }
tax = { name = "VAT", rate = "6%", included = true }
fees = { storage_per_gb_month = 0.7 }
new_tenants = { devices = 4, trial_credit = 5 }
"""
CHINESE = {
    quoted or bare: text
    for file in sorted((CONSOLE / "web/zh").iterdir())
    for quoted, bare, text in re.findall(r'^  (?:"(.+?)"|(\w+)):\s+"(.*)",$', file.read_text(), re.MULTILINE)
}
# IDs such as lease-7 and commands keep their spelling.
INTERNAL = re.compile(r"\b(?:lease[sd]?|tenants?|placed|placements?|goodput|tariff)\b(?!-\d)|租约|租户", re.IGNORECASE)
READABLE_TEXT = """() => {
    const copy = document.body.cloneNode(true);
    for (const code of copy.querySelectorAll("code, pre")) code.remove();
    const walker = document.createTreeWalker(copy, NodeFilter.SHOW_TEXT), texts = [document.title];
    while (walker.nextNode()) texts.push(walker.currentNode.data);
    for (const name of ["aria-label", "placeholder", "title"])
        for (const one of copy.querySelectorAll(`[${name}]`)) texts.push(one.getAttribute(name));
    return texts;
}"""
RECORD_INPUT = """() => {
    window.inputs = [];
    for (const type of ["click", "keydown", "beforeinput"]) addEventListener(type, () => inputs.push(type), true);
}"""


def offer_jupyter(cluster, directory):
    """Makes the built-in template run $JUPYTER without an image, so that nothing is downloaded."""
    directory.chmod(0o755)
    copy = os.link if directory.stat().st_dev == Path(os.environ["JUPYTER"]).stat().st_dev else shutil.copy2
    shutil.copytree(os.environ["JUPYTER"], directory / "venv", symlinks=True, copy_function=copy)
    offline = "--LabApp.news_url=None --LabApp.extension_manager=readonly"
    template = (CONSOLE.parents[1] / "deploy/templates/jupyter.toml").read_text()
    template = template.replace("exec jupyter-lab", f"exec {directory}/venv/bin/python -m jupyterlab {offline}")
    (directory / "jupyter.toml").write_text(re.sub(r"(?m)^(setup|default_for) = .*", "", template))
    cluster.ok("template", "create", "jupyter", "--file", directory / "jupyter.toml")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The operator's whole set-up."""
    with ExitStack() as stack:
        enter, site = stack.enter_context, SimpleNamespace(root=tmp_path_factory.mktemp("site"))
        # A sandbox has its own /tmp.
        programs = Path(enter(tempfile.TemporaryDirectory(prefix="hf-jupyter-", dir="/opt")))
        site.smtp, site.stripe = enter(SmtpServer()), enter(StripeMock())
        toml = f"""
            devices = {{ cpu_milli = 190000, memory_mib = 1572864 }}
            workloads.scratch_mib = 500
            {links.settings(site)}
            [payments]
            max = 500000
        """
        site.shop = enter(
            open_shop(toml + site.stripe.config(site.root) + site.smtp.section(), gpus="8xh100,2xa100,2xb200,2xrtx4090")
        )
        cluster = site.shop.cluster
        site.node = site.stripe.endpoint = cluster.nodes[0]
        (site.root / "tariff.toml").write_text(TARIFF)
        cluster.ok("tariff", "apply", site.root / "tariff.toml", "--replace")
        site.shop.storefront(email=True, terms_url="https://gpu.example.test/terms", support="help@example.test")
        offer_jupyter(cluster, programs)
        await_sandboxes(cluster)
        site.browser = enter(links.browser(site.node)).browser
        yield site


class Visitor:
    """One user's browser session. Methods take English texts, and look for them in the visitor's language."""

    def __init__(self, site, language, errors):
        self.shop, self.language, self.errors = site.shop, language, errors
        self.page = page = new_page(site.browser, site.node, language)
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("dialog", lambda dialog: errors.append(dialog.message))
        page.on("console", lambda message: "Content Security Policy" in message.text and errors.append(message.text))
        self.dialog, self.main = page.get_by_role("dialog"), page.get_by_role("main")
        self.bar = page.get_by_role("region", name=self.t("Your account"))

    def t(self, text, **values):
        return (CHINESE[text] if self.language == "zh" else text).format(**values)

    def click(self, text, within=None, **values):
        button, link = (
            (within or self.page).get_by_role(role, name=self.t(text, **values), exact=True)
            for role in ("button", "link")
        )
        button.or_(link).click()

    def go(self, title):
        self.click(title, self.page.get_by_role("navigation"))
        expect(self.page.get_by_role("heading", level=1)).to_have_text(self.t(title))

    def field(self, label, **values):
        return self.page.locator("form").get_by_label(re.compile(f"^{self.t(label, **values)}"))

    def confirm(self, text):
        self.click(text, self.dialog)
        expect(self.dialog).to_have_count(0)

    def act(self, text, within=None):
        self.click(text, within)
        self.confirm(text)

    def sees(self, text, **values):
        expect(self.main).to_contain_text(self.t(text, **values))

    def audit(self, name):
        self.errors += audit_page(self.page, f"{name}-{self.language}")
        expect(self.page.locator("img, b")).to_have_count(0)

    def reads_plain_words(self):
        expect(self.page.locator(".loading")).to_have_count(0)
        self.errors += [(self.page.url, text) for text in self.page.evaluate(READABLE_TEXT) if INTERNAL.search(text)]

    def option(self, text):
        """A card of the gallery, or a plan."""
        return self.page.get_by_role("radio", name=re.compile(f"^{re.escape(text)}"))

    def buy_commitment(self, model, rate):
        self.go("Commitments")
        self.click("Buy commitment")
        self.field("GPU model").select_option(model)
        expect(self.dialog).to_contain_text(rate)
        self.dialog.get_by_role("checkbox").check()
        self.confirm("Buy commitment")

    def reaches(self, name, state):
        expect(self.page.get_by_label(self.t("State of {name}", name=name))).to_have_text(self.t(state))

    def check_out(self, amount):
        self.field("Amount in {currency}", currency="CNY").fill(amount)
        self.click("Continue to payment")

    def pay(self, amount):
        self.check_out(amount)
        self.page.get_by_role("button", name="Pay", exact=True).click()
        expect(self.page.get_by_role("region", name=self.t("Payment history"))).to_contain_text(f"¥{amount}")

    def upload(self, within, label, path, target=""):
        self.click("Upload", within)
        self.field(label).set_input_files(path)
        self.field("Target directory").fill(target)
        self.click("Upload", self.dialog)
        self.confirm("Close")

    def run_cell(self, code):
        with self.page.context.expect_page() as opened:
            self.click("Open {name}", name="Jupyter")
        with opened.value as jupyter:
            return links.run_cell(jupyter, code)


@pytest.fixture(params=["en", "zh"])
def visit(site, request):
    """Opens browsers, whose pages must throw nothing and pass every inspection."""
    errors = []
    with ExitStack() as stack:

        def visit():
            visitor = Visitor(site, request.param, errors)
            stack.enter_context(visitor.page.context)
            return visitor

        yield visit
    assert errors == []


def test_a_stranger_pays_works_runs_out_of_money_and_continues(site, visit, tmp_path):
    customer = visit()
    page, email = customer.page, f"stranger-{customer.language}@example.com"
    page.goto("/")
    expect(customer.main).to_contain_text(re.compile(r"H100.*¥18\.80.*80 GB.*¥7\.50.*¥13\.16.*¥11\.28"))
    expect(customer.main).to_contain_text(re.compile(r"RTX 4090.*¥2\.91/.*24 GB\D+4\D"))
    assert {model["disk_bytes"] for model in page.request.get("/v1/public").json()["models"]} == {500 << 20}
    customer.audit("public")
    began = time.monotonic()
    customer.click("Rent {model}", model="H100")
    site.shop.authenticate(page, email)
    expect(customer.bar).to_contain_text(re.compile(rf"{email}.*¥5\.00"))
    page.evaluate(RECORD_INPUT)
    expect(customer.option("H100")).to_be_checked()
    customer.click("Start workspace")
    assert customer.run_cell("import pathlib; pathlib.Path('result').write_text('forty-two')") == "9"
    print(f"from sign-up to a notebook's first result: {time.monotonic() - began:.0f} s")
    assert page.evaluate("inputs") == ["click", "click"]
    customer.click("Top up", customer.bar)
    customer.pay("50.00")
    customer.go("Home")

    tile, data = page.get_by_role("article", name="notebook"), random.randbytes(3_000_001)
    # Its name is longer than a tar header.
    (dataset := tmp_path / f"{'数据 ' * 20}.bin").write_bytes(data)
    customer.upload(tile, "Files", dataset)
    customer.click("New workspace")
    customer.option(customer.t("Linux shell")).check()
    customer.option("B200").check()
    customer.click("Start workspace")
    expect(page.get_by_role("heading", level=1)).to_have_text("workspace")
    customer.go("Home")
    customer.reaches("notebook", "stopped")
    customer.sees("Little or no balance is left.")
    expect(tile).to_contain_text({"en": "the account's funds ran out", "zh": "余额已用尽"}[customer.language])
    customer.audit("home-no-funds")
    customer.click("Start", page.get_by_role("article", name="workspace"))
    customer.click("Start", customer.dialog)
    expect(customer.dialog.get_by_role("alert")).to_contain_text(customer.t("The balance is too low for this."))
    customer.click("Top up", customer.dialog.get_by_role("alert"))
    customer.sees("Add funds")

    # The email's link leads to the same page, also through a sign-in.
    mail = site.smtp.wait(email, {"en": "stopped for lack of funds", "zh": "任务已停止"}[customer.language])
    customer.click("Sign out")
    customer.sees("Sign up")
    page.goto(re.search(r"https://\S+/top-up", mail.text)[0])
    page.context.clear_cookies()
    customer.click("Sign in with {provider}", provider="Test SSO")
    site.shop.authenticate(page, email)
    customer.pay("234,567.89")
    customer.click("Edit")
    customer.field("Name, address and tax ID").fill(MARKUP)
    customer.confirm("Save")
    customer.audit("top-up")

    customer.buy_commitment("h100", "¥13.16")
    customer.go("Home")
    (tmp_path / "notes/deep").mkdir(parents=True)
    (tmp_path / "notes/deep/more").write_text("+more")
    customer.upload(tile, "Or a whole directory", tmp_path / "notes")
    customer.click("Start", tile)
    expect(customer.option(customer.t("Your commitment"))).to_be_checked()
    customer.confirm("Start")
    customer.reaches("notebook", "running")
    lease = page.request.get("/v1/workspaces/notebook").json()["last_lease"]
    (commitment,) = page.request.get("/v1/reservations").json()["reservations"]
    assert commitment["leases"] == [lease]
    expect(tile).to_contain_text(customer.t("Your commitment"))
    for path, content in [("result", b"forty-two"), ("notes/deep/more", b"+more"), (dataset.name, data)]:
        assert content in page.request.get(f"/v1/leases/{lease}/files", params={"path": path}).body()
    if not QUICK:
        assert customer.run_cell("!echo $(cat result notes/deep/more) *.bin") == f"forty-two+more {dataset.name}"
        customer.audit("home")
    customer.act("Stop", tile)

    customer.go("Invoices")
    customer.main.get_by_role("link", name=re.compile(r"20\d\d")).first.click()
    for text in (MARKUP, "¥50.00", "¥234,567.89", customer.t("GPU time")):
        expect(customer.main).to_contain_text(text)


def test_a_commitment_that_takes_the_whole_balance_is_the_default_plan(site, visit):
    customer = visit()
    page = customer.page
    page.goto("/")
    customer.click("Sign up")
    site.shop.authenticate(page, f"committed-{customer.language}@example.com")
    expect(customer.option("RTX 4090")).to_be_checked()
    expect(customer.option(customer.t("On demand"))).to_be_checked()
    customer.audit("gallery")
    tenant = page.request.get("/v1/session").json()["tenant"]
    # Exactly 730 hours at 6.72.
    site.shop.cluster.ok("credit", "add", tenant, "4905.60", "--reference", tenant)
    customer.buy_commitment("a100", "¥6.72")
    expect(customer.bar).to_contain_text(re.compile(rf"¥4,9\d\d\.\d\d{customer.t('of it held')}"))

    customer.go("Rent a GPU")
    expect(customer.option("A100")).to_be_checked()
    expect(customer.option(customer.t("Your commitment"))).to_be_checked()
    customer.audit("gallery-committed")
    (commitment,) = page.request.get("/v1/reservations").json()["reservations"]
    idle = customer.t(
        "You would pay for this while GPUs of your commitment {reservation} are idle.",
        reservation=commitment["id"],
    )
    for path in ("new-service", "launch", "rent"):
        page.goto(f"/#/{path}")
        if path != "rent":
            customer.field("GPU model").select_option("a100")
        expect(customer.option(customer.t("Your commitment"))).to_be_checked()
        expect(customer.main).not_to_contain_text(idle)
        customer.option(customer.t("On demand")).check()
        expect(customer.main).to_contain_text(idle)
        customer.audit(f"{path}-beside-commitment")
    customer.click("Start workspace")
    customer.reaches("notebook", "running")
    assert page.request.get("/v1/reservations").json()["reservations"][0]["leases"] == []
    customer.sees(
        "You pay for GPUs while those of your commitment {reservation} are idle.", reservation=commitment["id"]
    )

    customer.act("Stop")
    customer.click("Start")
    expect(customer.dialog).to_contain_text(idle)
    customer.option(customer.t("Your commitment")).check()
    expect(customer.dialog).not_to_contain_text(idle)
    customer.audit("start")
    customer.confirm("Start")
    customer.reaches("notebook", "running")
    assert len(page.request.get("/v1/reservations").json()["reservations"][0]["leases"]) == 1
    # This takes most of the trial credit, which is all that is not held.
    site.shop.cluster.ok("credit", "charge", tenant, "4.5", "--reference", f"{tenant}-fee")
    customer.go("Home")
    held = {"en": "is held for your commitments", "zh": "已为您的包期"}[customer.language]
    expect(page.locator(".notices")).to_contain_text(held)
    expect(customer.main).not_to_contain_text(customer.t("Little or no balance is left."))
    customer.audit("home-committed")
    customer.act("Stop")
    customer.reaches("notebook", "stopped")
    site.shop.operator.ok("POST", f"/v1/reservations/{commitment['id']}/waive")


def test_a_workspace_is_extended_and_its_snapshots_are_downloaded_and_deleted(site, visit, tmp_path):
    customer = visit()
    page = customer.page
    site.shop.enter(page, f"keeper-{customer.language}@example.com", sign_up="true", language=customer.language)
    customer.main.get_by_role("link", name=customer.t("Linux shell")).click()
    customer.option("H100").check()
    customer.option(customer.t("Spot")).check()
    customer.click("Start workspace")
    customer.reaches("workspace", "running")

    def view():
        return page.request.get("/v1/workspaces/workspace").json()

    before = view()["lease"]
    assert before["plan"] == "spot"
    customer.click("Extend")
    customer.field("Additional time").fill("2h")
    expect(customer.dialog).to_contain_text("¥15.00")
    customer.audit("extend")
    customer.confirm("Extend")
    assert view()["lease"]["expires_ms"] == before["expires_ms"] + 7_200_000
    customer.act("Stop")
    customer.reaches("workspace", "stopped")

    (file := tmp_path / "data").write_bytes(data := random.randbytes(3_000_000))
    customer.upload(None, "Files", file)
    full = view()["snapshot"]["id"]
    file.write_bytes(b"")
    customer.upload(None, "Files", file)
    billed = page.locator(".figures > div").filter(has_text=customer.t("Billed storage"))
    expect(billed).to_contain_text(re.compile(r"3(\.\d)? MB"))
    customer.audit("snapshots")
    customer.go("Home")
    customer.sees("Time remaining")
    expect(customer.main).not_to_contain_text(customer.t("Not spending"))
    customer.audit("home-storage")
    page.go_back()
    with page.expect_download() as started:
        customer.click("Download {name}", name=f"#{full}")
    with tarfile.open(started.value.path()) as archive:
        assert [archive.extractfile(one).read() for one in archive if one.name.endswith("/data")] == [data]
    customer.act("Delete snapshot", row := page.get_by_role("row").filter(has_text=f"#{full} "))
    expect(row).to_have_count(0)
    expect(billed).not_to_contain_text("MB")
    customer.upload(None, "Files", file, "copy")
    customer.act("Delete other snapshots")
    expect(page.get_by_role("region", name=customer.t("Snapshots")).locator("tbody tr")).to_have_count(1)


def test_no_page_of_a_customer_has_an_internal_word(site, visit):
    customer, cluster = visit(), site.shop.cluster
    page, email = customer.page, f"reader-{customer.language}@example.com"
    page.goto("/")
    customer.sees("Sign up")
    customer.reads_plain_words()
    env = site.shop.sign_up(email, language=customer.language).env
    job = ["--for", "20m", "--no-upload", "--detach", "--yes"]
    cluster.ok("run", "1xrtx4090", "--name", "done", *job, "--", "sleep", "1", env=env)
    cluster.ok("run", "1xrtx4090", "--name", "runs", *job, "--", "sleep", "600", env=env)
    cluster.ok("run", "1xrtx4090", "--name", "waits", "--after", "runs", *job, "--", "true", env=env)
    cluster.ok("workspace", "create", "dev", "1xh100", "--yes", env=env)
    cluster.ok("service", "create", "web", "1xh100", "--no-upload", "--yes", "--", "sleep", "600", env=env)
    site.shop.enter(page, email)
    customer.sees("Running and waiting")

    # Follows one link of each kind, and opens every tab and dialog.
    waiting, seen = ["#/"], {"#/"}
    while waiting:
        page.goto(f"/{(path := waiting.pop())}")
        page.reload()
        expect(page.get_by_role("heading", level=1)).to_be_visible()
        customer.reads_plain_words()
        if os.environ.get("SCREENSHOTS"):
            customer.audit("page" + re.sub(r"\W+", "-", path))
        for one in page.get_by_role("tab").all():
            one.click()
            customer.reads_plain_words()
        for opener in customer.main.locator("button[aria-haspopup=dialog]").element_handles():
            if opener.is_visible():
                opener.click()
                expect(customer.dialog).to_be_visible()
                customer.reads_plain_words()
                page.keyboard.press("Escape")
        for href in page.locator("a[href^='#/']").evaluate_all("all => all.map(one => one.hash)"):
            if (kind := href.partition("?")[0]) not in seen:
                seen.add(kind)
                waiting.append(href)
    assert {"#/rent", "#/workspaces/dev", "#/services/web", "#/tokens"} <= seen
    assert {kind.split("/")[1] for kind in seen if kind.count("/") > 1} >= {"leases", "invoices"}
    cluster.ok("service", "delete", "web", env=env)
    cluster.ok("workspace", "stop", "dev", env=env)
    cluster.ok("release", "runs", env=env)


def test_the_operators_logo_headline_and_help_link_are_shown(site, visit):
    customer = visit()
    page, help_url = customer.page, "https://gpu.example.test/help"
    brand = {"logo_url": "/logo.svg", "headline": MARKUP, "help_url": help_url}
    logo = '<svg xmlns="http://www.w3.org/2000/svg" width="60" height="40"><circle cx="30" cy="20" r="18"/></svg>'
    page.route("**/logo.svg", lambda route: route.fulfill(body=logo, content_type="image/svg+xml"))
    page.route("**/v1/public", lambda route: route.fulfill(json=route.fetch().json() | brand))

    def check(name):
        expect(page.locator(".brand img")).to_have_js_property("naturalWidth", 60)
        expect(page.get_by_role("link", name=customer.t("Help"), exact=True)).to_have_attribute("href", help_url)
        assert audit_page(page, f"{name}-{customer.language}") == []

    page.goto("/")
    expect(page.get_by_role("heading", level=1)).to_have_text(MARKUP)
    check("brand-public")
    customer.click("Sign up")
    site.shop.authenticate(page, f"guest-{customer.language}@example.com")
    customer.sees("Choose a template")
    check("brand-shell")


def test_an_administrator_invites_limits_shares_with_and_removes_a_member(site, visit, tmp_path):
    admin, member = visit(), visit()
    team, email = f"team-{admin.language}", f"colleague-{admin.language}@example.com"
    site.shop.enter(admin.page, f"{team}@example.com", sign_up="true", language=admin.language)
    admin.sees("Linux shell")
    admin.audit("home-new")
    admin.go("Members")
    admin.click("Invite")
    admin.field("Email address or sign-in name").fill(email)
    admin.field("GPU limit").fill("0")
    admin.field("Monthly budget in {currency}", currency="CNY").fill("¥123456")
    admin.audit("invite")
    admin.click("Invite", admin.dialog)
    expect(admin.dialog).to_contain_text("/v1/sign-in/oidc?tenant=")
    admin.confirm("Close")
    admin.audit("members")

    site.shop.enter(member.page, email, sign_up="true", language=member.language)
    member.click("Invitations ({count})", count=1)
    member.audit("invitations")
    member.click("Accept invitation")
    expect(member.bar).to_contain_text(re.compile(f"{team}.* · {member.t('member')}"))
    member.main.get_by_role("link", name="Jupyter").click()
    member.click("Start workspace")
    member.sees("This exceeds the member’s GPU limit. Stop a workload, or ask an administrator for more.")  # noqa: RUF001
    failed = []
    member.page.on("response", lambda response: response.status >= 400 and failed.append(response.url))
    for link in member.page.get_by_role("navigation").get_by_role("link").all():
        link.click()
        expect(link).to_have_attribute("aria-current", "page")
        expect(member.page.locator(".loading")).to_have_count(0)
    assert [url for url in failed if "/v1/previews" not in url] == []

    member.go("Tokens")
    words = shlex.split(member.page.get_by_text("holdfast login hfi.").inner_text())
    member.audit("tokens")
    code, output = device_login(site.shop.cluster, email, {"HOLDFAST_CONFIG": str(tmp_path / "cli")}, *words[2:])
    assert code == 0 and f"role member, tenant {team}" in output, output

    for who in (member, admin):
        who.go("Secrets")
        who.click("Set secret")
        who.field("Name").fill("HF_TOKEN")
        who.field("Value").fill("value")
        who.confirm("Set secret")
    admin.act("Share with team", admin.page.get_by_role("row").filter(has_text=team))
    admin.audit("secrets")
    member.act("Share with team")
    expect(member.page.get_by_role("row", name=member.t("shared with team"))).to_have_count(2)
    member.act("Remove")
    expect(member.page.get_by_role("row", name="HF_TOKEN")).to_have_count(1)

    admin.go("Workspaces")
    admin.click("New workspace")
    admin.page.get_by_text(admin.t("More options")).click()
    admin.field("Name").fill("common")
    admin.click("Start workspace")
    admin.reaches("common", "running")
    member.go("Workspaces")
    member.sees("No workspaces yet.")
    admin.act("Share with team")
    admin.audit("workspace-shared")
    member.act("Stop")
    member.reaches("common", "stopped")
    expect(member.page.get_by_role("button", name=member.t("Delete"))).to_have_count(0)
    member.click("Upload")
    member.click("Upload", member.dialog)
    member.sees("Choose files or a directory.")
    member.audit("upload")
    (empty := tmp_path / "empty").touch()
    member.field("Files").set_input_files(empty)
    member.field("Target directory").fill("../../outside")
    member.click("Upload", member.dialog)
    expect(member.dialog.get_by_role("alert")).to_contain_text("has only /workspace")
    member.confirm("Cancel")
    member.click("Create volume")
    member.field("Name").fill("data")
    member.confirm("Create volume")
    member.upload(member.page.get_by_role("row", name="data"), "Files", empty, "/new/place")
    assert member.page.request.get("/v1/volumes/data/files?path=new/place/empty").ok
    member.audit("volumes")

    admin.go("Members")
    admin.act("Remove member", admin.page.get_by_role("row", name=email))
    member.sees("Your session was revoked. Sign in again.")


def test_an_operator_requires_approval_and_sees_what_needs_attention(site, visit, request):
    request.addfinalizer(lambda: site.shop.storefront(name="Example GPU", sign_up="open"))
    operator, customer = visit(), visit()
    operator.page.request.post("/v1/session", headers={"authorization": f"Bearer {site.shop.operator.token}"})
    operator.page.goto("/#/storefront")
    operator.click("Edit")
    operator.field("Business name").fill(MARKUP)
    operator.field("Who can sign up").select_option("approval")
    operator.audit("storefront-edit")
    operator.confirm("Save")
    expect(operator.bar).not_to_contain_text("tok-")

    customer.page.goto("/")
    customer.sees("Sign in to {name}", name=MARKUP)
    customer.click("Sign up")
    site.shop.authenticate(customer.page, email := f"applicant-{customer.language}@example.com")
    customer.sees("Your sign-up is waiting for approval. Sign in once the operator has approved it.")
    customer.audit("pending")
    operator.go("Home")
    operator.audit("operator-home")
    operator.click("Sign-ups waiting for approval")
    operator.sees("needs approval")
    operator.audit("storefront")
    operator.act("Reject")
    customer.click("Sign in with {provider}", provider="Test SSO")
    customer.sees("The operator has declined your sign-up.")
    site.smtp.sender_reply = "451 try later"
    operator.act("Approve")
    customer.click("Sign in with {provider}", provider="Test SSO")
    expect(customer.bar).to_contain_text(email)

    customer.go("Top up")
    customer.check_out("10.001")
    customer.sees("The amount has too many decimals.")
    customer.check_out("10")
    customer.page.get_by_role("link", name="Back").click()
    customer.sees("The payment was cancelled.")
    paid = site.stripe.complete(list(site.stripe.sessions)[-1])
    paid["data"]["object"]["currency"] = "usd"
    site.stripe.deliver(paid)
    customer.pay("20.00")
    dispute = site.stripe.dispute(list(site.stripe.sessions)[-1], 2000)
    site.stripe.deliver(site.stripe.event("charge.dispute.created", dispute, status="needs_response"))
    operator.go("Home")
    operator.sees("Disputed payments from the last 120 days")
    operator.sees("Emails that cannot be delivered")
    site.smtp.sender_reply = None
    operator.click("Payments received but not credited")
    expect(operator.main).to_contain_text("$10.00")
    operator.audit("payments")

    customer.page.get_by_role("button", name=re.compile("English|简体中文")).click()
    wait(lambda: customer.page.request.get("/v1/profile").json()["language"] != customer.language, "the saved language")
