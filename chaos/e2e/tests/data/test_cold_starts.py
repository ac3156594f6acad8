"""A start fetches its parts at the same time, and nodes prefetch for the next start of a service or a workspace."""

import os
import shutil
import time
from pathlib import Path

import pytest

import services
from cluster import wait
from origins import serve, sha256
from tenancy import run_args

MIB = 1 << 20
WEIGHTS = "cat $XDG_CACHE_HOME/huggingface/hub/*/snapshots/*/model.safetensors"
# Three of a node's rounds of prefetching, to show that it does not begin.
ROUNDS_S = 6


@pytest.fixture
def origin():
    with serve() as server:
        yield server


def has_image(node, tenant):
    return any(node.data.glob(f"executor/images/*/tenants/{tenant.name}"))


def has_model(node, tenant):
    return any(node.data.glob(f"executor/caches/{tenant.name}.*/huggingface/hub/*/snapshots/*/model.safetensors"))


def having(has, tenant):
    return [node for node in tenant.cluster.nodes if has(node, tenant)]


@pytest.mark.parametrize("user", ["", "1000:100"])
def test_a_model_and_an_input_arrive_while_the_image_is_held_back(tenant, origin, user):
    # Only the image names the hub.
    layer = origin.push(os.urandom(8), Env=[f"HF_ENDPOINT={origin.url}"], User=user)
    origin.commit({"model.safetensors": b"weights"}, origin)
    origin.put(f"set/{tenant.name}", b"input")
    origin.pauses[layer] = 0
    script = f"{WEIGHTS} in/*; stat -c ' %u' in/* $XDG_CACHE_HOME/huggingface"
    flags = [f"--image={origin.address}/app:1", "--env=HOLDFAST_MODELS=lab/tiny", "--input=s3://lab/set:in"]
    flags += [*origin.flags[:-1], "--entrypoint=/bin/sh", "--detach", "--zone=a"]
    lease = tenant.ok("run", "1xh100", "--for=1h", "--yes", *flags, "--", "-c", script).strip()
    node = tenant.cluster.nodes[0]
    wait(lambda: has_model(node, tenant) and any(node.data.glob(f"executor/*/work/in/{tenant.name}")), "the files")
    assert not has_image(node, tenant)
    origin.closed.set()
    uid = user.split(":")[0] or 0
    tenant.cluster.prints(lease, f"weightsinput {uid}\n {uid}\n")


def test_an_images_own_cache_keeps_its_model_from_being_downloaded(tenant, origin):
    origin.push(os.urandom(8), Env=["HF_HOME=/models"])
    origin.commit({"model.safetensors": b"weights"}, origin)
    flags = [f"--image={origin.address}/app:1", "--env=HOLDFAST_MODELS=lab/tiny", *origin.flags]
    result = tenant.cli(*run_args("true", *flags))
    assert result.returncode == 0 and b"HF_HOME selects another cache" in result.stderr
    assert not [path for path in origin.gets if "lab/tiny" in path]


def test_a_missing_model_ends_the_pull_and_is_the_error(tenant, origin):
    origin.pauses[origin.push(os.urandom(8))] = 0
    flags = [f"--image={origin.address}/app:1", "--env=HOLDFAST_MODELS=lab/absent", *origin.flags]
    code, error = tenant.fails(*run_args("true", *flags))
    assert code == 126 and "cannot download lab/absent" in error and "cannot pull" not in error
    assert not [path for node in tenant.cluster.nodes for path in node.data.glob("executor/images/.pull-*")]


def test_a_layer_is_unpacked_before_the_download_ends(tenant, origin):
    layer = origin.push(payload := os.urandom(8 * MIB))
    origin.pauses[layer] = 6 * MIB
    lease = tenant.start("sha256sum /payload", f"--image={origin.address}/app:1", "--zone=a")
    images, busybox = tenant.cluster.nodes[0].data / "executor/images", Path("/bin/busybox").read_bytes()
    wait(lambda: any(path.read_bytes() == busybox for path in images.glob(".pull-*/unpacked/*/0")), "the first file")
    origin.closed.set()
    tenant.cluster.prints(lease, sha256(payload))
    assert origin.gets[layer] == 1


@pytest.fixture
def service(tenant, origin):
    """Starts a service whose instances serve their model, and returns its layer and its weights."""
    layer, weights = origin.push(os.urandom(8)), os.urandom(3 * MIB)
    origin.commit({"model.safetensors": weights}, origin)

    def create(instances):
        flags = [f"--image={origin.address}/app:1", "--env=HOLDFAST_MODELS=lab/tiny", *origin.flags, "--no-upload"]
        script = f"{WEIGHTS} | sha256sum; httpd -f -p $PORT"
        flags += [f"--instances={instances}", "--wait", "--yes"]
        tenant.ok("service", "create", "chat", "1xh100", *flags, "--", "sh", "-c", script)
        return layer, weights

    yield create
    tenant.ok("service", "delete", "chat")


def test_a_service_grows_onto_the_node_that_has_prefetched(rental, tenant, origin, service):
    layer, weights = service("1-2")
    prepared = wait(lambda: len(nodes := having(has_model, tenant)) == 2 and nodes, "a spare node")
    time.sleep(ROUNDS_S)
    assert having(has_image, tenant) == having(has_model, tenant) == prepared
    tenant.ok("service", "scale", "chat", "2")

    def instances():
        return rental.json("service", "show", "chat", "--tenant", tenant.name)["instances"]

    wait(lambda: [one["status"] for one in instances()] == ["ready"] * 2, "two instances")
    leases = [one["lease"] for one in instances()]
    assert {rental.node_of(lease).name for lease in leases} == {node.name for node in prepared}
    assert sha256(weights) in rental.ok("logs", leases[1])
    assert not [word for word in ("Pulling", "Copying") if word in rental.ok("--json", "events", "--lease", leases[1])]
    assert (origin.gets[layer], origin.gets[f"/{sha256(weights)}"]) == (1, 1)


def test_nothing_is_prefetched_for_a_full_service_or_beyond_the_quota(rental, tenant, service):
    service("1")
    time.sleep(ROUNDS_S)
    assert len(having(has_image, tenant)) == len(having(has_model, tenant)) == 1
    # The image takes two copies of BusyBox, and the model 3 MiB more.
    mib = 2 * Path("/bin/busybox").stat().st_size // MIB + 2
    rental.ok("tenant", "set", tenant.name, f"--storage={mib}MiB")
    tenant.ok("service", "scale", "chat", "1-9")
    wait(lambda: len(having(has_image, tenant)) == 3, "two spare nodes")
    time.sleep(ROUNDS_S)
    assert (len(having(has_image, tenant)), len(having(has_model, tenant))) == (3, 1)


def test_a_workspaces_private_image_goes_to_the_node_with_its_replica(rental, tenant, tmp_path):
    with services.registry(tmp_path, private=True) as registry:
        reference = registry.push(services.build_image(tmp_path, tenant.name), "team/private:1")
        tenant.ok("secret", "set", "REGISTRY_AUTH", stdin=f"{services.LOGIN}@{registry.address}".encode())
        tenant.ok("workspace", "create", "dev", "1xh100", "--yes", "--zone=a", f"--image={reference}")
        # Without a copy on a peer, the other node needs the login.
        for copy in (rental.nodes[0].data / "executor/downloads").iterdir():
            shutil.rmtree(copy)
        tenant.ok("exec", "dev", "--", "touch", "file")
        tenant.ok("workspace", "stop", "dev")
        prepared = wait(lambda: len(nodes := having(has_image, tenant)) == 2 and nodes, "the prefetch")
    zones = [rental.view()[node.name]["zone"] for node in prepared]
    assert zones == sorted(rental.json("workspace", "show", "dev", "--tenant", tenant.name)["snapshot"]["zones"])
    tenant.ok("workspace", "start", "dev", "--yes", f"--zone={zones[1]}")
    assert tenant.ok("exec", "dev", "--", "cat", "/marker") == tenant.name
    tenant.ok("workspace", "stop", "dev")
