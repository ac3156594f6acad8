"""`holdfast cluster support-bundle`: its contents, its redaction, and collection without a quorum or mid-upgrade."""

import json
import os
import re
import signal
import tarfile
from pathlib import Path

import pytest

from cluster import HOST, Cluster, wait

MARKER = "zqsecret"
TENANT = ["--tenant", f"{MARKER}-tenant"]
CONFIG = """
proxy = "http://user:{m}-proxy@{closed}"
no_proxy = ["{m}.invalid"]
log.filter = "debug,openraft=error,quinn=info,rustls=info,h2=info"
node.labels = {{ owner = "{m}-label" }}
events.retention_days = 17
sensors.command = "echo {m}-sensor >&2; false"
maintenance.command = "echo {m}-maintenance"
webhooks.networks = ["127.0.0.1"]
workloads.registry_mirrors = {{ "{closed}" = ["{closed}/{m}-mirror"] }}
email = {{ host = "127.0.0.1", port = {port}, from = "{m}@example.com" }}
oidc = {{ issuer = "https://{closed}/{m}", client_id = "{m}-client" }}
[backup]
destination = "s3://{m}-bucket/x"
endpoint = "http://{closed}"
access_key_id = "{m}-id"
secret_access_key = "{m}-key"
"""


def bundle(cluster, *flags):
    """Returns the summary and the files by name, without node IDs."""
    summary = cluster.json("cluster", "support-bundle", *flags)
    path = cluster.root / summary["file"]
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        short = re.compile(r"^holdfast-support/|(?<=/n\d)-[^/]+")
        files = {short.sub("", file.name): archive.extractfile(file).read().decode() for file in archive}
    path.unlink()
    assert json.loads(files["manifest.json"])["missing"] == summary["missing"]
    return summary, files


def missing_items(summary):
    return {item["path"].split("-")[0]: item["reason"] for item in summary["missing"]}


@pytest.fixture(scope="module")
def cluster():
    """One voter, a learner and a worker."""
    with Cluster(env={"DAEMON_VARIABLE": MARKER}) as cluster:
        port, config = next(cluster.ports), cluster.root / "holdfast.toml"
        cluster.closed_address = f"{HOST}:{port}"
        config.write_text(CONFIG.format(m=MARKER, closed=cluster.closed_address, port=port))
        for role in ("replica", "replica", "worker"):
            cluster.add("--simulate", "2xh100", "--config", config, role=role)
        yield cluster


def plant_marker(cluster):
    """Puts the marker wherever users' text goes. Returns a running lease and a token."""
    m = MARKER
    cluster.ok("tenant", "set", TENANT[1], "--trusted")
    token = cluster.token("tenant", *TENANT, "--project", m, "--note", m)
    cluster.ok("secret", "set", m.upper(), m, *TENANT)
    cluster.ok("email", "contact", TENANT[1], f"{m}@example.com")
    cluster.ok("note", m, m)
    cluster.ok("webhook", "add", f"http://{cluster.closed_address}/{m}?key={m}", "--name", m)
    cluster.ok("volume", "create", m, *TENANT)
    cluster.ok("service", "create", m, "1xh100", *TENANT, "--instances", 0, "--no-upload", "-dy", "--", m)
    assert cluster.run([f"/{m}-program"], *TENANT).returncode
    assert cluster.run(f"echo {m} >&2; exit 3", *TENANT).returncode == 3
    assert cluster.run("true", *TENANT, "--folder", f"/{m}-directory").returncode
    cluster.run("true", *TENANT, "--detach", "--image", f"{cluster.closed_address}/{m}-image")
    cluster.run("true", *TENANT, "--detach", "--zone", m)
    assert cluster.cli("email", "test", f"{m}@example.com").returncode
    for method, path in [("GET", f"/{m}"), ("GET", f"/v1/leases/{m}?{m}"), ("POST", "/v1/leases"), (m, "/v1/nodes")]:
        for credential in (token, m):
            assert cluster.http(method, path, {m: m}, token=credential)[0] >= 400
    script = f"echo {m}; mkdir -p {m}/{m}-1; echo {m} > {m}/{m}-1/{m}.pt; sleep 600"
    lease = cluster.lease(script, *TENANT, "--name", m, f"-e{m}={m}", "--secret", m.upper(), "--checkpoint-dir", m)
    wait(lambda: cluster.checkpoints(lease), "a checkpoint")
    gpu = next(gpu for gpu in cluster.json("gpus")["gpus"] if gpu["lease"] == lease)
    cluster.ok("node", "quarantine-gpu", gpu["id"], "--reason", m)
    cluster.nodes[0].daemon.expect(f"{lease} is running again")
    cluster.ok("cordon", "n1", "--reason", m)
    return lease, token


def test_a_bundle_covers_every_node_and_contains_no_user_text(cluster):
    lease, token = plant_marker(cluster)
    operator = cluster.token("operator")
    for source in ("/metrics", "/v1/events/recent", "/v1/nodes", "/v1/gpus", "/v1/cluster"):
        assert MARKER in cluster.http("GET", source, token=operator)[1], source
    assert MARKER in cluster.nodes[0].daemon.output()

    summary, files = bundle(cluster)
    assert summary["missing"] == []
    page = (Path(__file__).parents[4] / "docs/troubleshooting.md").read_text()
    documented = re.findall(r"^\| `(\S+\.\w+)` \|", page, re.MULTILINE)
    assert set(files) == {name.replace("NAME-ID", node.name) for name in documented for node in cluster.nodes}
    on_disk = [path.read_text() for path in cluster.root.glob("n?/support/*")]
    keys = [path.read_text().splitlines()[2] for path in cluster.root.glob("n?/identity/*.key")]
    secrets = "|".join(map(re.escape, [MARKER, token[-20:], operator[-20:], "://", *keys]))
    lines = "\n".join([*files.values(), *on_disk]).splitlines()
    assert [line for line in lines if re.search(f"{secrets}|[0-9a-f]{{40}}", line, re.IGNORECASE)] == []

    events = [json.loads(line)["event"] for line in files["events.jsonl"].splitlines()]
    assert events[0]["type"] == "cluster-initialized"
    assert {"code": 3} in [event.get("exit") for event in events]
    assert lease in files["gpus.json"]
    assert f"{lease} is running again" in files["nodes/n0/daemon.log"]
    assert any(f"checkpoint committed lease={lease} name=[redacted]" in line for line in lines)
    for node in cluster.nodes:
        config = json.loads(files[f"nodes/{node.name}/config.json"])
        assert (config["events.retention_days"], config["backup"], config["https"]) == (17, "[redacted]", None)
        assert files[f"nodes/{node.name}/metrics.txt"].count("\nDCGM_FI_DEV_GPU_UTIL{") == 2


def test_it_needs_an_operator_and_overwrites_nothing(cluster, tmp_path):
    for role in (["read-only"], ["metrics"], ["tenant", "--tenant", "default"]):
        result = cluster.cli("cluster", "support-bundle", tmp_path, env={"HOLDFAST_TOKEN": cluster.token(*role)})
        assert result.returncode == 77, result.stderr
    assert list(tmp_path.iterdir()) == []
    assert "3 of 3" in cluster.ok("--stale", "cluster", "support-bundle", tmp_path)
    [file] = tmp_path.iterdir()
    assert "already exists" in cluster.cli("cluster", "support-bundle", file).stderr
    assert cluster.cli("cluster", "support-bundle", tmp_path / "no/such").returncode == 74


def test_without_a_quorum_a_bundle_has_pre_crash_logs_and_lists_missing_items(cluster):
    voter, learner, worker = cluster.nodes
    voter.stop(signal.SIGKILL)
    learner.stop(signal.SIGKILL)
    learner.start()
    summary, files = bundle(cluster, "--address", worker.address)
    assert missing_items(summary) == {"nodes/n0": "the node did not respond"}
    assert files["nodes/n1/daemon.log"].count("loaded the snapshot and Raft log") == 2
    assert "node-joined" in files["events.jsonl"]

    learner.daemon.process.send_signal(signal.SIGSTOP)
    summary, _ = bundle(cluster, "--address", ",".join(node.address for node in cluster.nodes))
    assert (summary["collected_by"], set(missing_items(summary))) == ("n2", {"nodes/n0", "nodes/n1"})


def test_during_an_upgrade_a_new_node_collects_and_names_the_old_one():
    with Cluster(Path(os.environ["HOLDFAST_RELEASED"])) as cluster:
        old = cluster.add(gpus=False)
        cluster.binary = Path(os.environ["HOLDFAST"])
        assert "upgraded" in cluster.cli("cluster", "support-bundle").stderr
        new = cluster.add(gpus=False)
        summary, files = bundle(cluster, "--address", f"{old.address},{new.address}")
        assert "older release" in missing_items(summary)["nodes/n0"]
        assert "nodes/n1/daemon.log" in files
