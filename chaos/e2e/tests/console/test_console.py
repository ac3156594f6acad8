"""The console in a real browser, on three nodes. Set SCREENSHOTS to a directory to keep a picture of every page."""

import json
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from browser import audit_page, chromium, new_page, sign_in
from cluster import Cluster, wait
from identity_provider import IdentityProvider, Person

CONSOLE = Path(__file__).parents[4] / "node/console"
MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"
PEOPLE = {
    "member": Person(["blue-team"]),
    "expired": Person(["blue-team"], id_token={"exp": 1}),
    "audience": Person(["blue-team"], id_token={"aud": "other"}),
}
RULES = [{"group": "blue-team", "role": "tenant", "tenant": "blue"}]


@pytest.fixture(scope="module")
def cluster():
    """The browser uses n0, which runs no workload, so that a lease's node can be killed."""
    with IdentityProvider(PEOPLE) as provider, Cluster() as cluster:
        cluster.add_voters("--simulate", "8xh100", "--config", provider.write_config(RULES))
        provider.register(cluster.nodes[0].address)
        cluster.ok("cordon", "n0", "--reason", MARKUP)
        for tenant in ("blue", "green"):
            cluster.ok("tenant", "set", tenant, "--trusted")
        yield cluster


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser, cluster):
    """A page that must throw nothing, break no content security policy and open no alert."""
    page, errors = new_page(browser, cluster.nodes[0]), []
    page.on("pageerror", lambda error: errors.append(error.stack))
    page.on("dialog", lambda dialog: errors.append(dialog.message))
    page.on("console", lambda message: "Content Security Policy" in message.text and errors.append(message.text))
    yield page
    page.context.close()
    assert errors == []


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def tab(page, name):
    page.get_by_role("tab", name=name).click()
    return page.get_by_role("tabpanel", name=name)


def sign_in_as(page, name):
    page.goto("/")
    page.get_by_role("link", name="Sign in with Test SSO").click()
    page.get_by_label("Name").fill(name)
    button(page, "Sign in").click()


@pytest.mark.parametrize(("name", "cause"), [("expired", "expired"), ("audience", "audience")])
def test_a_bad_id_token_gets_a_clear_error(page, name, cause):
    sign_in_as(page, name)
    expect(page.get_by_role("alert")).to_contain_text(cause)
    assert page.request.get("/v1/session").status == 401


def test_an_expired_or_revoked_token_ends_the_session(page, cluster):
    brief = cluster.token("tenant", "--tenant", "blue", "--for", "1s")
    wait(lambda: cluster.http("GET", "/v1/session", token=brief)[0] == 401, "the token to expire")
    page.goto("/")
    page.get_by_label("Access token or invitation").fill(brief)
    button(page, "Sign in").click()
    expect(page.get_by_role("alert")).to_contain_text("expired")
    assert audit_page(page, "sign-in") == []

    made = cluster.json("token", "create", "--role", "tenant", "--tenant", "blue")
    sign_in(page, made["invitation"])
    assert page.evaluate("document.cookie") == ""
    cluster.ok("token", "revoke", made["id"])
    expect(page.get_by_role("alert")).to_contain_text("Your session was revoked")


def test_a_recipe_fills_the_launch_form(page):
    sign_in_as(page, "member")
    page.get_by_role("navigation").get_by_role("link", name="Launch").click()
    page.get_by_role("combobox", name="Recipe").select_option("lammps")
    page.get_by_text("Equivalent command").click()
    expect(
        page.get_by_text(re.compile(r"^holdfast lease create 2xh100 .*--nodes 2 .*--mpi .*mpirun lmp", re.S))
    ).to_be_visible()
    expect(page.get_by_text("Would start now")).to_be_visible()
    assert audit_page(page, "recipe") == []


def test_a_tenant_launches_watches_a_failover_and_opens_the_invoice(page, cluster):
    sign_in_as(page, "member")
    expect(page.get_by_text("member@example.com")).to_be_visible()
    page.evaluate("window.notReloaded = true")

    page.get_by_role("navigation").get_by_role("link", name="Launch").click()
    command = f"echo '{MARKUP}'; echo epoch=$HOLDFAST_EPOCH; exec sleep 600"
    for name, value in [("Number of GPUs", "2"), ("Duration", "1h"), ("Name", "tune"), ("Command", command)]:
        page.get_by_role("textbox", name=name, exact=True).fill(value)
    expect(page.get_by_text("Would start now")).to_be_visible()
    page.get_by_text("Equivalent command").click()
    expect(page.get_by_text(re.compile(r"^holdfast .*2xh100.*--name tune"))).to_be_visible()
    findings = audit_page(page, "launch")
    button(page, "Launch").click()

    logs = page.get_by_role("log", name="Log output")
    expect(logs).to_contain_text("epoch=1")
    expect(logs).to_contain_text(MARKUP)
    lease = cluster.json("show", "tune")["id"]

    button(tab(page, "Terminal"), "Open terminal").click()
    expect(page.locator(".xterm-rows")).to_contain_text(re.compile("[$#]"))
    page.keyboard.type("echo $((6 * 7)) $HOLDFAST_LEASE\n")
    expect(page.locator(".xterm-rows")).to_contain_text(f"42 {lease}")

    tab(page, "Timeline")
    expect(tab(page, "Terminal")).to_contain_text(f"42 {lease}")

    tab(page, "Timeline")
    lost = cluster.node_of(lease)
    lost.power_off()
    expect(page.get_by_role("list", name="Interruptions")).to_contain_text(f"Failover from {lost.name}")
    expect(tab(page, "Logs")).to_contain_text("epoch=2")
    expect(page.get_by_label("Job status")).to_have_text("running")
    lost.start()
    tab(page, "Timeline")
    findings += audit_page(page, "lease")

    button(page, "Release").click()
    button(page.get_by_role("dialog"), "Release").click()
    expect(page.get_by_label("Job status")).to_have_text("released")

    page.get_by_role("link", name="Invoices").click()
    page.get_by_role("link", name=re.compile(r"^\w+ 20\d\d$")).first.click()
    page.get_by_role("button", name=f"Explain {lease}, GPU time").first.click()
    button(page, "Show events").first.click()
    expect(page.get_by_role("region", name="Events behind the charge")).to_contain_text("Job charged")
    findings += audit_page(page, "invoice")
    assert findings == []
    assert page.evaluate("window.notReloaded")

    page.keyboard.press("Escape")
    button(page, "Sign out").click()
    expect(page.get_by_role("heading", name="Sign in to Holdfast")).to_be_visible()
    audit = cluster.json("audit", "--lease", lease)["entries"]
    assert {entry["actor"]["person"] for entry in audit} == {"member@example.com"}


def test_one_tenant_sees_nothing_of_another(page, cluster):
    cluster.ok("secret", "set", "BLUE_KEY", "value", "--tenant", "blue")
    hidden = cluster.lease("echo classified; exec sleep 600", "--tenant", "blue", "--name", "blue-job")
    cluster.lease(["sleep", "600"], "--tenant", "green", "--name", "green-job")
    cluster.prints(hidden, "classified")
    sign_in(page, cluster.token("tenant", "--tenant", "green"))
    expect(page.get_by_role("link", name="green-job")).to_be_visible()

    # Every read that the document lists, not only those that today's pages make.
    paths = page.request.get("/openapi.json").json()["paths"]
    gpu = next(gpu["id"] for gpu in cluster.json("gpus")["gpus"] if gpu["lease"] == hidden)
    names = {"lease": hidden, "tenant": "blue", "gpu": gpu, "month": "current"}
    for path in [path for path in paths if "get" in paths[path] and not re.search("sign-in|schemas|openapi", path)]:
        url = re.sub(r"{(\w+)}", lambda name: names.get(name[1], "none"), path)
        response = page.request.get(url, params={"limit": 1000, "after": 0} if url == "/v1/events" else {})
        if re.search("{(lease|tenant|gpu)}", path):
            assert response.status in (400, 403, 404), url
        else:
            assert not re.search(rf"blue|classified|member@|{hidden}\b", response.text(), re.IGNORECASE), url

    page.goto(f"/#/leases/{hidden}")
    expect(page.get_by_role("main")).to_contain_text(re.compile("not exist|no job|not found", re.IGNORECASE))
    page.goto("/#/fleet")
    expect(page.get_by_role("heading", name="Page not found")).to_be_visible()


def test_every_page_is_accessible_and_shows_markup_as_text(page, cluster):
    cluster.ok("tenant", "address", "blue", MARKUP)
    cluster.lease(["sleep", "600"], "--name", "waits", "--nodes", 3, gpus="24xh100")
    sign_in(page, cluster.token("operator", "--note", MARKUP))
    gpu = cluster.json("gpus")["gpus"][0]["id"]
    links = page.get_by_role("navigation").get_by_role("link", include_hidden=True)
    paths = [link.get_attribute("href") for link in links.all()]
    findings, showing = [], set()
    for path in [*paths, "#/nodes/n0", f"#/gpus/{gpu}"]:
        name = path.removeprefix("#/").replace(gpu, "one").replace("/", "-")
        previous = page.get_by_role("heading", level=1).element_handle()
        page.goto(f"/{path}")
        # A change of the fragment returns before the view is replaced. The first path is already open.
        if path != "#/":
            previous.wait_for_element_state("hidden")
        findings += audit_page(page, name)
        expect(page.locator("main img, main b:text-is('bold'), main [role=alert]")).to_have_count(0)
        showing |= {name} if MARKUP in page.get_by_role("main").inner_text() else set()
    assert findings == []
    assert {"tokens", "nodes-n0"} <= showing

    button(page, "简体中文").click()
    page.reload()
    expect(page.get_by_role("navigation").get_by_role("link", name="租约")).to_be_visible()


def test_a_commitment_shows_its_availability_and_its_revenue_stays_in_view(page, cluster):
    cluster.ok("tenant", "set", tenant := "northern-research-institute")
    made = cluster.json("reserve", "4xh100", "--months", 36, "--tenant", tenant, "--yes")["reservation"]
    page.set_viewport_size({"width": 1360, "height": 900})
    sign_in(page, cluster.token("operator"))
    cluster.ok("unreserve", made, "--yes")
    page.goto("/#/availability")
    expect(page.get_by_role("row").filter(has_text=made)).to_contain_text(re.compile(rf"{tenant}[\d.]+%"))
    assert audit_page(page, "commitment") == []
    page.goto("/#/revenue")
    for name in ("Tenant (USD)", "GPU model (USD)"):
        table = page.get_by_role("region", name=name)
        expect(table).to_contain_text(re.compile(r"Reserved GPU hours.*\$152,42\d\.\d\d"))
        assert table.evaluate("table => table.scrollWidth <= table.clientWidth")


def test_a_service_shows_its_requests_and_is_scaled(page, cluster):
    server = ["sh", "-c", "exec python3 -m http.server --bind 127.0.0.1 $PORT"]
    url = cluster.ok("service", "create", "web", "1xh100", "--no-upload", "--wait", "-y", "--", *server).strip()
    key = cluster.ok("service", "key", "create", "web", "--note", MARKUP).strip()
    assert page.request.get(url, headers={"authorization": f"Bearer {key}"}).ok
    sign_in(page, cluster.token("tenant", "--tenant", "default"))
    page.get_by_role("link", name="Services").click()
    page.get_by_role("link", name="web", exact=True).click()
    button(page, "Scale").click()
    page.get_by_label("Fewest instances").fill("2")
    page.get_by_label("Most instances").fill("2")
    button(page.get_by_role("dialog"), "Scale").click()
    expect(page.get_by_text("2 / 2")).to_be_visible(timeout=60_000)
    expect(page.get_by_role("row", name=f"{MARKUP} 1 0 0")).to_be_visible(timeout=60_000)
    assert audit_page(page, "service") == []
    cluster.ok("service", "delete", "web")


def test_an_operator_sees_gpu_risks_and_utilization(page, cluster):
    gpu = cluster.json("gpus")["gpus"][0]["id"]
    token = cluster.token("operator")
    spec = {"grade": "quarantined", "reason": MARKUP}
    assert cluster.http("POST", f"/v1/gpus/{gpu}/grade", spec, token=token)[0] == 200
    sign_in(page, token)
    page.get_by_role("navigation").get_by_role("link", name="Health").click()
    expect(page.get_by_role("region", name="Risks")).to_contain_text(MARKUP)
    findings = audit_page(page, "health")
    cluster.ok("node", "clear-gpu", gpu)
    expect(page.get_by_text("No GPU shows a sign of a fault")).to_be_visible()
    page.get_by_role("link", name="GPU utilization").click()
    expect(page.get_by_role("region", name="By model")).to_contain_text("h100")
    assert findings + audit_page(page, "utilization") == []


def test_a_dropped_request_does_not_stop_the_page_from_loading(page, cluster):
    sign_in(page, cluster.token("operator"))
    page.route("**/v1/session", lambda route: route.abort("connectionreset"), times=2)
    page.reload()
    expect(page.get_by_role("heading", level=1)).to_have_text("Home")


def test_an_operator_cordons_a_node_and_sees_the_quorum_go_and_return(page, cluster):
    sign_in(page, cluster.token("operator"))
    page.goto("/#/nodes/n1")
    button(page, "Cordon").click()
    page.get_by_role("textbox", name="Reason").fill("fan")
    page.keyboard.press("Enter")
    expect(button(page, "Uncordon")).to_be_visible()
    assert "fan" in json.dumps(cluster.view()["n1"])

    for node in cluster.nodes[1:]:
        node.power_off()
    expect(page.get_by_text("The cluster has no quorum")).to_be_visible()
    page.goto("/#/raft")
    page.reload()
    expect(page.get_by_role("main").get_by_role("link", name="n2")).to_be_visible()
    assert audit_page(page, "no-quorum") == []
    cluster.nodes[1].start()
    expect(page.get_by_text("The cluster has no quorum")).to_have_count(0)

    cluster.nodes[0].stop()
    expect(page.get_by_text("Cannot reach the cluster. Reconnecting")).to_be_visible()
    cluster.nodes[0].start()
    expect(page.get_by_text("Cannot reach the cluster")).to_have_count(0)
