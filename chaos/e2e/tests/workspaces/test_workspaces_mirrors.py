"""Mirrors of volumes and workspaces, against a real S3 server."""

import os
import signal
import uuid
from contextlib import contextmanager

import pytest

import services
from cluster import TIMEOUT, Cluster, Node, wait
from tenancy import Tenant, await_sandboxes, configure
from test_buckets import Bucket, sign_in, stalling_proxy
from test_workspaces_files import fetch, listing, show, write

CHANGE = """
    mkdir /opt; echo data >/opt/a; ln /opt/a /opt/b; ln -s /opt/a link; chown 7:8 /opt/a; chmod 4750 /opt/a
    rm /marker; mkfifo /tmp/pipe; truncate -s 9M hole
"""
DESCRIBE = "stat -c '%N %F %a %u %g %h %s %Y' /opt/* link hole /tmp/pipe; cat link; ls /; echo $FROM_IMAGE $COLOUR"


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with services.s3(tmp_path_factory.mktemp("s3")) as url:
        yield url


@pytest.fixture
def bucket(endpoint):
    return Bucket(endpoint)


@contextmanager
def new_cluster(endpoint, backup=None, egress=True):
    """Yields the tenant of a cluster of one node."""
    with Cluster() as cluster:
        flags = configure(cluster, egress, workloads="snapshot_interval_ms = 1000")
        if backup:
            cluster.nodes.append(Node(cluster, "restored", {}))
            cluster.nodes[0].start("cluster", "restore", backup, *flags)
        else:
            cluster.add(*flags)
        await_sandboxes(cluster)
        sign_in(tenant := Tenant(cluster, "lab"), endpoint)
        yield tenant


def await_mirror(tenant, *which):
    def is_current():
        view = show(tenant, *which)
        return view["snapshot"] and (view["mirrored"] or {}).get("snapshot") == view["snapshot"]["id"]

    try:
        wait(is_current, "the mirror")
    except TimeoutError as error:
        error.add_note(str(show(tenant, *which)))
        raise


def await_error(tenant):
    return wait(lambda: (show(tenant)["mirrored"] or {}).get("error"), "the mirror to fail")


def save(tenant, files):
    write(tenant.project, files)
    tenant.ok("cp", ".", "data:")


def restored(tenant, url):
    tenant.ok("volume", "create", name := f"v{uuid.uuid4().hex[:8]}", "--from", url)
    return listing(fetch(tenant, f"{name}:"))


def sizes(bucket):
    return {found["Key"]: found["Size"] for found in bucket.client.list_objects_v2(Bucket=bucket.name)["Contents"]}


def test_copies_are_packed_incremental_and_collected(endpoint, bucket):
    bucket.put("packs/notes", b"the tenant's")
    with new_cluster(endpoint) as tenant:
        tenant.ok("volume", "create", "data", "--mirror", bucket.url)
        save(tenant, {"big": os.urandom(30 << 20)} | {f"small/{n}": os.urandom(100) for n in range(2000)})
        await_mirror(tenant)
        assert len(first := sizes(bucket)) < 12
        save(tenant, {"small/7": b"changed"})
        await_mirror(tenant)
        assert sum(size for key, size in sizes(bucket).items() if key not in first) < 500_000
        for content in (b"1", b"2"):
            save(tenant, {"big": content})
            await_mirror(tenant)
        assert sum(sizes(bucket).values()) < 2 << 20 and bucket.get("packs/notes")
        assert restored(tenant, bucket.url) == listing(tenant.project)

        tenant.ok("secret", "set", "AWS_SECRET_ACCESS_KEY", "wrong")
        assert "403" in tenant.fails("volume", "create", "other", "--mirror", f"{bucket.url}/other")[1]
        save(tenant, {"big": b"3"})
        assert "403" in await_error(tenant) and "failing" in tenant.ok("volume", "show", "data")
        sign_in(tenant, endpoint)
        await_mirror(tenant)

        assert "is the mirror of volume data" in tenant.fails("volume", "create", "other", "--mirror", bucket.url)[1]
        tenant.ok("volume", "mirror", "data", "--off")
        assert show(tenant)["mirror"] is None
        tenant.ok("volume", "delete", "data", "--yes")
        assert "--from" in tenant.fails("volume", "create", "data", "--mirror", bucket.url)[1]
        assert restored(tenant, bucket.url) == listing(tenant.project)


@pytest.mark.parametrize("source", ["image", "image_archive"])
def test_a_workspace_outlives_its_cluster(endpoint, bucket, tmp_path, request, source):
    url, image = f"{bucket.url}/dev", request.getfixturevalue(source)
    with new_cluster(endpoint) as tenant:
        flags = ["--image", image, "--mirror", url, "--env=COLOUR=red", "--secret=AWS_ACCESS_KEY_ID"]
        tenant.ok("workspace", "create", "dev", "1xh100", *flags, "--yes")
        expected = tenant.ok("exec", "dev", "--", "sh", "-ec", CHANGE + DESCRIBE)
        await_mirror(tenant, "dev", "workspace")
        tenant.ok("workspace", "stop", "dev")
        await_mirror(tenant, "dev", "workspace")
        tenant.cluster.ok("cluster", "backup", tmp_path / "backup")
    with new_cluster(endpoint) as tenant:
        assert "mirror of a workspace" in tenant.fails("volume", "create", "data", "--from", url)[1]
        assert b"pass --secret again" in tenant.cli("workspace", "create", "idle", "--from", url).stderr
        assert show(tenant, "idle", "workspace")["state"] == "stopped"
        tenant.ok("workspace", "create", "new", "1xh100", "--from", url, "--yes")
        assert tenant.ok("exec", "new", "--", "sh", "-ec", DESCRIBE + "$AWS_ACCESS_KEY_ID") == expected
    with new_cluster(endpoint, tmp_path / "backup") as tenant:
        assert "mirror" in tenant.fails("workspace", "start", "dev", "--yes")[1]
        tenant.ok("workspace", "restore", "dev", "--from", url)
        tenant.ok("workspace", "start", "dev", "--yes")
        assert tenant.ok("exec", "dev", "--", "sh", "-ec", DESCRIBE) == expected
        await_mirror(tenant, "dev", "workspace")


def test_a_mirror_follows_a_rename_and_a_change_of_image(endpoint, bucket, image, image_archive):
    with new_cluster(endpoint) as tenant:
        tenant.ok("workspace", "create", "dev", "1xh100", "--image", image, "--mirror", bucket.url, "--yes")
        tenant.ok("exec", "dev", "--", "touch", "note", "/installed")
        tenant.ok("workspace", "stop", "dev")
        tenant.ok("workspace", "rename", "dev", "lab")
        tenant.ok("workspace", "start", "lab", "--image", image_archive, "--yes")
        tenant.ok("workspace", "stop", "lab")
        await_mirror(tenant, "lab", "workspace")
        tenant.ok("workspace", "create", "copy", "1xh100", "--from", bucket.url, "--yes")
        assert show(tenant, "copy", "workspace")["image"] == "image.tar"
        assert tenant.ok("exec", "copy", "--", "sh", "-c", "ls note /installed; true") == "note\n"


def test_a_restore_continues_a_mirror_made_just_after_a_change_of_image(endpoint, bucket, image, image_archive):
    with new_cluster(endpoint) as tenant:
        tenant.ok("workspace", "create", "dev", "1xh100", "--image", image, "--yes")
        tenant.ok("exec", "dev", "--", "touch", "note", "/installed")
        tenant.ok("workspace", "stop", "dev")
        tenant.ok("workspace", "start", "dev", "--image", image_archive, "--yes")
        changed = show(tenant, "dev", "workspace")["snapshot"]["id"]
        tenant.ok("workspace", "fork", "dev", "early", f"--snapshot={changed}")
        tenant.ok("workspace", "mirror", "early", bucket.url)
        await_mirror(tenant, "early", "workspace")
        tenant.ok("workspace", "delete", "early", "--yes")
        tenant.ok("workspace", "create", "copy", "--from", bucket.url)
        tenant.ok("workspace", "mirror", "copy", bucket.url)
        await_mirror(tenant, "copy", "workspace")


def test_another_cluster_never_destroys_a_mirror(endpoint, bucket):
    with new_cluster(endpoint) as first, new_cluster(endpoint) as second:
        for tenant in (first, second):
            tenant.ok("volume", "create", "data", "--mirror", bucket.url)
        save(first, {"file": os.urandom(1 << 20)})
        await_mirror(first)
        original, keys = listing(first.project), bucket.keys()
        save(second, {"file": b"unrelated"})
        assert "another volume or cluster" in await_error(second) and bucket.keys() == keys

        second.ok("volume", "restore", "data", "--from", bucket.url)
        for content in (b"1", b"2", b"3"):
            await_mirror(second)
            save(second, {"file": content})
        await_mirror(second)
        save(first, {"file": b"diverged"})
        assert "another volume or cluster" in await_error(first)
        assert restored(first, bucket.url) == listing(second.project)
        assert restored(second, f"{bucket.url}/{keys[0]}") == original


def test_a_damaged_or_forbidden_mirror_creates_nothing(endpoint, bucket):
    create = ["volume", "create", "copy", "--from", bucket.url]
    with new_cluster(endpoint) as tenant:
        assert "no complete mirror" in tenant.fails(*create)[1]
        tenant.ok("volume", "create", "data", "--mirror", bucket.url)
        save(tenant, {"file": os.urandom(3 << 20)})
        await_mirror(tenant)
        bucket.client.delete_object(Bucket=bucket.name, Key=bucket.keys()[-1])
        old = set(bucket.keys())
        tenant.ok("volume", "mirror", "data", bucket.url)
        await_mirror(tenant)
        sign_in(other := Tenant(tenant.cluster, "other", "--storage", "1MiB"), endpoint)
        assert "storage quota" in other.fails(*create)[1]
        tenant.cluster.ok("tenant", "set", "other", "--storage", "1GiB")
        listed = bucket.keys()
        for key in (key for key in listed if "packs" in key or key not in old):
            intact = bucket.get(key)
            for damaged in (b"x" * 8 + intact[8:], intact[:-8] + b"x" * 8, intact[:-1]):
                bucket.put(key, damaged)
                assert "the mirror is damaged" in other.fails(*create)[1]
            bucket.put(key, intact)
        assert "copy" not in other.ok("volume", "list")
        assert restored(other, bucket.url) == listing(tenant.project)
    with new_cluster(endpoint, egress=False) as tenant:
        assert "egress policy" in tenant.fails(*create)[1]


def test_a_mirror_gives_no_access_to_its_image(endpoint, bucket, tmp_path):
    with services.registry(tmp_path, private=True) as registry, new_cluster(endpoint) as tenant:
        image = registry.push(services.build_image(tmp_path, "private"), "team/private:1")
        tenant.ok("secret", "set", "REGISTRY_AUTH", f"{services.LOGIN}@{registry.address}")
        tenant.ok("workspace", "create", "dev", "1xh100", "--image", image, "--mirror", bucket.url, "--yes")
        tenant.ok("workspace", "stop", "dev")
        await_mirror(tenant, "dev", "workspace")
        sign_in(other := Tenant(tenant.cluster, "other"), endpoint)
        assert "cannot use the mirror's image" in other.fails("workspace", "create", "copy", "--from", bucket.url)[1]
        tenant.ok("workspace", "create", "copy", "--from", bucket.url)


@pytest.mark.parametrize("delayed", ["PUT manifests", "DELETE packs"])
def test_a_stale_nodes_delayed_request_does_no_harm(tenant, rental, endpoint, bucket, delayed):
    method, directory = delayed.split()
    start, contents = f"{method} /{bucket.name}/{directory}/".encode(), [os.urandom(1 << 20) for _ in range(3)]
    tenant.ok("volume", "create", "data")
    sign_in(tenant, endpoint)
    tenant.ok("volume", "mirror", "data", bucket.url)
    for content in contents[:2]:
        save(tenant, {"file": content})
        await_mirror(tenant)
    with stalling_proxy(endpoint, lambda data: data.startswith(start)) as (proxy, held, go, done):
        sign_in(tenant, proxy)
        save(tenant, {"file": contents[2]})
        assert held.wait(TIMEOUT)
        sign_in(tenant, endpoint)
        [stale] = [node for node in rental.nodes if node.name == show(tenant)["snapshot"]["replicas"][0]]
        stale.stop(signal.SIGKILL)
        await_mirror(tenant)
        # This is the data that the stale node is deleting.
        save(tenant, {"file": contents[0]})
        await_mirror(tenant)
        go.set()
        assert done.wait(TIMEOUT)
    sign_in(other := Tenant(rental, f"{tenant.name}-other"), endpoint)
    assert restored(other, bucket.url) == listing(tenant.project)
