"""How a new renter learns to install the client, and the version on a node's page."""

import json
import re

import pytest
from playwright.sync_api import expect

from browser import audit_page, chromium, new_page, sign_in
from cluster import Cluster

DIRECTORY = "https://files.example/holdfast"
TEXTS = {
    "en-US": ("Install the client", "Downloads without Python", "Ask the operator"),
    "zh-CN": ("安装客户端", "下载无需 Python 的版本", "请向运营方索取"),
}


@pytest.fixture(scope="module")
def cluster():
    """Only n0 knows where the client is."""
    with Cluster() as cluster:
        config = cluster.root / "client.toml"
        config.write_text(f'[client]\ndownload_url = "{DIRECTORY}/"')
        cluster.add("--simulate", "1xh100", "--config", config)
        cluster.add("--simulate", "1xh100")
        cluster.ok("tenant", "set", "blue", "--trusted")
        yield cluster


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def arguments(cluster):
    return f"--find-links {DIRECTORY}/index.html holdfast=={cluster.ok('--version').split()[1]}+cli"


def test_the_api_and_an_invitation_have_the_command(cluster):
    configured, plain = (json.loads(cluster.http("GET", "/v1/public", token="", node=n)[1]) for n in cluster.nodes)
    assert plain["client"] is None
    assert configured["client"] == {
        "url": f"{DIRECTORY}/index.html",
        "pip_command": f"pip install {arguments(cluster)}",
        "uv_command": f"uv tool install {arguments(cluster)}",
    }
    for node, has_command in zip(cluster.nodes, (True, False), strict=True):
        invited = cluster.cli("member", "invite", f"user-{node.name}", "--tenant", "blue", "--address", node.address)
        assert invited.stdout.startswith("hfi."), invited.stderr
        assert (f"pip install {arguments(cluster)}" in invited.stderr) == has_command


@pytest.mark.parametrize("locale", TEXTS)
@pytest.mark.parametrize("is_configured", [True, False])
def test_a_renter_finds_the_client(browser, cluster, locale, is_configured):
    title, downloads, ask = TEXTS[locale]
    page = new_page(browser, cluster.nodes[0 if is_configured else 1], locale)

    def check(name):
        if is_configured:
            expect(page.get_by_text(f"pip install {arguments(cluster)}", exact=True)).to_be_visible()
            expect(page.get_by_role("link", name=downloads)).to_have_attribute("href", f"{DIRECTORY}/index.html")
        else:
            expect(page.get_by_text(ask)).to_be_visible()
            expect(page.get_by_text("pip install")).to_have_count(0)
        assert audit_page(page, f"install-{name}-{locale}-{is_configured}") == []

    page.goto("/")
    page.get_by_text(title).click()
    check("sign-in")
    page.locator("input[type=password]").fill(cluster.token("tenant", "--tenant", "blue"))
    page.locator("input[type=password]").press("Enter")
    page.get_by_role("navigation").wait_for()
    page.get_by_text(title).click()
    check("home")
    page.goto("/#/tokens")
    expect(page.get_by_role("heading", level=1)).to_have_text(re.compile("Tokens|令牌"))
    check("tokens")
    page.context.close()


def test_a_nodes_page_shows_its_version_and_commit(browser, cluster):
    page = new_page(browser, cluster.nodes[0])
    sign_in(page, cluster.token("operator"))
    page.goto(f"/#/nodes/{cluster.view()['n1']['id']}")
    for word in cluster.ok("--version").split()[1:]:
        expect(page.get_by_text(word.strip("()"), exact=True)).to_be_visible()
    assert audit_page(page, "node-version") == []
    page.context.close()
