"""The commands and routes of workspaces, volumes and saved images."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, new_request_id, wait
from tenancy import Tenant, await_sandboxes, configure, run_args
from workspace import Workspace

DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def pair():
    """No periodic snapshot is taken, so fresh files prove a requested one."""
    with Cluster() as cluster:
        flags = configure(cluster, workloads="snapshot_interval_ms = 3600000")
        for role in ("replica", "worker"):
            cluster.add(*flags, role=role).serve_flags = flags
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def user(pair):
    yield Tenant(pair, f"t{next(pair.numbers)}")
    pair.reset()


def request(user, method, path, body=None, **options):
    status, text = user.cluster.http(method, path, body, **{"token": user.token, **options})
    return status, json.loads(text)


def test_a_start_repeats_the_last_one_and_flags_override_it(user, image_archive):
    user.ok("secret", "set", "KEY", stdin=b"hidden")
    user.ok("volume", "create", "data")
    dev = Workspace(user)
    options = ["-e", "A=1", "--secret", "KEY", "-v", "data:/data", "--port", "8000", "--zone", "b"]
    printed = dev.do("create", "2xh100", "--image", image_archive, *options)
    assert all(text in printed for text in ("n1 in zone b", "holdfast ssh dev", "holdfast open dev 8000", "in 7d"))
    dev.sh("echo kept >/data/note; killall sleep python cat tail || true")
    dev.do("fork", "saved")
    assert "resume from snapshot" in user.ok("show", "dev")
    user.ok("renew", "dev", "--for", "1d")
    assert dev.view()["lease"]["duration_ms"] == 8 * DAY_MS
    assert dev.do("stop") == dev.do("stop")
    assert "workspace dev is stopped" in user.fails("exec", "dev", "--", "true")[1]
    user.ok("logs", "dev")
    assert json.loads(user.ok("--json", "show", "dev"))["id"] == dev.view()["last_lease"]
    job = user.start("sleep 600", "--name", "dev")
    assert json.loads(user.ok("--json", "show", "dev"))["id"] == job
    assert "workspace dev is stopped" in user.fails("ssh", "dev", "true")[1]
    user.ok("release", job)
    wait(lambda: json.loads(user.ok("--json", "show", job))["status"] == "ended", "the job to end")

    assert "no GPU" in dev.do("start", "--no-gpu", "-e", "B=2")
    dev.do("stop", "--detach")
    dev.do("start")
    assert dev.sh("echo $A $B $KEY; cat /data/note") == "1 2 hidden\nkept\n"
    view = dev.view()
    assert (view["gpus"], view["links"][0]["port"], view["request"].get("zones")) == ("2xh100", 8000, None)

    dev.do("stop")
    dev.do("start", "1xh100", "--reset", "env,volume,secret,port", "-e", "B=3")
    assert dev.sh("echo $A $B $KEY; test ! -e /data/note") == "3\n"
    assert (dev.view()["gpus"], dev.view()["links"]) == ("1xh100", [])


def test_retries_have_one_effect_and_a_rejected_create_has_none(user):
    for wrong in ({"devices": 9}, {"job": {"secrets": ["NONE"]}}, {"templates": ["none"]}, {"nodes": 2}, {"gpus": 1}):
        assert request(user, "POST", "/v1/workspaces", {"name": "dev", "devices": 1, **wrong})[0] in (400, 404, 422)
        assert request(user, "GET", "/v1/workspaces/dev")[0] == 404

    def at_once(path, body, ids):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda one: request(user, "POST", path, body, request_id=one), ids))

    spec, once = {"name": "dev", "devices": 1}, new_request_id()
    first, *copies = at_once("/v1/workspaces", spec, [once] * 4)
    assert (first[0], copies) == (201, [first] * 3)
    assert request(user, "POST", "/v1/workspaces", spec)[1]["detail"] == "workspace dev already exists"
    (dev := Workspace(user)).do("stop")
    assert at_once("/v1/workspaces", spec, [once]) == [first]
    assert dev.view()["state"] == "stopped"
    starts = dict(at_once("/v1/workspaces/dev/start", {}, [None, None]))
    assert f"already started as {starts[201]['lease']}" in starts[409]["detail"]


def test_one_lease_writes_a_volume_and_readers_get_its_newest_files(user):
    user.ok("volume", "create", "data")
    data = Workspace(user, "data", "volume")
    user.run("echo one >/data/note", "-v", "data:/data")
    first = data.reaches("available")["snapshot"]["id"]
    writer = user.start("echo two >/data/note; echo ready; sleep 600", "-v", "data:/data")
    user.cluster.prints(writer, "ready")
    assert f"{writer} writes to it" in user.fails(*run_args("true", "-v", "data:/data"))[1]
    for verb in (["delete", "data", "--yes"], ["restore", "data", first]):
        assert "is in use" in user.fails("volume", *verb)[1]
    reader = "cat /in/note; ! touch /in/new"
    assert user.run(reader, "-v", "data:/in:ro") == "two\n"
    assert user.run(reader, "-v", "data:/in", "--nodes", 2, gpus="2xh100").count("two") == 2
    user.ok("release", writer)
    second = data.reaches("available")["snapshot"]["id"]

    assert f"previous files are snapshot {second}" in data.do("restore", first)
    assert user.run(reader, "-v", "data:/in:ro") == "one\n"
    assert "current files" in user.fails("volume", "delete-snapshot", "data", first, "--yes")[1]
    data.do("delete-snapshot", second, "--yes")
    user.run("echo three >/data/note", "-v", "data:/data")
    data.reaches("available")
    data.do("delete-snapshot", "--all", "--yes")
    assert [one["current"] for one in json.loads(data.do("snapshots", "--json"))["snapshots"]] == [True]
    stored = json.loads(user.ok("--json", "storage", "show"))
    assert stored["leases"] == []
    assert stored["volumes"][0]["snapshot_bytes"] == stored["volume_bytes"] == data.view()["billed_bytes"] > 0
    assert "--yes" in user.fails("volume", "delete", "data")[1]
    data.do("delete")
    assert "there is no volume data" in user.fails(*run_args("true", "-v", "data:/data"))[1]


@pytest.mark.parametrize("kind", ["workspace", "volume"])
def test_an_unknown_name_suggests_the_tenant_flag_only_to_operators(user, kind):
    assert "pass --tenant" in str(user.cluster.cli(kind, "show", "absent").stderr)
    assert "--tenant" not in user.fails(kind, "show", "absent")[1]


def test_jobs_and_forks_get_a_private_copy_of_a_running_workspace(user, image):
    (dev := Workspace(user)).do("create", "1xh100", "--image", image)
    dev.sh("echo code >train; echo package >/installed")
    (user.project / "local").write_text("uploaded\n")
    script = "cat train /installed; test ! -e local && rm train /installed"
    assert user.run(script, "--from", "dev") == "code\npackage\n"
    assert user.run(script, "--from", "dev", "--nodes", 2, gpus="2xh100").count("package") == 2
    assert user.run("cat train local", "--from", "dev", "--upload") == "code\nuploaded\n"
    assert dev.sh("cat train /installed; echo newer >train") == "code\npackage\n"
    assert json.loads(dev.do("fork", "experiment", "--json"))["state"] == "stopped"
    (fork := Workspace(user, "experiment")).do("start")
    assert fork.sh("cat train /installed") == "newer\npackage\n"


def test_a_saved_image_outlives_its_workspace_in_jobs_workspaces_and_services(user, image_archive):
    user.ok("volume", "create", "data")
    (dev := Workspace(user)).do("create", "1xh100", "--image", image_archive, "-v", "data:/data")
    dev.sh("echo package >/installed; echo weights >/data/model")
    assert "the catalog has" in user.fails("image", "save", "dev", "pytorch")[1]
    user.ok("image", "save", "dev", "mine")
    dev.do("stop")
    dev.do("delete")
    assert "mine" in user.ok("image", "list")
    assert user.run("cat /installed; rm /installed", "--image", "mine") == "package\n"
    dev.do("create", "1xh100", "--image", "mine")

    server = ["sh", "-c", "echo $V $(cat /installed /data/model); exec httpd -f -p $PORT"]
    flags = ["--image", "mine", "-v", "data:/data", "--yes", "--wait"]
    user.ok("service", "create", "web", "1xh100", *flags, "--", *server)
    user.ok("service", "update", "web", "-e", "V=second", "--wait")
    wait(lambda: "second package weights" in user.ok("service", "logs", "web"), "the second revision")
    assert "service web mounts it" in user.fails("image", "delete", "mine", "--yes")[1]
    assert request(user, "DELETE", "/v1/services/web")[0] == 200
    wait(lambda: not user.cli("image", "delete", "mine", "--yes").returncode, "the service to end")
    assert dev.sh("cat /installed") == "package\n"


def test_only_its_tenant_sees_a_workspace_and_its_variables(pair, user):
    Workspace(user, "private").do("create", "1xh100", "-e", "PASSWORD=sesame")
    other, reader = Tenant(pair, "other").token, pair.token("read-only", "--tenant", user.name)
    for path in ("/v1/workspaces", "/v1/events?from=start&version=20&type=fields-set&limit=1000"):
        texts = [pair.http("GET", path, token=token)[1] for token in (user.token, reader, other)]
        seen = [[word in text for word in ('"private"', "PASSWORD", "sesame")] for text in texts]
        assert seen == [[True] * 3, [True, True, False], [False] * 3]
    for method, suffix in (("GET", ""), ("POST", "/stop"), ("DELETE", "")):
        path = f"/v1/workspaces/private{suffix}"
        assert pair.http(method, path, token=other)[0] == 404
        assert pair.http(method, f"{path}?tenant={user.name}", token=other)[0] == 403
    assert "is stopped" in pair.ok("workspace", "stop", "private", "--tenant", user.name)


def test_the_default_duration_ends_before_a_reservation(pair, user):
    pair.ok("reserve", "16xh100", "--from", "2d", "--for", "1h", "--yes")
    assert "before a reservation" in (dev := Workspace(user)).do("create", "1xh100")
    assert 1.99 < dev.view()["lease"]["duration_ms"] / DAY_MS < 2
    pair.ok("unreserve", pair.json("reservations")["reservations"][0]["id"])


def test_a_fork_waits_for_a_slow_snapshot(user):
    (dev := Workspace(user)).do("create", "1xh100", "--zone", "b")
    dev.sh("echo newest >note")
    fork, once = ("POST", "/v1/workspaces/dev/fork", {"name": "copy"}), new_request_id()
    (daemon := dev.node().daemon.process).send_signal(signal.SIGSTOP)
    try:
        assert request(user, *fork, request_id=once)[1]["code"] == "snapshot-pending"
    finally:
        daemon.send_signal(signal.SIGCONT)
    wait(lambda: request(user, *fork, request_id=once)[0] == 201, "the fork")
    assert user.run("cat note", "--from", "copy") == "newest\n"


def test_stop_and_fork_fail_while_the_newest_files_are_on_a_lost_node(user):
    (dev := Workspace(user)).do("create", "1xh100", "--zone", "b")
    dev.sh("echo newest >note")
    (node := dev.node()).stop(signal.SIGKILL)
    code, error = user.fails("workspace", "stop", "dev")
    assert code == 70
    assert "node n1 is lost with the newest files; the saved files are from" in error
    assert "when that node returns" in error and "--no-gpu" not in error
    assert "cannot take a snapshot" in user.fails("workspace", "fork", "dev", "copy")[1]
    node.start()
    dev.reaches("stopped")
    assert user.run("cat note", "--from", "dev") == "newest\n"
