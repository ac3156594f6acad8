"""The console's Workspaces page in Chromium. Set SCREENSHOTS to a directory to keep pictures of it."""

import os
import re
import shlex
import subprocess
import uuid
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

import links
from browser import new_page, sign_in
from cluster import TIMEOUT, Cluster, wait
from services import call
from tenancy import SCRATCH_MIB, Tenant, await_sandboxes, configure
from test_console import MARKUP, audit_page, button, tab


@pytest.fixture(scope="module")
def cluster():
    """A cluster with a link domain, whose second node can be lost."""
    with Cluster() as cluster:
        flags = configure(cluster, settings=links.settings(cluster), workloads="snapshot_interval_ms = 5000")
        config = cluster.root / "holdfast.toml"
        config.write_text(config.read_text().replace(f"scratch_mib = {SCRATCH_MIB}", "scratch_mib = 4000"))
        cluster.add(*flags)
        cluster.add(*flags[:-1], "8xa100", role="worker").serve_flags = [*flags[:-1], "8xa100"]
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture(scope="module")
def browser(cluster):
    with links.browser(cluster.nodes[0]) as context:
        yield context.browser


@pytest.fixture
def tenant(cluster):
    cluster.reset()
    return Tenant(cluster, f"t{uuid.uuid4().hex[:8]}")


@contextmanager
def workspaces(browser, cluster, token):
    page, errors = new_page(browser, cluster.nodes[0]), []
    page.on("pageerror", lambda error: errors.append(error.stack))
    page.on("console", lambda message: "Content Security Policy" in message.text and errors.append(message.text))
    with page.context:
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        sign_in(page, token)
        page.get_by_role("link", name="Workspaces").click()
        yield page
    assert errors == []


@pytest.fixture
def page(browser, cluster, tenant):
    with workspaces(browser, cluster, tenant.token) as page:
        yield page


def open_dialog(within, name, fields=()):
    button(within, name).first.click()
    dialog = within.get_by_role("dialog")
    for label, value in dict(fields).items():
        field = dialog.get_by_label(re.compile(f"^{label}"))
        (field.select_option if label == "GPU model" else field.fill)(value)
    return dialog


def act(within, name, fields=()):
    button(dialog := open_dialog(within, name, fields), name).click()
    expect(dialog).to_have_count(0)


def reaches(page, name, state):
    expect(page.get_by_label(f"State of {name}")).to_have_text(state, timeout=TIMEOUT * 1000)


def shell(tenant, script, name="dev"):
    return tenant.ok("exec", name, "--", "sh", "-c", script)


def test_a_workspace_is_created_moved_forked_restored_and_deleted(page, tenant, image):
    page.get_by_role("link", name="New workspace").click()
    page.get_by_role("radio", name="Your own image").check()
    page.get_by_label(re.compile("^Image")).fill(image)
    page.get_by_role("radio", name="H100").check()
    page.get_by_label("Number of GPUs").select_option("2")
    expect(page.get_by_role("main")).to_contain_text("H100$5.80/h")
    page.get_by_text("More options").click()
    page.get_by_label("Name", exact=True).fill("a b")
    assert audit_page(page, "workspace-create") == []
    button(page, "Start workspace").click()
    expect(page.get_by_role("alert")).to_contain_text("no spaces")
    page.get_by_label("Name", exact=True).fill("dev")
    button(page, "Start workspace").click()
    reaches(page, "dev", "running")
    page.get_by_role("link", name="Workspaces").click()
    expect(page.get_by_role("article")).to_contain_text("H100Rate$5.80/h")
    shell(tenant, "echo one >notes")
    act(page, "Stop")
    reaches(page, "dev", "stopped")
    expect(page.get_by_role("article")).to_contain_text("Up to date")
    first = tenant.cluster.json("workspace", "show", "dev", env=tenant.env)["snapshot"]["id"]

    expect(dialog := open_dialog(page, "Start")).to_contain_text("H100$5.80/h")
    dialog.get_by_label("GPU model").select_option("a100")
    dialog.get_by_label("Number").fill("x")
    expect(dialog.get_by_role("alert")).to_contain_text("whole number")
    dialog.get_by_label("Number").fill("1")
    button(dialog, "Start").click()
    reaches(page, "dev", "running")
    expect(page.get_by_role("article")).to_contain_text("A100")
    assert shell(tenant, "cat notes; echo two >notes") == "one\n"
    act(page, "Fork", {"Name": "实验"})
    expect(page.get_by_role("heading", level=1)).to_have_text("实验")
    act(page, "Start", {"GPU model": "No GPU"})
    reaches(page, "实验", "running")
    assert shell(tenant, "cat notes", "实验") == "two\n"
    page.get_by_role("link", name="Show the latest run").click()
    expect(page.get_by_role("main")).to_contain_text("No GPU")
    expect(page.get_by_role("tab", name="GPUs")).to_have_count(0)
    for name, text in [("Timeline", "without a GPU"), ("Files", "No checkpoints"), ("Cost", "memory time so far")]:
        expect(tab(page, name)).to_contain_text(text)
        expect(page.get_by_role("main")).not_to_contain_text(re.compile("GPU activity|GPU time|would lose|NaN"))
    assert audit_page(page, "lease-no-gpu") == []

    page.get_by_role("link", name="Workspace 实验").click()
    reaches(page, "实验", "running")

    page.goto("/#/workspaces/dev")
    act(page, "Stop")
    reaches(page, "dev", "stopped")
    act(row := page.get_by_role("row").filter(has_text=f"#{first} "), "Restore")
    expect(row).to_contain_text("current")
    assert tenant.run("cat notes", "--from", "dev") == "one\n"
    assert audit_page(page, "workspace") == []
    for name in ("lab", "dev"):
        act(page, "Rename", {"Name": name})
        expect(page.get_by_role("heading", level=1)).to_contain_text(name)

    page.get_by_role("link", name="Workspaces").click()
    act(page, "Create volume", {"Name": "data"})
    reaches(page, "data", "available")
    assert audit_page(page, "workspaces") == []
    dialog = open_dialog(tile := page.get_by_role("article", name="dev"), "Delete", {"Type dev": "de"})
    button(dialog, "Delete").click()
    expect(dialog).to_contain_text("Nothing was deleted")
    button(dialog, "Cancel").click()
    act(tile, "Delete", {"Type dev": "dev"})
    expect(tile).to_have_count(0)
    act(page.get_by_role("region", name="Volumes"), "Delete", {"Type data": "data"})
    expect(page.get_by_text("No volumes")).to_be_visible()
    button(page, "简体中文").click()
    expect(page.get_by_role("article")).to_contain_text(re.compile("运行中.*无 GPU.*停止"))
    if directory := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{directory}/workspaces-chinese.png")


def test_the_copied_ssh_command_works_after_storing_a_key(page, tenant, image, tmp_path):
    tenant.ok("workspace", "create", "dev", "--no-gpu", "--image", image, "--yes")
    call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", MARKUP, "-f", key := tmp_path / "key")
    sent = []
    page.on("request", lambda request: request.method == "POST" and sent.append(request.url))
    dialog = open_dialog(page, "Copy SSH", {"Public key": key.read_text()})
    button(dialog, "Add key and copy").click()
    expect(dialog).to_contain_text("never a private key")
    assert sent == []
    dialog.get_by_label("Public key").fill(key.with_suffix(".pub").read_text())
    assert audit_page(page, "workspace-key") == []
    button(dialog, "Add key and copy").click()
    program, *words = shlex.split(wait(lambda: page.evaluate("navigator.clipboard.readText()"), "the command"))
    options = ["-F", "none", "-i", key, "-oStrictHostKeyChecking=accept-new", f"-oUserKnownHostsFile={tmp_path}/hosts"]
    assert subprocess.check_output([program, *options, *words, "pwd"], timeout=TIMEOUT) == b"/workspace\n"

    page.get_by_role("link", name="dev").click()
    expect(keys := page.get_by_role("region", name="SSH keys")).to_contain_text(MARKUP)
    assert audit_page(page, "workspace-running") == []
    act(keys, "Remove")
    expect(page.get_by_text("No SSH keys yet")).to_be_visible()


def test_open_jupyter_signs_a_new_tab_in(page, tenant, cluster):
    tenant.ok("workspace", "create", "dev", "1xh100", "--template", "jupyter", *links.offline_pip(cluster), "--yes")
    reaches(page, "dev", "running")
    assert audit_page(page, "workspaces-jupyter") == []
    with page.context.expect_page() as opened:
        button(page, "Open Jupyter").click()
    assert links.run_cell(opened.value, "6 * 7") == "42"
    assert opened.value.evaluate("window.opener") is None


def test_a_lost_node_shows_as_a_rollback_and_a_failed_gpu_as_a_restart(page, tenant, cluster, browser):
    tenant.ok("workspace", "create", "dev", "1x(a100|h100)", "--yes", "--failover-after=0")
    shell(tenant, "echo one >notes")
    page.get_by_role("link", name="dev").click()
    expect(page.get_by_role("region", name="Snapshots")).to_contain_text("While running")
    cluster.nodes[1].power_off()
    expect(page.get_by_text("Warning: node n1 was lost; files were rolled back to")).to_be_visible()
    expect(page.get_by_text("after the loss of n1")).to_be_visible()
    reaches(page, "dev", "running")
    assert audit_page(page, "workspace-rollback") == []
    page.get_by_role("link", name="Show the latest run").click()
    tab(page, "Timeline")
    gpu, spec = (
        cluster.json("show", "dev", env=tenant.env)["members"][0]["devices"][0],
        {"grade": "quarantined", "reason": "test"},
    )
    assert cluster.http("POST", f"/v1/gpus/{gpu}/grade", spec, token=cluster.token("operator"))[0] == 200
    expect(page.get_by_role("list", name="Interruptions")).to_contain_text(
        re.compile("Restarted on n0.*Failover from n1")
    )

    with workspaces(browser, cluster, cluster.token("read-only", "--tenant", tenant.name)) as reader:
        reaches(reader, "dev", "running")
        expect(reader.get_by_role("main").get_by_role("button")).to_have_count(0)
    with workspaces(browser, cluster, Tenant(cluster, "other").token) as other:
        expect(other.get_by_text("No workspaces yet")).to_be_visible()


def test_without_a_domain_an_operator_gets_a_command_for_a_tenants_template(browser):
    with Cluster() as cluster:
        cluster.add(*configure(cluster))
        await_sandboxes(cluster)
        cluster.ok("tenant", "set", "blue")
        (file := cluster.root / "template.toml").write_text(
            'title = "Files"\nport = 8000\ncommand = "/usr/bin/python3 -m http.server --bind 127.0.0.1 $PORT"'
        )
        cluster.ok("template", "create", "files", "--file", file)
        with workspaces(browser, cluster, cluster.token("operator")) as page:
            page.get_by_label("Tenant").select_option("blue")
            page.get_by_role("link", name="New workspace").click()
            page.get_by_role("radio", name="Files").check()
            button(page, "Start workspace").click()
            reaches(page, "files", "running")
            expect(page.get_by_role("main")).to_contain_text("Tenantblue")
            command = open_dialog(page, "Open Files").locator("code").inner_text()
            assert audit_page(page, "workspace-open") == []
        (proxy := cluster.spawn(*shlex.split(command)[1:])).expect("Press Enter")
        links.Visitor(cluster.nodes[0], proxy.output().split()[0]).sees("Directory listing")
