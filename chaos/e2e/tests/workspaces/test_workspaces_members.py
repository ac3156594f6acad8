"""Members' secrets, and what their sandboxes have in common on one node."""

import copy
import json
import tempfile
import uuid
from pathlib import Path

import pytest

import origins
import services
from cluster import Cluster
from tenancy import Tenant, await_sandboxes, configure, run_args
from test_buckets import Bucket, sign_in
from test_workspaces_mirrors import await_mirror, restored, save


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add(*configure(cluster, workloads="snapshot_interval_ms = 1000"))
        await_sandboxes(cluster)
        yield cluster


def request(caller, method, path, body):
    status, text = caller.cluster.http(method, f"/v1/{path}", body, token=caller.token)
    assert status < 300, text
    return json.loads(text)


def share(owner, kind, name):
    request(owner, "PUT", "shares", {"kind": kind, "name": name, "shared": True})


@pytest.fixture
def team(cluster):
    """An administrator, and the members `one@example.com` and `two`."""
    team = [admin := Tenant(cluster, f"t{uuid.uuid4().hex[:8]}")]
    for user in ("one@example.com", "two"):
        request(admin, "PUT", f"members/{user}", {})
        team.append(member := copy.copy(admin))
        member.token = request(admin, "POST", f"members/{user}/tokens", {})["token"]
        member.env = admin.env | {"HOLDFAST_TOKEN": member.token}
        member.project = Path(tempfile.mkdtemp(dir=cluster.root))
    yield team
    cluster.reset()


def test_each_member_has_secrets_of_their_own(team):
    admin, one, two = team
    echo = run_args("printf $KEY", "--secret", "KEY")
    admin.ok("secret", "set", "KEY", "tenant")
    one.ok("secret", "set", "KEY", "first")
    assert (admin.ok(*echo), one.ok(*echo)) == ("tenant", "first")
    assert "KEY" not in two.ok("secret", "list", "--json")
    assert "secret set" in two.fails(*echo)[1]
    two.fails("secret", "remove", "KEY")
    assert "only its owner" in two.fails("secret", "remove", "KEY", "--user", "one@example.com")[1]
    share(one, "secret", "KEY")
    assert two.ok(*echo) == "first"
    two.ok("secret", "set", "KEY", "second")
    assert two.ok(*echo) == "second"
    listed = json.loads(admin.ok("secret", "list", "--json"))
    assert (listed["secrets"], [view["owner"] for view in listed["owned"]]) == (["KEY"], ["one@example.com", "two"])
    assert "one@example.com" in admin.ok("secret", "list")
    admin.ok("secret", "remove", "KEY", "--user", "one@example.com")
    two.ok("secret", "remove", "KEY")
    assert admin.ok("secret", "list") == "KEY\n"
    share(admin, "secret", "KEY")
    assert one.ok(*echo) == "tenant"


def test_a_fork_does_not_ask_for_the_secrets_that_a_colleague_named(team):
    _, one, two = team
    for member in (one, two):
        member.ok("secret", "set", "KEY", "private")
    one.ok("workspace", "create", "dev", "1xh100", "--yes", "--secret", "KEY")
    one.ok("exec", "dev", "--", "touch", "file")
    one.ok("workspace", "stop", "dev")
    share(one, "workspace", "dev")
    two.ok("workspace", "fork", "dev", "copy")
    two.ok("workspace", "start", "copy", "--yes")
    assert two.ok("exec", "copy", "--", "sh", "-c", "ls file; echo ${KEY-unset}") == "file\nunset\n"


def test_sandboxes_share_no_cache_files_processes_or_ports(team, cluster):
    admin, one, two = team
    admin.run("touch /holdfast/cache/admin")
    server = "busybox httpd -p 127.0.0.1:8123 -h /tmp"
    lease = one.start(f"touch /holdfast/cache/one /tmp/one /dev/shm/one; {server} && echo ready; exec sleep 600")
    cluster.prints(lease, "ready")
    assert two.run(f"find /holdfast/cache /tmp /dev/shm -type f; grep -x sleep /proc/*/comm; {server}") == ""
    assert (one.run("ls /holdfast/cache"), admin.run("ls /holdfast/cache")) == ("one\n", "admin\n")
    one.ok("cp", f"{lease}:/holdfast/cache/one", ".")
    share(one, "lease", lease)
    two.ok("cp", f"{lease}:/tmp/one", ".")
    two.fails("cp", f"{lease}:/holdfast/cache/one", "copy")

    one.ok("workspace", "create", "dev", "1xh100", "--yes")
    one.ok("workspace", "stop", "dev")
    share(one, "workspace", "dev")
    two.ok("workspace", "start", "dev", "--yes")
    assert two.ok("exec", "dev", "--", "ls", "/holdfast/cache") == ""


def test_a_cached_model_is_only_for_the_member_who_downloaded_it(team):
    _, one, two = team
    with origins.serve() as hub:
        commit = hub.commit({"config.json": b"{}", "model.safetensors": b"weights"}, hub)
        flags = [*hub.flags, f"--env=HOLDFAST_MODELS=lab/tiny@{commit}"]
        script = "cat /holdfast/cache/huggingface/hub/*/snapshots/*/model.safetensors"
        one.ok("secret", "set", "HF_TOKEN", "first")
        assert one.run(script, *flags, "--secret", "HF_TOKEN") == "weights"
        assert "Bearer first" in hub.tokens
        hub.routes.clear()
        assert one.run(script, *flags) == "weights"
        assert "cannot download" in two.fails(*run_args(script, *flags))[1]


def test_a_private_image_needs_the_members_own_login(team, cluster, tmp_path):
    admin, one, two = team
    with services.registry(tmp_path, private=True) as registry:
        reference = registry.push(services.build_image(tmp_path, "private"), "team/private:1")
        assert "USER:PASSWORD@HOST" in one.fails("secret", "set", "REGISTRY_AUTH", "nonsense")[1]
        one.ok("secret", "set", "REGISTRY_AUTH", login := f"{services.LOGIN}@{registry.address}")
        cluster.prints(lease := one.start("cat /marker; echo", "--image", reference), "private")
        admin.ok("secret", "set", "REGISTRY_AUTH", login)
        pinned = cluster.json("show", lease)["job"]["image"]["pinned"]
        assert "REGISTRY_AUTH" in two.fails(*run_args("true", "--image", pinned))[1]
    # Nor during an outage, when nodes fall back on what they have.
    assert two.fails(*run_args("true", "--image", reference))[0] == 65
    assert one.run("cat /marker", "--image", reference) == "private"


def test_buckets_and_mirrors_use_the_owners_keys(team, tmp_path):
    admin, one, two = team
    with services.s3(tmp_path) as endpoint:
        url = (bucket := Bucket(endpoint)).url
        sign_in(one, endpoint)
        bucket.put("in", b"text")
        # The tenant's settings are not combined with a member's key.
        admin.ok("secret", "set", "AWS_SESSION_TOKEN", "not valid\nin a header")
        share(admin, "secret", "AWS_SESSION_TOKEN")
        one.run("cp in out", "--input", f"{url}/in:in", "--output", f"out:{url}/out")
        assert bucket.get("out") == b"text"
        one.ok("volume", "create", "data", "--mirror", mirror := f"{url}/mirror")
        save(one, {"file": b"text"})
        await_mirror(one)
        assert "file" in restored(one, mirror)
        sign_in(admin, endpoint)
        assert "set AWS_ACCESS_KEY_ID" in two.fails("volume", "create", "copy", "--from", mirror)[1]
        assert "a colleague's" in two.fails("volume", "create", "other", "--mirror", mirror)[1]
