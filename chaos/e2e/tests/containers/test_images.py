"""Images from registries and archives, the catalog, and everything that can be wrong with them."""

import io
import json
import os
import tarfile

import pytest

import services
from cluster import Cluster
from services import LOGIN, build_image, call
from tenancy import Tenant, await_sandboxes, configure, run_args


def last_lease(cluster):
    return max(cluster.json("leases", "--ended")["leases"], key=lambda lease: lease["requested_ms"])


def test_an_image_is_pinned_cached_and_unbilled(tenant, rental, public, tmp_path):
    first = build_image(tmp_path, "one")
    reference = public.push(first, "team/moving:latest", "--dest-compress-format", "zstd")
    lease = tenant.start("cat /marker; echo $FROM_IMAGE; exec sleep 3600", "--image", reference, "--zone=a", "--zone=b")
    rental.prints(lease, "oneyes")
    rental.reaches(lease, "active")
    assert "team/moving@sha256:" in tenant.ok("show", lease)
    events = [json.loads(line) for line in rental.ok("--json", "events", "--lease", lease).splitlines()]
    steps = [json.dumps(event["data"]) for event in events]
    pulled, billed = (next(at for at, step in enumerate(steps) if word in step) for word in ("Pulling", "activated"))
    assert pulled < billed

    public.push(build_image(tmp_path, "two"), "team/moving:latest")
    tenant.ok("migrate", lease)
    rental.prints(lease, "oneyes\noneyes")
    pull = tenant.cli(*run_args("cat /marker", "--image", reference, "--zone=a"))
    cached = tenant.cli(*run_args("cat /marker", "--image", reference, "--zone=a"))
    assert (pull.stdout, b"Pulling" in pull.stderr) == (b"two", True)
    assert (cached.stdout, b"Pulling" in cached.stderr) == (b"two", False)


def test_a_private_image_needs_the_tenants_own_credentials(tenant, rental, tmp_path):
    with services.registry(tmp_path, private=True) as registry:
        reference = registry.push(build_image(tmp_path, "private"), "team/private:1")
        assert "holdfast secret set REGISTRY_AUTH" in tenant.fails(*run_args("true", "--image", reference))[1]
        tenant.ok("secret", "set", "REGISTRY_AUTH", stdin=f"{LOGIN}@{registry.address}".encode())
        assert tenant.run("cat /marker; echo $REGISTRY_AUTH", "--image", reference) == "private\n"
        # Not even from the cache, by its digest.
        pinned = rental.json("show", last_lease(rental)["id"])["job"]["image"]["pinned"]
        other = Tenant(rental, f"{tenant.name}-other")
        assert other.fails(*run_args("true", "--image", pinned))[0] == 65
        spec = {"devices": 1, "duration_ms": 1000, "command": ["true"]}
        forged = {**spec, "job": {"image": {"name": "x y", "pinned": pinned}}}
        assert rental.http("POST", "/v1/leases", forged, token=other.token)[0] == 422


def test_credential_helpers_run_on_the_client(tenant, tmp_path):
    user, password = LOGIN.split(":")
    with services.registry(tmp_path, private=True) as registry:
        reference = registry.push(build_image(tmp_path, "helped"), "team/helped:1")
        config = json.dumps({"auths": {registry.address: {}, "other.example": {}}, "credsStore": "fake"})
        rejected = tenant.cli("secret", "set", "REGISTRY_AUTH", config)
        assert rejected.returncode and b"holds no password" in rejected.stderr

        helper, login = tmp_path / "docker-credential-fake", json.dumps({"Username": user, "Secret": password})
        helper.write_text(f"#!/bin/sh\n[ \"$1 $(cat)\" = 'get {registry.address}' ] && echo '{login}'\n")
        helper.chmod(0o755)
        tenant.env["PATH"] += f":{tmp_path}"
        stored = tenant.cli("secret", "set", "REGISTRY_AUTH", config)
        assert not stored.returncode and b"other.example: no login" in stored.stderr
        assert password.encode() not in stored.stdout + stored.stderr
        assert tenant.run("cat /marker", "--image", reference) == "helped"


@pytest.mark.parametrize("kind", ["oci-archive", "docker-archive"])
def test_an_archive_is_uploaded_and_run(tenant, tmp_path, kind):
    call("skopeo", "copy", "--quiet", f"oci:{build_image(tmp_path, kind)}", f"{kind}:{tmp_path}/app.tar")
    assert tenant.run("cat /marker", "--image", tmp_path / "app.tar") == kind
    call("gzip", tmp_path / "app.tar")
    assert tenant.run("cat /marker", "--image", tmp_path / "app.tar.gz") == kind


def test_a_trusted_tenant_is_root_in_a_writable_copy(tenant, rental, image):
    rental.ok("tenant", "set", tenant.name, "--trusted")
    assert tenant.run("id -u; echo changed >/marker", "--image", image, "--zone=a") == "0\n"
    assert tenant.run("cat /marker", "--image", image, "--zone=a") == "base"


def test_the_catalog_picks_the_variant_that_fits(public, image, tmp_path):
    with Cluster() as cluster:
        flags = configure(cluster)
        cluster.add(*flags)
        cluster.add(*flags[:-1], "2xt4")
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "stranger")
        cluster.ok("image", "set", "pytorch", image, "--compute-capability", "8.0-9.0")
        code, error = tenant.fails(*run_args("true", "--image", "pytorch", gpus="1xt4"))
        assert code == 65 and "does not run on t4 (compute capability 7.5)" in error
        assert "8.0 to 9.0" in error and "runs on: h100" in error and "tensorflow, vllm" in error
        assert not cluster.json("leases", "--ended")["leases"]
        # The cheaper T4 would otherwise win.
        assert tenant.run("cat /marker; ls /dev/gpu* | wc -l", "--image", "pytorch", gpus="1xany") == "base1\n"
        assert last_lease(cluster)["members"][0]["label"] == "n0"

        old = public.push(build_image(tmp_path, "old"), "team/old:1")
        cluster.ok("image", "add", "pytorch", old, "--compute-capability", "6.0-7.5")
        picked = [tenant.run("cat /marker", "--image", "pytorch", gpus=gpus) for gpus in ("1xt4", "1xh100")]
        assert picked == ["old", "base"]
        assert tenant.fails("image", "remove", "pytorch")[0] == 77


def test_a_missing_image_or_the_wrong_architecture_is_rejected(tenant, public, tmp_path):
    code, error = tenant.fails(*run_args("true", "--image", f"{public.address}/team/absent:1"))
    assert code == 65 and "cannot find image" in error and "manifest unknown" in error
    foreign = build_image(tmp_path, "foreign", architecture="s390x")
    code, error = tenant.fails(*run_args("true", "--image", public.push(foreign, "team/foreign:1")))
    assert code == 65 and "built for s390x" in error
    call("skopeo", "copy", "--quiet", f"oci:{foreign}", f"oci-archive:{tmp_path}/foreign.tar")
    code, error = tenant.fails(*run_args("true", "--image", tmp_path / "foreign.tar"))
    assert code == 126 and "built for s390x" in error


def test_a_broken_pull_costs_nothing_and_leaves_nothing(tenant, rental, public, tmp_path):
    layout = build_image(tmp_path, "broken")
    reference = public.push(layout, "team/broken:1")
    [layer] = json.loads(call("skopeo", "inspect", "--raw", f"oci:{layout}"))["layers"]
    [blob] = public.storage.rglob(f"blobs/sha256/*/{layer['digest'].removeprefix('sha256:')}/data")
    whole = blob.read_bytes()
    blob.write_bytes(whole[:-100] + bytes(100))
    # One more than it takes to cordon a node if the failures were its fault.
    for _ in range(4):
        code, error = tenant.fails(*run_args("true", "--image", reference, "--zone=a"))
        assert code == 126 and "cannot pull image" in error and "igest did not match" in error
    assert last_lease(rental)["charged_micros"] == 0
    assert "cannot pull image" in tenant.ok("why", last_lease(rental)["id"])
    blob.write_bytes(whole)
    assert tenant.run("cat /marker", "--image", reference, "--zone=a") == "broken"


def test_dot_dot_in_an_archive_or_a_layer_is_an_error(tenant, rental, tmp_path):
    with tarfile.open(tmp_path / "escape.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("../../../../escaped"), io.BytesIO())
    layout = build_image(tmp_path, "escape")
    call("umoci", "raw", "add-layer", "--image", layout, tmp_path / "escape.tar")
    call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{tmp_path}/layered.tar")
    for name in ("escape.tar", "layered.tar"):
        code, error = tenant.fails(*run_args("true", "--image", tmp_path / name))
        assert code == 126 and "../../../../escaped, and `..` is not allowed" in error
    # Unlike `rglob`, `os.walk` tolerates the directories that nodes delete meanwhile.
    found = [parent for parent, directories, files in os.walk(rental.root) if "escaped" in directories + files]
    assert not [parent for parent in found if "trash" not in parent.split("/")]
    (tmp_path / "text.tar").write_text("not an archive")
    assert "neither an OCI archive" in tenant.fails(*run_args("true", "--image", tmp_path / "text.tar"))[1]
