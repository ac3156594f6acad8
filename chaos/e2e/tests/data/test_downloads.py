"""Images, inputs and models come from their origin once for each tenant."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from cluster import Cluster, wait
from origins import serve, sha256
from tenancy import Tenant, await_sandboxes, configure, run_args

MIB = 1 << 20
OBJECT = "/lab/set/a"
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_attention_heads": 4,
    "num_hidden_layers": 2,
    "vocab_size": 100,
    "max_position_embeddings": 8192,
}


@pytest.fixture
def origin():
    with serve() as server:
        yield server


@pytest.fixture
def cdn():
    with serve() as server:
        yield server


def copies(node, tenant):
    records = node.data.glob("executor/downloads/*/download.json")
    return [path.parent for path in records if json.loads(path.read_text())["key"]["tenant"] == tenant.name]


def read_input(tenant, origin, zone):
    return tenant.run("cat in/* | sha256sum", "--input=s3://lab/set:in", f"--zone={zone}", *origin.flags).split()[0]


def model(weights):
    return {"config.json": json.dumps(CONFIG).encode(), "model.safetensors": weights, "sub dir/empty": b""}


def test_eight_nodes_pull_an_image_once(origin, capsys):
    mib = int(os.environ.get("HOLDFAST_IMAGE_MIB", "8"))
    layer = origin.push(payload := os.urandom(mib * MIB))
    with Cluster() as cluster:
        flags = configure(cluster)
        for _ in range(8):
            cluster.add(*flags, role="worker")
        await_sandboxes(cluster)
        lease = cluster.lease("sha256sum /payload", f"--image={origin.address}/app:1", "--nodes=8", gpus="8xh100")
        wait(lambda: cluster.json("show", lease)["status"] == "ended", "the job", timeout=120 + mib)
        with capsys.disabled():
            print(f"\ndownloads of a {mib} MiB image for eight nodes: {origin.gets[layer]}")
        digest = sha256(payload)
        assert all(digest in cluster.ok("logs", lease, f"--rank={rank}") for rank in range(8))
        assert origin.gets[layer] == 1
        # What a worker has supplied serves no other tenant.
        marked = [node for node in cluster.nodes if any(node.data.glob("executor/images/*/owner"))]
        zone = cluster.view()[marked[0].name]["zone"]
        lease = Tenant(cluster, "other").start("true", f"--image={origin.address}/app:1", f"--zone={zone}")
        wait(lambda: cluster.json("show", lease)["status"] == "ended", "the job", timeout=120 + mib)
        assert (len(marked), origin.gets[layer]) == (7, 2)


def test_a_moved_tag_is_pulled_again(tenant, origin):
    for payload in (b"old", b"new"):
        layer = origin.push(payload)
        for zone in "ab":
            output = tenant.run("sha256sum /payload", f"--image={origin.address}/app:1", f"--zone={zone}")
            assert sha256(payload) in output
        assert origin.gets[layer] == 1


def test_an_input_is_downloaded_once_for_each_tenant_and_version(rental, tenant, origin):
    origin.put("set/a", old := os.urandom(11 * MIB))
    origin.put("set/b", b"b")
    output = tenant.run("sha256sum x/a; echo >x/a", "--input=s3://lab/set:x", "--nodes=3", *origin.flags, gpus="3xh100")
    assert output.count(sha256(old)) == 3
    assert (read_input(tenant, origin, "a"), origin.gets[OBJECT]) == (sha256(old + b"b"), 1)
    other = Tenant(rental, f"{tenant.name}x")
    assert (read_input(other, origin, "a"), origin.gets[OBJECT]) == (sha256(old + b"b"), 2)
    origin.put("set/a", new := os.urandom(len(old)))
    assert [read_input(tenant, origin, zone) for zone in "ab"] == [sha256(new + b"b")] * 2
    assert origin.gets[OBJECT] == 3
    del origin.routes["/lab/set/b"]
    assert read_input(tenant, origin, "a") == sha256(new)
    assert len(copies(rental.nodes[0], tenant)) == 1
    tenant.ok("storage", "delete", "--cache")
    assert not any(copies(node, tenant) for node in rental.nodes)
    assert copies(rental.nodes[0], other)


def test_an_object_that_changes_after_its_listing_is_not_cached(tenant, origin):
    origin.put("set/a", b"old")
    origin.once[OBJECT] = lambda: origin.put("set/a", b"new")
    assert read_input(tenant, origin, "a") == sha256(b"new")
    origin.put("set/a", b"old")
    assert read_input(tenant, origin, "a") == sha256(b"old")


def test_leases_on_one_node_share_a_download_and_later_ones_go_there(rental, tenant, origin):
    origin.put("set/a", os.urandom(100 * MIB))
    flags = ["--input=s3://lab/set/a:a", *origin.flags]
    leases = [tenant.start("test -s a", "--zone=c", *flags) for _ in range(3)]
    assert [rental.reaches(lease, "ended")["exit_code"] for lease in leases] == [0] * 3
    rental.nodes[2].stop()
    rental.reset()
    await_sandboxes(rental)
    rental.reaches(lease := tenant.start("sleep 600", *flags), "active")
    assert (rental.node_of(lease).name, origin.gets[OBJECT]) == ("n2", 1)


@pytest.mark.parametrize("fault", ["dead", "slow"])
def test_a_downloader_is_replaced(rental, tenant, origin, fault):
    layer = origin.push(payload := os.urandom(MIB))
    origin.once[layer] = origin.closed.wait

    def start(zone):
        return tenant.start("sha256sum /payload", f"--image={origin.address}/app:1", f"--zone={zone}")

    first = start("a")
    wait(lambda: origin.gets[layer], "the first download")
    leases = [start(zone) for zone in "bc"]
    wait(lambda: all("Waiting for another" in str(rental.json("show", lease)) for lease in leases), "two waiters")
    if fault == "dead":
        rental.nodes[0].power_off()
    else:
        leases.append(first)
    for lease in leases:
        rental.prints(lease, sha256(payload))
    assert origin.gets[layer] == 2


def test_a_lease_that_two_daemons_died_preparing_gets_no_third_node(origin):
    origin.put("set/a", b"input")
    with Cluster() as cluster:
        cluster.add(*(flags := configure(cluster)))
        first, second = workers = [cluster.add(*flags, role="worker") for _ in range(2)]
        first.serve_flags = second.serve_flags = flags
        cluster.ok("cordon", "n0")
        origin.once[OBJECT] = origin.closed.wait
        tenant = Tenant(cluster, "blue", "--trusted")
        lease = tenant.start("cat in/a", "--input=s3://lab/set:in", "--prefer=zone:b=1000", *origin.flags)
        for count, node in enumerate(workers, 1):
            wait(lambda count=count: origin.gets[OBJECT] == count, f"the download on {node.name}")
            origin.once[OBJECT] = origin.closed.wait
            cluster.ok("cordon", node.name)
            node.stop(signal.SIGKILL)
        for node in workers:
            node.start()
        warning = f"daemons died while handling {lease} of tenant blue"
        wait(lambda: warning in cluster.cli("cluster", "status").stdout, "the warning")
        cluster.ok("uncordon", "n0")
        second.stop(signal.SIGKILL)
        wait(lambda: cluster.view()[second.name]["status"] == "lost", "the node's loss")
        assert tenant.run("echo served") == "served\n"
        assert cluster.json("show", lease)["status"] == "migrating"
        origin.once.pop(OBJECT, None)
        first.stop()
        first.start()
        cluster.prints(lease, "input")


def test_a_copy_outlasts_a_holders_missed_heartbeats(origin):
    origin.put("set/a", data := os.urandom(150 * MIB))
    with Cluster() as cluster:
        cluster.add(*(flags := configure(cluster)))
        holder = cluster.add(*flags, role="worker").daemon.process
        read_input(tenant := Tenant(cluster, "blue", "--trusted"), origin, "b")
        lease = tenant.start("sha256sum in/a", "--input=s3://lab/set:in", "--zone=a", *origin.flags)
        wait(lambda: any(cluster.nodes[0].data.glob("executor/lease-*/*/in/*")), "the copy to begin")
        holder.send_signal(signal.SIGSTOP)
        wait(lambda: cluster.view()["n1"]["status"] != "ready", "missed heartbeats")
        holder.send_signal(signal.SIGCONT)
        cluster.prints(lease, sha256(data))
        assert origin.gets[OBJECT] == 1


@pytest.mark.parametrize("zone", "ab")
def test_the_origin_replaces_a_corrupt_copy(rental, tenant, origin, zone):
    origin.put("set/a", data := os.urandom(3 * MIB))
    read_input(tenant, origin, "a")
    with min(copies(rental.nodes[0], tenant)[0].glob("*.pack")).open("r+b") as pack:
        pack.write(b"corrupt")
    assert [read_input(tenant, origin, each) for each in (zone, "c")] == [sha256(data)] * 2
    assert origin.gets[OBJECT] == 2


def test_cached_downloads_are_evicted_under_disk_pressure(origin):
    with Cluster() as cluster:
        node = cluster.add(*(flags := configure(cluster)))
        node.stop()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", disk := node.data / "executor"], check=True)
        try:
            node.start("serve", *flags)
            tenant = Tenant(cluster, "blue", "--trusted")
            origin.put("set/a", data := os.urandom(20 * MIB))
            read_input(tenant, origin, "a")
            assert copies(node, tenant)
            (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - 15 * MIB))
            wait(lambda: not any((disk / "downloads").iterdir()), "the eviction")
            assert list(disk.glob("lease-*/*/in/a")), "an ended lease's files went first"
            assert (read_input(tenant, origin, "a"), origin.gets[OBJECT]) == (sha256(data), 2)
            assert not copies(node, tenant)
        finally:
            subprocess.run(["umount", "--lazy", disk], check=False)


def test_the_hub_client_finds_a_model_without_a_download(rental, tenant, origin, cdn):
    rental.ok("tenant", "set", tenant.name, "--trusted")
    tenant.ok("secret", "set", "HF_TOKEN", stdin=b"made-up")
    (tenant.project / "load.py").write_text(
        "import huggingface_hub as hub\n"
        "assert not hub.scan_cache_dir().warnings\n"
        "assert hub.snapshot_download('lab/tiny', local_files_only=True) == hub.snapshot_download('lab/tiny')\n"
        "print(hub.hf_hub_download('lab/tiny', 'model.safetensors'))\n"
    )
    flags = ["--env=HOLDFAST_MODELS=lab/tiny", "--secret=HF_TOKEN", "--nodes=3", *origin.flags]
    for weights in (os.urandom(3 * MIB), os.urandom(3 * MIB)):
        origin.commit(model(weights), cdn)
        output = tenant.run(f"sha256sum <$({sys.executable} load.py)", *flags, gpus="3xh100")
        assert (output.count(sha256(weights)), cdn.gets[f"/{sha256(weights)}"]) == (3, 1)
    assert sum(count for path, count in origin.gets.items() if path.endswith("config.json")) == 1
    assert "Bearer made-up" in origin.tokens
    assert cdn.tokens == {None}


def test_a_model_is_downloaded_in_the_format_that_its_reader_loads(tenant, origin, cdn):
    shard, own = "model-00001-of-00001.safetensors", "consolidated.safetensors"
    weights = {name: name.encode() + bytes(64 * MIB) for name in (shard, own)}
    origin.commit({"model.safetensors.index.json": json.dumps({"weight_map": {"a": shard}}).encode(), **weights}, cdn)
    listing = "cd $XDG_CACHE_HOME/huggingface/hub/*/snapshots/* && ls *.safetensors"
    for zone, script, expected in [("a", listing, shard), ("b", f"{listing} # vllm serve", own), ("c", listing, shard)]:
        output = tenant.run(script, "--env=HOLDFAST_MODELS=lab/tiny", f"--zone={zone}", *origin.flags)
        assert output.split() == [expected]
    assert [cdn.gets[f"/{sha256(data)}"] for data in weights.values()] == [1, 1]


def test_a_pinned_model_resumes_and_then_needs_no_hub(tenant, origin, cdn):
    commit = origin.commit(model(weights := os.urandom(3 * MIB)), cdn)
    origin.commit(model(b"newer"), cdn)
    cdn.once[f"/{sha256(weights)}"] = lambda: MIB
    script = f"cd $XDG_CACHE_HOME/huggingface/hub/*/snapshots/{commit} && touch own && sha256sum model.safetensors"
    flags = [f"--env=HOLDFAST_MODELS=lab/tiny@{commit}", *origin.flags]
    for zone in "aba":
        assert sha256(weights) in tenant.run(script, f"--zone={zone}", *flags)
        origin.routes.clear()


def test_a_failed_download_of_a_model_is_not_billed(tenant, origin, cdn):
    def charge(result):
        return tenant.cluster.reaches(re.search(r"lease-\d+", result.stderr.decode())[0], "ended")["charged_micros"]

    origin.commit(model(b"weights"), cdn)
    cdn.routes[f"/{sha256(b'weights')}"] = 200, b"damaged", {}
    origin.routes["/api/models/lab/busy/revision/main"] = 429, b"", {}
    origin.routes["/api/models/lab/gated/revision/main"] = 401, b"", {}
    reasons = {"lab/absent": "404", "../tiny": "expected NAME", "lab/tiny": "does not match its hash"}
    reasons |= {"lab/busy": "429", "lab/gated": "HF_TOKEN"}
    for name, reason in reasons.items():
        result = tenant.cli(*run_args("echo ran", f"--env=HOLDFAST_MODELS={name}", *origin.flags))
        assert result.returncode and not result.stdout and reason in result.stderr.decode(), result
        assert charge(result) == 0
    assert charge(tenant.cli(*run_args("sleep 1"))) > 0


def test_a_model_survives_an_outage_of_the_hub(tenant, origin, cdn):
    origin.commit(model(b"weights"), cdn)
    good = origin.routes[path := "/api/models/lab/tiny/revision/main"]
    origin.routes[path] = 503, b"", {}
    origin.once[path] = lambda: origin.once.update({path: lambda: origin.routes.update({path: good})})
    script = "cat $XDG_CACHE_HOME/huggingface/hub/*/snapshots/*/model.safetensors"
    for _ in ("retried", "cached"):
        assert tenant.run(script, "--env=HOLDFAST_MODELS=lab/tiny", "--zone=a", *origin.flags) == "weights"
        origin.routes[path] = 503, b"", {}


def test_a_restart_moves_on_from_a_node_that_cannot_reach_the_hub(rental, tenant, cdn):
    with serve() as hub:
        hub.commit(model(b"weights"), cdn)
        rental.reaches(lease := tenant.start("sleep 600", "--env=HOLDFAST_MODELS=lab/tiny", *hub.flags), "active")
    rental.node_of(lease).power_off()
    tried = set()

    def has_moved():
        tried.update(member["label"] for member in rental.json("show", lease)["members"])
        return len(tried) == 3

    wait(has_moved, "a third node")
    assert sum(node["launch_failures"] for node in rental.view().values()) == 1
    rental.reset()


def test_a_model_that_only_the_workload_can_download_is_a_warning(tenant, origin, cdn):
    def warning(name, hub=origin, *flags):
        script = "find $XDG_CACHE_HOME -name '*.safetensors'"
        result = tenant.cli(*run_args(script, f"--env=HOLDFAST_MODELS={name}", *hub.flags, *flags))
        assert (result.returncode, result.stdout) == (0, b"")
        return result.stderr.decode()

    commit = origin.commit(model(b"weights"), cdn)
    assert "another cache" in warning("lab/tiny", origin, "--env=HF_HOME=/tmp")
    del origin.routes[f"/api/models/lab/tiny/tree/{commit}"]
    assert "lacks the hub's API" in warning("lab/tiny")
    # The server speaks no TLS.
    assert "is billed" in warning(
        "lab/tiny", origin, f"--env=HF_ENDPOINT=https://{origin.address}", f"--env=https_proxy={cdn.url}"
    )
    with serve("127.0.0.2") as unlisted:
        origin.commit(model(b"weights"), unlisted)
        assert "egress policy" in warning("lab/tiny")
        assert "egress policy" in warning("lab/tiny", unlisted)
        assert not unlisted.gets


def test_a_model_is_neither_downloaded_nor_copied_beyond_the_quota(rental, tenant, origin, cdn):
    origin.commit(model(weights := os.urandom(12 * MIB)), cdn)
    script = "find $XDG_CACHE_HOME -name '*.safetensors'"
    for zone, mib, gets in (("a", 8, 0), ("a", 20, 1), ("a", 20, 1), ("b", 8, 1)):
        rental.ok("tenant", "set", tenant.name, f"--storage={mib}MiB")
        result = tenant.cli(*run_args(script, "--env=HOLDFAST_MODELS=lab/tiny", f"--zone={zone}", *origin.flags))
        assert [result.returncode != 0, not result.stdout, b"storage quota" in result.stderr] == [mib < 12] * 3
        assert cdn.gets[f"/{sha256(weights)}"] == gets


def test_a_service_pins_its_commit(tenant, origin, cdn, tmp_path):
    commit = origin.commit(model(b"weights"), cdn)
    tenant.env["HF_ENDPOINT"] = origin.url
    # Without Python the engine ends at once, and installs nothing.
    origin.push(b"")
    tenant.ok("service", "create", "chat", "--model=lab/tiny", f"--image={origin.address}/app:1", "--yes", "--detach")
    try:
        assert f"lab/tiny@{commit}" in tenant.ok("--json", "service", "show", "chat")
        wait(lambda: cdn.gets, "the weights")
    finally:
        tenant.ok("service", "delete", "chat")
    (tmp_path / "vllm").symlink_to("/bin/echo")
    command = tomllib.loads(Path("deploy/recipes/vllm.toml").read_text())["command"]
    env = {"PATH": f"{tmp_path}:/usr/bin", "HOLDFAST_WORLD_SIZE": "1", "HOLDFAST_MODELS": f"a/b@1,lab/tiny@{commit}"}
    for name, expected in (("lab/tiny", [commit]), ("lab/other", [])):
        printed = subprocess.check_output(["/bin/sh", "-c", command], env={**env, "MODEL": name}, text=True)
        assert printed.strip().split("--revision ")[1:] == expected
