"""Members of one tenant: private resources, sharing and unsharing, limits, and removal."""

import json
import re
import shlex
import subprocess
import tempfile
import uuid
from contextlib import contextmanager
from http.client import IncompleteRead
from pathlib import Path

import pytest

import links
from cluster import HOST, TIMEOUT, Cluster, wait
from links import Visitor, ticket
from services import call
from tenancy import Tenant, await_sandboxes, configure, run_args

WEB = "exec /usr/bin/python3 -c " + shlex.quote((Path(__file__).parents[2] / "jobs/web.py").read_text())
IDLE = "trap exit TERM; echo up; sleep 3600 & wait"
# Ann's private resources have this name, and this text inside.
NAME, CONTENT = "hidden", "confidential"
VOLUME, IMAGE = f"{NAME}-data", f"{NAME}-image"
LEASE_REQUEST = {"devices": 1, "duration_ms": 60_000, "command": ["true"]}
# Valid bodies by the path's last segment, so that only ownership stands in a request's way.
BODIES = {
    "renew": {"more_ms": 60_000},
    "resize": {"devices": 1},
    "rename": {"name": "renamed"},
    "fork": {"name": "copy"},
    "save-image": {"name": "copy"},
    "restore": {"snapshot": 1},
    "mirror": {"url": None},
    "check": {"url": None},
    "update": {"health": {"path": "/"}},
    "rollback": {"revision": 1},
}
QUERIES = {
    "/v1/events": "?limit=1000&after=0&version=1000",
    "/v1/events/recent": "?limit=1000",
    "/v1/leases": "?status=pending,active,ended",
    "/v1/usage": "?by=user,lease",
}


class Member(Tenant):
    def __init__(self, admin, user, *flags):
        self.cluster, self.name, self.user = admin.cluster, admin.name, user
        made = read(admin, "member", "invite", user, *flags)
        self.token, self.token_id = made["token"], made["id"]
        self.env = {**admin.env, "HOLDFAST_TOKEN": self.token}
        self.project = Path(tempfile.mkdtemp(dir=self.cluster.root))

    def http(self, method, path, body=None):
        return self.cluster.http(method, path, body, token=self.token)

    def serve(self, name, *flags):
        self.ok("service", "create", name, "1xh100", "--health", "/", "--yes", *flags, "--", "sh", "-c", WEB)

    def add_key(self, *flags):
        call("ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", self.project / "key")
        self.ok("ssh-key", "add", self.project / "key.pub", *flags)

    @contextmanager
    def ssh(self, target, script):
        port = wait(lambda: self.cluster.view()["n0"]["host"].get("ssh"), "an SSH port")["port"]
        options = f"-Fnone -oBatchMode=yes -oUserKnownHostsFile=known -oIdentitiesOnly=yes -ikey -p{port} -n"
        (self.project / "known").write_text(f"* {json.loads(self.http('GET', '/v1/ssh')[1])['host_key']}\n")
        argv = ["ssh", *options.split(), f"{target}+{self.name}@{HOST}", script]
        with subprocess.Popen(argv, cwd=self.project, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            try:
                yield process
            finally:
                process.kill()


def read(who, *args):
    return json.loads(who.ok("--json", *args))


def is_disconnected(response):
    with pytest.raises((IncompleteRead, OSError)):
        response.read(6_000)
    return True


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add(*(flags := configure(cluster, settings=links.settings(cluster))))
        cluster.add(*flags, role="worker")
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def team(cluster):
    admin = Tenant(cluster, f"t{uuid.uuid4().hex[:8]}")
    yield admin, Member(admin, "ann@example.com"), Member(admin, "bob")
    for service in read(admin, "service", "list")["services"]:
        cluster.http("DELETE", f"/v1/services/{service['name']}", token=admin.token)
    cluster.reset()


def create_private_resources(ann):
    """Gives a member one of everything. Returns a running, an ended and a waiting lease."""
    ann.ok("volume", "create", VOLUME)
    ann.ok("workspace", "create", NAME, "1xh100", "--yes", f"-eTEXT={CONTENT}")
    ann.ok("image", "save", NAME, IMAGE)
    ann.serve(NAME, f"-eTEXT={CONTENT}")
    ann.ok("secret", "set", NAME, stdin=CONTENT.encode())
    ann.add_key("--name", NAME)
    ended = ann.start(f"echo {CONTENT} | tee out", "--output", "out")
    running = ann.start(f"echo {CONTENT}; {WEB}", "--port", 8000, "--volume", f"{VOLUME}:/mnt")
    ann.cluster.reaches(ended, "ended")
    ann.cluster.reaches(running, "active")
    return running, ended, ann.start(f"echo {CONTENT}", gpus="16xh100")


def test_no_route_reaches_a_colleagues_private_resources(cluster, team):
    admin, ann, bob = team
    leases = create_private_resources(ann)
    live = [lease["id"] for lease in read(ann, "leases")["leases"]]
    assert len(live) == 4
    private_text = re.compile("|".join([NAME, CONTENT, ann.user, *(rf"{lease}\b" for lease in [*live, *leases])]))
    values = dict.fromkeys(["service", "webhook"], NAME) | {
        "tenant": admin.name,
        "user": ann.user,
        "token": ann.token_id,
        "gpu": cluster.json("gpus")["gpus"][0]["id"],
        "port": "8000",
        "month": "current",
        "files": "scratch",
    }
    walked, routes_visible_to_owner = 0, set()
    for template, operations in json.loads(bob.http("GET", "/openapi.json")[1])["paths"].items():
        is_resource = re.match(r"/v1/(leases|workspaces|volumes|saved-images|services)/\{", template)
        for lease in {*live, *leases} if "{lease}" in template else [""]:
            name = VOLUME if "/volumes/" in template else IMAGE if "/saved-images/" in template else NAME
            given = {**values, "name": name, "lease": lease}
            path = re.sub(r"\{(\w+)\}", lambda found, given=given: given.get(found[1], "1"), template)
            for method in [method.upper() for method, operation in operations.items() if "security" in operation]:
                url = path + QUERIES.get(path, "") if method == "GET" else path
                action = path.removesuffix("/quote").rsplit("/", 1)[1]
                body = BODIES.get(action, {}) if method in ("POST", "PUT") else None
                status, text = bob.http(method, url, body)
                assert all(leak in url for leak in private_text.findall(text)), (method, url, text)
                assert status == 404 if is_resource else status < 500, (method, url, text)
                assert method == "GET" or status >= 400 or path == "/v1/session", (method, url, text)
                if method == "GET" and (own := ann.http(method, url))[0] == 200 and private_text.search(own[1]):
                    routes_visible_to_owner.add(template.rsplit("/", 1)[1])
                walked += 1
    assert walked > 200
    # The same walk finds the owner's resources.
    assert routes_visible_to_owner >= {
        "state",
        "queue",
        "gpus",
        "events",
        "recent",
        "logs",
        "files",
        "bill",
        "usage",
        "storage",
    }
    assert [lease["id"] for lease in read(ann, "leases")["leases"]] == live

    closed = ["invoices", "invoices/current", "sla", "webhooks", "subscriptions", "events?subscription=a&limit=1"]
    for path in [*closed, "state?at=5", "leases?at=5"]:
        assert json.loads(bob.http("GET", f"/v1/{path}")[1])["code"] == "administrator-only", path
    assert json.loads(bob.http("GET", "/v1/telemetry")[1])["readings"] == []
    jobs = [{"volumes": [{"source": VOLUME, "target": "/mnt"}]}, {"secrets": [NAME]}]
    for more in [{"resume_from": leases[1]}, {"from_workspace": NAME}, *({"job": job} for job in jobs)]:
        for path in ("/v1/leases", "/v1/previews"):
            assert bob.http("POST", path, LEASE_REQUEST | more)[0] in (404, 422), (path, more)
    assert "administrators" in ann.fails("share", "image", IMAGE)[1]
    for kind, name in {"workspace": NAME, "volume": VOLUME, "image": IMAGE, "service": NAME, "secret": NAME}.items():
        bob.fails("share", kind, name)
        (admin if kind == "image" else ann).ok("share", kind, name)
    ann.ok("release", leases[2])
    assert bob.run(f"echo ${NAME}", "--secret", NAME).strip() == CONTENT
    # A shared volume does not reveal the private lease that writes it.
    assert leases[0] not in bob.ok("--json", "volume", "show", VOLUME)
    for command in (["leases"], ["workspace", "list"], ["service", "show", NAME], ["show", leases[0]]):
        assert "ann@" in admin.ok(*command)


@pytest.mark.parametrize("zone", ["a", "b"], ids=["local", "relayed"])
def test_sessions_in_a_lease_end_with_its_sharing(cluster, team, zone):
    _, ann, bob = team
    cluster.reaches(lease := ann.start(f"echo up; {WEB}", "--port", 8000, "--zone", zone), "active")
    bob.add_key()
    with bob.ssh(lease, "true") as ssh:
        assert b"no workspace or running lease" in ssh.communicate(timeout=TIMEOUT)[0]
    ann.ok("share", "lease", lease)
    assert "only its owner" in bob.fails("unshare", "lease", lease)[1]
    commands = [["exec", lease, "--", "sh", "-c", IDLE], ["logs", "--follow", lease]]
    sessions = [cluster.spawn(*command, env=who.env) for who in (ann, bob) for command in commands]
    for session in sessions:
        session.expect("up\n")
    (visitor := Visitor(cluster.nodes[0], ticket(bob, lease))).sees("sha256")
    with bob.ssh(lease, IDLE) as ssh, visitor.open("/stream", {}) as stream:
        assert ssh.stdout.readline() == b"up\n"
        ann.ok("unshare", "lease", lease)
        assert b"no longer shared" in ssh.communicate(timeout=TIMEOUT)[0]
        assert is_disconnected(stream)
    assert all(session.process.wait(TIMEOUT) for session in sessions[2:])
    assert all(session.alive() for session in sessions[:2])
    assert visitor.get().status == 403


def test_an_event_stream_omits_colleagues(cluster, team):
    _, ann, bob = team
    stream = cluster.spawn("events", "--follow", "--after", "0", "--json", env=bob.env)
    stream.expect(bob.name)
    leases = [who.start("true") for who in (ann, bob)]
    stream.expect(leases[1])
    assert leases[0] not in stream.output()


def test_the_gateway_follows_a_services_sharing(cluster, team):
    _, ann, bob = team
    ann.serve("chat", "--access", "signed-in")
    host = Visitor(cluster.nodes[0], links.origin(read(ann, "service", "show", "chat")["host_url"]))

    def statuses(secret):
        shown = {"authorization": f"Bearer {secret}"}
        paths = [f"/services/{ann.name}/chat/", "/v1/models/chat", "/v1/files/1"]
        return {host.get(**shown).status, *(host.get(path, host=HOST, **shown).status for path in paths)}

    assert (statuses(ann.token), statuses(bob.token)) == ({200}, {404})
    assert "chat" not in host.get("/v1/models", host=HOST, authorization=f"Bearer {bob.token}").text
    ann.ok("share", "service", "chat")
    key = bob.ok("service", "key", "create", "chat").strip()
    browser = Visitor(cluster.nodes[0], json.loads(bob.http("POST", "/v1/services/chat/ticket")[1])["url"])
    assert statuses(bob.token) | statuses(key) | {browser.get().status} == {200}
    with host.open("/stream", {"x-api-key": key}) as by_key, browser.open("/stream", {}) as by_cookie:
        ann.ok("unshare", "service", "chat")
        assert is_disconnected(by_key)
        assert is_disconnected(by_cookie)
    assert (statuses(bob.token), statuses(key), browser.get().status) == ({404}, {401}, 401)


def test_a_shared_workspace_stays_its_owners(team):
    _, ann, bob = team
    ann.ok("workspace", "create", "dev", "1xh100", "--yes", f"-eTEXT={CONTENT}")
    ann.ok("share", "workspace", "dev")
    bob.ok("workspace", "stop", "dev")
    bob.ok("workspace", "start", "dev", "--yes", "-eONCE=1")
    assert bob.ok("exec", "dev", "--", "printenv", "ONCE") == "1\n"
    view = read(bob, "workspace", "show", "dev")
    assert (view["lease"]["owner"], view["request"]["environment"]) == (ann.user, {"TEXT": CONTENT})
    bob.ok("workspace", "stop", "dev")
    assert "only its owner" in bob.fails("workspace", "delete", "dev", "--yes")[1]
    ann.ok("workspace", "delete", "dev", "--yes")
    # Taking over the name does not reveal its history.
    bob.ok("workspace", "create", "dev", "1xh100", "--yes")
    assert CONTENT not in bob.http("GET", "/v1/events" + QUERIES["/v1/events"])[1]


def test_others_workspaces_claim_no_host_name(cluster, team):
    admin, ann, bob = team
    for member, name in [(ann, "git.example.test"), (bob, "own")]:
        member.ok("workspace", "create", name, "1xh100", "--yes")
    ann.ok("share", "workspace", "git.example.test")
    for who, names, hosts in [
        (admin, [], ["git.example.test.holdfast", "own.holdfast"]),
        (bob, [], ["own", "git.example.test.holdfast"]),
        (bob, ["git.example.test"], ["git.example.test"]),
    ]:
        assert re.findall("^Host (.*)", who.ok("ssh-config", *names), re.MULTILINE) == hosts
    ann.ok("exec", "git.example.test", "--", "touch", "hers")
    cluster.reaches(bob.start(IDLE, "--name", "git.example.test"), "active")
    (config := cluster.root / "ssh_config").write_text(bob.ok("ssh-config"))
    assert "hers" in call("ssh", "-F", config, "git.example.test.holdfast", "ls")


def test_sharing_grants_no_deletion(cluster, team):
    _, ann, bob = team
    cluster.reaches(lease := ann.start("echo 42 >result", "--output", "result"), "ended")
    ann.ok("share", "lease", lease)
    assert "only its owner" in bob.fails("storage", "delete", lease)[1]
    bob.ok("cp", f"{lease}:result", ".")
    assert read(ann, "storage", "delete", lease)["leases"] == [lease]


def test_limits_bind_one_member_and_usage_names_them(cluster, team):
    admin, ann, bob = team
    admin.ok("member", "set", "Ann@Example.com", "--gpus", 2, "--budget", 500)
    leases = [who.start(IDLE, gpus="2xh100") for who in (ann, bob)]
    for lease in leases:
        cluster.reaches(lease, "active")
    assert "limit leaves 0" in ann.fails(*run_args("true"))[1]
    assert "administrators" in ann.fails("member", "set", ann.user, "--gpus", "none")[1]
    [own] = read(ann, "member", "list")["members"]
    assert (own["status"], own["devices"], own["devices_max"], own["budget_micros"]) == ("active", 2, 2, 500_000_000)
    assert read(bob, "balance")["accounts"][0]["limits"] == []

    admin.ok("member", "set", ann.user, "--gpus", "none", "--budget", 0)
    cluster.reaches(leases[0], "ended")
    assert ann.fails(*run_args("true"))[0] == 73
    assert cluster.json("show", leases[1])["status"] == "active"
    assert "cannot run" not in admin.ok("balance")
    bob.ok("release", leases[1])
    bills = {view["owner"]: view["charged_micros"] for view in (cluster.reaches(lease, "ended") for lease in leases)}

    def usage(who):
        rows = read(who, "usage", "--by", "user")["rows"]
        return {row["group"]["user"]: row["amount_micros"] for row in rows if row["amount_micros"]}

    assert (usage(admin), usage(bob)) == (bills, {"bob": bills["bob"]})
    assert {one["user"]: one["spent_micros"] for one in read(admin, "member", "list")["members"]} == bills
    assert read(bob, "balance")["accounts"][0]["spent_micros"] == bills["bob"]
    admin.ok("member", "set", ann.user, "--budget", "none")
    assert ann.run("echo again", gpus="3xh100") == "again\n"


def test_a_closed_month_keeps_its_users():
    library = str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")))
    past = {"LD_PRELOAD": library, "FAKETIME": "-32d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    with Cluster(env=past) as cluster:
        node = cluster.add("--simulate", "2xh100")
        admin = Tenant(cluster, "lab", "--trusted")
        members = [Member(admin, user) for user in ("ann", "bob")]
        for member in members:
            member.run("true")
        month = read(admin, "usage")["month"]
        node.stop()
        for who in (cluster, admin, *members):
            del who.env["LD_PRELOAD"]
        node.start()
        wait(lambda: cluster.cli("cluster", "set-time", "--yes").returncode == 0, "the date to be confirmed")
        wait(lambda: read(admin, "usage", "--month", month)["is_final"], "the month to close")
        for who, users in [(admin, ["ann", "bob"]), (members[1], ["bob"])]:
            rows = read(who, "usage", "--month", month, "--by", "user")["rows"]
            assert [row["group"]["user"] for row in rows if row["amount_micros"]] == users


def test_removal_ends_access_and_leaves_the_workloads(cluster, team):
    admin, _, bob = team
    cluster.reaches(lease := bob.start(IDLE), "active")
    bob.add_key()
    (shell := cluster.spawn("exec", lease, "--", "sh", "-c", IDLE, env=bob.env)).expect("up\n")
    with bob.ssh(lease, IDLE) as ssh:
        assert ssh.stdout.readline() == b"up\n"
        admin.ok("member", "remove", "bob")
        assert ssh.wait(TIMEOUT)
    assert shell.process.wait(TIMEOUT)
    assert bob.http("GET", "/v1/leases")[0] == 401
    assert "no member is named" in admin.fails("member", "set", "bob", "--gpus", 1)[1]
    assert read(Member(admin, "bob"), "show", lease)["status"] == "active"


def test_an_administrator_sees_and_transfers_what_a_removed_member_owns(cluster, team):
    admin, ann, bob = team
    cluster.reaches(lease := bob.start(IDLE), "active")
    bob.ok("volume", "create", "results")
    admin.ok("member", "remove", "bob")
    owned = wait(lambda: (found := read(admin, "member", "resources", "bob"))["spent_micros"] and found, "a charge")
    assert {(one["name"], one["devices"]) for one in owned["resources"]} == {(lease, 1), ("results", 0)}
    ann.fails("member", "transfer", "bob", ann.user)
    admin.ok("member", "transfer", "bob", ann.user)
    assert read(ann, "show", lease)["owner"] == read(ann, "volume", "show", "results")["owner"] == ann.user
    left = read(admin, "member", "resources", "bob")
    assert left["resources"] == [] and left["spent_micros"] >= owned["spent_micros"]


def test_a_removed_members_workspace_does_not_start_with_their_secret(team):
    admin, _, bob = team
    bob.ok("secret", "set", "KEY=value")
    bob.ok("workspace", "create", "dev", "1xh100", "--secret=KEY", "--yes")
    admin.ok("member", "remove", "bob")
    admin.ok("workspace", "stop", "dev")
    assert "its owner was removed" in admin.fails("workspace", "start", "dev", "--yes")[1]
    admin.ok("workspace", "start", "dev", "--reset", "secret", "--yes")
    assert admin.ok("exec", "dev", "--", "sh", "-c", "echo [${KEY:-}]") == "[]\n"


def test_a_transfer_keeps_a_jobs_secret_and_reports_what_it_has_moved(cluster, team):
    admin, ann, bob = team
    bob.ok("secret", "set", "KEY=value")
    cluster.reaches(plain := bob.start(IDLE), "active")
    cluster.reaches(lease := bob.start(IDLE, "--secret=KEY"), "active")
    _, error = admin.fails("member", "transfer", "bob", ann.user)
    for text in (f"{plain} now belongs to", f"not transferred: {lease}", "the same secret KEY"):
        assert text in error
    admin.ok("share", "secret", "KEY/bob")
    admin.ok("member", "set", ann.user, "--budget", "0")
    assert "budget left" in admin.fails("member", "transfer", "bob", ann.user)[1]
    admin.ok("member", "set", ann.user, "--budget", "none")
    admin.ok("member", "transfer", "bob", ann.user)
    assert read(ann, "show", lease)["owner"] == ann.user


def test_tokens_names_and_addresses(cluster, team):
    admin, ann, _ = team
    for role in ("tenant", "read-only", "subscriber", "operator", "worker"):
        assert ann.fails("token", "create", "--role", role)[0] == 77
    issued = {"HOLDFAST_TOKEN": cluster.json("member", "invite", "研发 1/a", "--tenant", admin.name)["token"]}
    own = {"HOLDFAST_TOKEN": cluster.ok("token", "create", "--role", "member", env=issued).strip()}
    assert [one["user"] for one in cluster.json("member", "list", env=own)["members"]] == ["研发 1/a"]
    for name in ("", "a\x1b[2Jb", "a" * 1000):
        assert admin.fails("member", "invite", name)[0] in (64, 65)
    assert "not isolated" in cluster.cli("member", "invite", "carol").stderr
    for who, tenant, status in [(admin, admin.name, 200), (admin, "default", 403), (ann, admin.name, 403)]:
        assert cluster.http("PUT", f"/v1/tenants/{tenant}/address", {"address": "A"}, token=who.token)[0] == status
