"""Links, `holdfast open` and templates, with real JupyterLab, TensorBoard and code-server in Chromium."""

import hashlib
import json
import os
import re
import shlex
import uuid
from http.client import IncompleteRead
from pathlib import Path

import pytest
from playwright.sync_api import expect

import links
from cluster import Cluster, processes, wait
from links import Visitor, origin, ticket
from services import call
from tenancy import SCRATCH_MIB, Tenant, await_sandboxes, configure, run_args

WEB = "exec /usr/bin/python3 -c " + shlex.quote((Path(__file__).parents[2] / "jobs/web.py").read_text())
OPENS = """url => new Promise(done => {
    const socket = new WebSocket(url);
    [socket.onopen, socket.onerror] = [() => done(true), () => done(false)];
})"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        flags = configure(cluster, settings=links.settings(cluster))
        config = cluster.root / "holdfast.toml"
        config.write_text(config.read_text().replace(f"scratch_mib = {SCRATCH_MIB}", "scratch_mib = 4000"))
        cluster.add(*flags)
        cluster.add(*flags, role="worker")
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def tenant(cluster):
    yield Tenant(cluster, f"t{uuid.uuid4().hex[:8]}")
    for lease in cluster.json("leases")["leases"]:
        print(cluster.cli("logs", lease["id"]).stdout[-3000:])
    cluster.reset()


@pytest.fixture(scope="module")
def debian(public, tmp_path_factory):
    layout = tmp_path_factory.mktemp("debian") / "layout"
    call("umoci", "init", "--layout", layout)
    call("umoci", "new", "--image", f"{layout}:1")
    call("umoci", "raw", "add-layer", "--image", f"{layout}:1", os.environ["DEBIAN_ROOT"])
    return public.push(f"{layout}:1", "team/debian:1")


def add_template(cluster, name, **keys):
    (file := cluster.root / "template.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in keys.items()))
    cluster.ok("template", "create", name, "--file", file)


def open_locally(tenant, *args):
    (child := tenant.cluster.spawn("open", *args, env=tenant.env)).expect("Press Enter")
    return child.output().split()[0]


@pytest.mark.parametrize("zone", ["a", "b"])
def test_a_private_link_works_on_every_node_until_its_token_is_revoked(cluster, tenant, zone):
    lease = tenant.start(WEB, "--port", "8000,8001", "--zone", zone)
    url = ticket(tenant, lease)
    visitor, upload = Visitor(cluster.nodes[1], url), os.urandom(8 << 20)
    for node in cluster.nodes:
        visitor.address = links.gateway(node)
        visitor.sees("sha256")
        reply = visitor.get(
            "/v1/leases", upload, cookie=f"a=1; {visitor.cookie}", authorization=f"Bearer {tenant.token}"
        )
        seen = json.loads(reply.text)
        assert (seen["path"], seen["cookie"], seen.get("authorization")) == ("/v1/leases", "a=1", None)
        assert seen["sha256"] == hashlib.sha256(upload).hexdigest()
        assert reply.headers.get_all("set-cookie") == ["theme=dark; Path=/"]
        assert "not signed in" in visitor.get(cookie="").text
    sibling = Visitor(cluster.nodes[0], ticket(tenant, lease, 8001))
    assert "Still starting" in sibling.get().text
    assert sibling.get(cookie=visitor.cookie).status == 403
    assert "set-cookie" not in sibling.get(visitor.url.path).headers
    sibling.address = cluster.nodes[0].address
    assert [sibling.get(path).status for path in ("/", "/v1/leases")] == [421, 421]

    route = f"/v1/leases/{lease}/links/8000/ticket"
    tokens = [tenant.token, Tenant(cluster, "other").token, cluster.token("read-only", "--tenant", tenant.name)]
    assert [cluster.http("POST", route, token=token, node=cluster.nodes[1])[0] for token in tokens] == [200, 404, 403]
    with visitor.open("/stream", {}) as stream:
        assert stream.readline() == b"tick\n"
        cluster.ok("token", "revoke", re.search("tok-[0-9a-f]+", url)[0])
        with pytest.raises(IncompleteRead):
            stream.read(1000)
    visitor.sees("not signed in")


def test_a_workspace_keeps_its_link_until_it_is_deleted(cluster, tenant):
    create = ["workspace", "create", "研发", "1xh100", "--zone=a", "--port=8000", "--yes", "--", "sh", "-c", WEB]
    tenant.ok(*create)
    (visitor := Visitor(cluster.nodes[0], ticket(tenant, "研发"))).sees("sha256")
    (local := Visitor(cluster.nodes[0], open_locally(tenant, "研发", "--local-port=0"))).sees("sha256")
    for flag, status in [("--public-port=8000", 200), ("--port=8000", 403)]:
        tenant.ok("workspace", "stop", "研发")
        assert "workspace is stopped" in visitor.get().text
        assert "not running" in tenant.fails("open", "研发")[1]
        tenant.ok("workspace", "start", "研发", "1xh100", "--zone=b", flag, "--yes")
        visitor.sees("sha256")
        local.sees("sha256")
        assert visitor.get(cookie="").status == status
    tenant.ok("workspace", "stop", "研发")
    tenant.ok("workspace", "delete", "研发", "--yes")
    tenant.ok(*create)
    assert visitor.get().status == 404
    assert Visitor(cluster.nodes[0], origin(ticket(tenant, "研发"))).get(cookie=visitor.cookie).status == 403


def test_a_port_is_public_only_where_that_was_asked_for(cluster, tenant):
    tenant.ok("workspace", "create", "demo", "1xh100", "--public-port=8000", "--yes")
    tenant.ok("workspace", "stop", "demo")
    tenant.ok("workspace", "fork", "demo", "copy")
    assert cluster.http("POST", "/v1/workspaces/demo/start", {"ports": [8000]}, token=tenant.token)[0] == 201
    for name in ("demo", "copy"):
        [link] = json.loads(tenant.ok("--json", "workspace", "show", name))["links"]
        assert (link["port"], link["public"]) == (8000, False)


def test_without_a_domain_open_serves_one_browser_on_loopback():
    with Cluster() as cluster:
        node = cluster.add(*configure(cluster))
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "blue")
        assert (
            b"Port 8000: holdfast open lease-" in tenant.cli(*run_args(WEB, "-d", "--port=8000", "--name=web")).stderr
        )
        (visitor := Visitor(node, url := open_locally(tenant, "web"))).sees("sha256")
        assert "cookie" not in json.loads(visitor.get(cookie=f"holdfast-console-1=x; {visitor.cookie}").text)
        assert Visitor(node, url).get().status == 403
        assert visitor.get(host="example.test").status == 403
        assert visitor.get(body=b"", origin="http://example.test").status == 403
        assert "has links for 8000" in tenant.fails("open", "web", "jupyter")[1]


def test_an_operators_template_is_restarted_and_never_ends_its_lease(cluster, tenant):
    add_template(cluster, "web", port=7000, command=WEB)
    add_template(cluster, "broken", port=7001, setup="false\ntrue", command="touch ran")
    lease = tenant.start("until [ -e done ]; do sleep 0.1; done", "--template", "broken,web")
    (visitor := Visitor(cluster.nodes[0], ticket(tenant, lease, "web"))).sees("sha256")
    tenant.ok("exec", lease, "--", "sh", "-c", f"kill -INT {json.loads(visitor.get().text)['pid']}")
    cluster.prints(lease, "setup of template broken exited with 1", "command of template web exited")
    visitor.sees("sha256")
    assert "ran" not in tenant.ok("exec", lease, "--", "ls")
    tenant.cli("exec", lease, "--", "touch", "done")
    visitor.sees("lease has ended")
    assert tenant.cli(*run_args("exit 3", "--template=web")).returncode == 3

    assert "needs a sandboxed tenant" in cluster.run("true", "--template=web").stderr
    assert "permission denied" in tenant.fails("template", "delete", "web")[1]
    for name in ("web", "broken"):
        cluster.ok("template", "delete", name)
    for flags, error in [
        ("--template=web", "no template is named web"),
        ("--template=jupyter --public-port=8888", "must be private"),
        ("--port=1,2,3,4,5,6,7,8,9", "at most 8"),
    ]:
        assert error in tenant.fails(*run_args("true", *flags.split()))[1]


def test_a_shown_template_can_replace_the_built_in_one(cluster):
    before = cluster.json("template", "list")["templates"]
    assert [view["name"] for view in before] == ["code-server", "jupyter", "tensorboard"]
    for view in before:
        (file := cluster.root / "shown.toml").write_text(cluster.ok("template", "show", view["name"]), newline="\r\n")
        cluster.ok("template", "create", view["name"], "--file", file)
        assert cluster.json("template", "show", view["name"]) == {**view, "built_in": False}
        cluster.ok("template", "delete", view["name"])
    assert cluster.json("template", "list")["templates"] == before


def test_a_link_never_serves_another_lease_that_took_its_port_on_the_host(cluster, tenant):
    staff, port = Tenant(cluster, "staff", "--trusted"), next(cluster.ports)
    flags = ["--zone=a", f"-ePORT={port}"]
    first = staff.start(f"({WEB}); echo closed; sleep 3600", f"--public-port={port}", *flags)
    (visitor := Visitor(cluster.nodes[0], ticket(staff, first))).sees("sha256")
    staff.ok("exec", first, "--", "sh", "-c", f"kill {json.loads(visitor.get().text)['pid']}")
    cluster.prints(first, "closed")
    Visitor(cluster.nodes[0], ticket(staff, staff.start(WEB, f"--port={port}", *flags))).sees("sha256")
    assert visitor.get().status == 503


def test_a_link_says_that_its_template_fails(cluster, tenant):
    add_template(cluster, "broken", port=8000, setup="until [ -e go ]; do sleep 0.1; done; false", command="true")
    lease = tenant.start("sleep 3600", "--template=broken", "--zone=a")
    (visitor := Visitor(cluster.nodes[1], ticket(tenant, lease))).sees("Still starting")
    tenant.ok("exec", lease, "touch", "go")
    visitor.sees("The program failed to start")
    cluster.ok("template", "delete", "broken")


def test_a_link_outlives_a_rename(cluster, tenant):
    tenant.ok("workspace", "create", "dev", "1xh100", "--yes", "--port=8000", "--", "sh", "-c", WEB)
    (visitor := Visitor(cluster.nodes[0], ticket(tenant, "dev"))).sees("sha256")
    tenant.ok("workspace", "stop", "dev")
    tenant.ok("workspace", "rename", "dev", "lab")
    visitor.sees("This workspace is stopped")
    tenant.ok("workspace", "start", "lab", "--yes")
    visitor.sees("sha256")


def test_only_the_catalogs_pytorch_gets_jupyter_unasked(cluster, tenant, image):
    cluster.ok("image", "set", "pytorch", image)
    for name, flags in [("plain", [image]), ("bare", ["pytorch", "--template=none"]), ("dev", ["pytorch"])]:
        printed = tenant.cli("workspace", "create", name, "1xh100", "--yes", "--image", *flags)
        has_link = re.search(rb"Jupyter:? +https://8888-", printed.stdout + printed.stderr) is not None
        assert (printed.returncode, has_link) == (0, name == "dev"), printed
    # This image has neither Python nor apt.
    wait(lambda: "jupyter needs python3-pip" in tenant.ok("logs", "dev"), "the template's error")
    tenant.ok("exec", "dev", "--", "true")


def test_jupyter_follows_its_workspace_and_other_pages_cannot_use_it(cluster, tenant):
    flags = ["1xh100", "--zone=a", "--yes", "-ePATH=/usr/bin:/bin", *links.offline_pip(cluster)]
    printed = tenant.cli("workspace", "create", "dev", "--template=jupyter", *flags)
    assert printed.returncode == 0, printed
    url = re.search(r"Jupyter:? +(\S+)", (printed.stdout + printed.stderr).decode())[1]
    other = Tenant(cluster, "other")
    sibling = ticket(other, other.start(WEB, "--public-port=8000"))
    with links.browser(cluster.nodes[1]) as context:
        page = links.visit(context, url)
        assert links.run_cell(page, "import os; print(os.getcwd(), 6 * 7)") == "/workspace 42"
        assert "holdfast" not in page.evaluate("document.cookie")
        foreign = links.visit(context, sibling)
        expect(foreign.locator("body")).to_contain_text("sha256")
        events = origin(url).replace("https", "wss") + "/api/events/subscribe"
        assert (page.evaluate(OPENS, events), foreign.evaluate(OPENS, events)) == (True, False)
        with foreign.expect_response("**/api/status") as fetched:
            foreign.evaluate(
                "url => { document.body.appendChild(document.createElement('iframe')).src = url }",
                f"{origin(url)}/api/status",
            )
        assert fetched.value.status == 403
        page.close()
        tenant.ok("workspace", "stop", "dev")
        page = links.visit(context, origin(url))
        expect(page).to_have_title("This workspace is stopped")
        tenant.ok("workspace", "start", "dev", "1xh100", "--zone=b", "--yes")
        assert links.run_cell(page, "import os; os.path.exists('Untitled.ipynb')") == "True"
    assert "installing" not in tenant.ok("logs", "dev")


@pytest.mark.parametrize("place", ["sandbox", "container", "host"])
def test_the_built_in_templates_install_themselves_and_are_closed_to_local_users(cluster, tenant, debian, place):
    renter = tenant if place == "sandbox" else Tenant(cluster, "staff", "--trusted")
    flags = ["--template=jupyter,tensorboard", *links.offline_pip(cluster), "--image", debian]
    if place == "host":
        # It has the layout of code-server's releases.
        (launcher := cluster.root / "release/bin/code-server").parent.mkdir(parents=True)
        programs = os.environ["CODE_SERVER_BIN"]
        launcher.write_text(f'#!/bin/sh\nPATH={programs}:$PATH exec {programs}/code-server "$@"\n')
        launcher.chmod(0o755)
        call("tar", "-czf", release := cluster.root / "release.tar.gz", "-C", cluster.root, "release")
        flags = ["--template=jupyter,tensorboard,code-server", f"-eCODE_SERVER_URL=file://{release}"]
        # Without a gallery, code-server contacts no other host.
        flags += ["-eEXTENSIONS_GALLERY={}"]
        flags += ["-ePATH=/usr/bin:/bin", "-ePIP_NO_INDEX=1", f"-ePIP_FIND_LINKS={os.environ['WHEELS']}"]
    lease = renter.start("sleep 3600", *flags)
    with links.browser(cluster.nodes[0]) as context:
        page = links.visit(context, open_locally(renter, lease, "--local-port=0"))
        assert links.run_cell(page, "import pip; 6 * 7") == "42"
        page.goto(ticket(renter, lease, "tensorboard"))
        expect(page).to_have_title("TensorBoard", timeout=links.INSTALL_TIMEOUT)
        write = "from tensorboard.summary import Writer; w = Writer('runs/a'); w.add_scalar('loss', 1, 1); w.close()"
        renter.ok("exec", lease, "--", "sh", "-c", f'HOME=$PWD python3 -c "{write}"')
        wait(lambda: "loss" in page.evaluate("fetch('data/plugin/scalars/tags').then(r => r.text())"), "the scalar")
        if place == "host":
            page.goto(ticket(renter, lease, "code-server"))
            page.locator(".explorer-item", has_text="Untitled.ipynb").wait_for()
        own, live = cluster.node_of(lease).workload_pids(), processes()
        listening = [pid for pid in map(int, re.findall(r"pid=(\d+)", call("ss", "-Hltnp"))) if pid in own]
        # A kernel always has one port, which only receives its subprocesses' output, under a random key.
        assert [live[pid] for pid in listening if "ipykernel_launcher" not in live[pid][1]] == []
        assert len(listening) == len(set(listening))
