"""Writes the archives that node/src/boot/storage/tests/data_directory.rs opens. Needs root; see docs/testing.md.

Each holds one node's data directory and, beside its files, a `backup`, the uploaded `project` and `image.tar`, the
`bucket` with the mirrors, the CLI's `config` directory, and `expected.json` with the API responses at the backup's log
index. All keys and tokens belong to a temporary cluster that is deleted at the end.
"""

import argparse
import json
import re
import shutil
import signal
import subprocess
import tomllib
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib import request
from urllib.parse import urlencode

import s3_mock
import scenario
from cluster import Arg, Cluster, wait
from identity_provider import IdentityProvider, Person
from services import call
from smtp import SmtpServer
from stripe_mock import StripeMock
from tenancy import await_sandboxes

TENANT = "blue"
COLLECTIONS = [
    *["state", "tariff", "pricing", "tokens", "queue", "reservations", "subscriptions", "webhooks", "tenants"],
    *["accounts", "invoices", "usage", "sla", "services", "health", "maintenance", "nodes", "leases"],
    *["storefront", "payments", "mail"],
]
# These describe the running daemon and are not stored.
VOLATILE = {"leader", "term", "leader_heard_ms_ago", "served_by", "drills", "disk", "problem"}
# The lock, sockets, and the space and inodes that a node sets aside for a full disk.
NOT_ARCHIVED = ["lock", "*.sock", "reserve", "reserve-inodes"]
SETTINGS = 'gateway.port = 0\nstorage.segment_mib = 8\nmaintenance.command = "true"\n'


def fake_clock(at: datetime) -> dict[str, str]:
    return {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME": f"-{int((datetime.now(UTC) - at).total_seconds())}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }


def close_month(cluster: Cluster, flags: list[Arg]) -> str:
    """Starts three voters in the last month, bills the tenant, and restarts them today. Returns that month."""
    start = datetime.now(UTC).replace(day=1, hour=0, minute=0) - timedelta(days=1)
    faked = fake_clock(start)
    cluster.env |= faked
    cluster.add_voters("--simulate", "4xh100", "--label", "cooling=liquid", *flags)
    wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version with billing")
    scenario.open_account(cluster, TENANT)
    for node in cluster.nodes:
        node.stop()
    for name in faked:
        del cluster.env[name]
    for node in cluster.nodes:
        node.serve_flags = flags
        node.start()
    if "set-time" in cluster.ok("cluster", "--help"):
        wait(lambda: cluster.cli("cluster", "set-time", "--yes").returncode == 0, "the date to be confirmed")
    wait(lambda: '"is_final":true' in cluster.cli("--json", "invoices").stdout, "the month to close")
    wait(lambda: all(node["status"] == "ready" for node in cluster.view().values()), "all nodes")
    return f"{start:%Y-%m}"


def sign_in(cluster: Cluster) -> None:
    """Saves the contexts `invited` and `sso`, each of which then creates a token of its own."""
    invitation = cluster.json("token", "create", "--role", "tenant", "--tenant", TENANT)["invitation"]
    cluster.ok("login", invitation, "--context", "invited")
    login = cluster.spawn("login", cluster.ok("login", "--print-invitation").strip(), "--context", "sso")
    login.expect("confirm the code")
    browser = request.build_opener(request.ProxyHandler({}), request.HTTPCookieProcessor())
    page = browser.open(re.findall(r"http://\S+", login.output())[0])
    for _ in ("code", "confirmation", "name"):
        fields = dict(re.findall(r'name="(\w+)" value="([^"]*)"', page.read().decode()))
        page = browser.open(page.url, urlencode(fields | {"login": "member"}).encode())
    login.expect("signed in as")
    login.process.wait()
    for context in ("invited", "sso"):
        cluster.ok("token", "create", "--role", "read-only", "--context", context)
    cluster.ok("context", "use", "default")


def fill(cluster: Cluster, webhook_url: str) -> dict[str, Any]:
    """Runs the rest of the scenario. Returns what the test cannot find in the data directory."""
    cluster.ok("maintenance", "start", "n0")
    cluster.ok("health", "policy", "--migrate", "--idle-warn", "30m", "--idle-release", "1h")
    # With two nodes left to hold replicas, n0 gets a copy of every shard.
    cluster.ok("node", "drain", "n2", "-m", "fan")
    project = scenario.write_project(cluster)
    gang = scenario.run_project(cluster, TENANT, project)
    key = scenario.create_service(cluster, TENANT, project, instances=1)
    scenario.call_service(cluster, scenario.gateway_url(cluster, TENANT, cluster.nodes[0]), key)
    scenario.populate(cluster, TENANT, webhook_url)
    webhook_secret = cluster.json("webhook", "rotate", f"{TENANT}-hook")["secret"]
    scenario.reject_requests(cluster, TENANT, operator_token(cluster))
    sign_in(cluster)
    cluster.ok("tenant", "set", "研发部")
    cluster.ok("image", "set", "base", "registry.example.com/team/base:1", "--cuda", "12.4")
    cluster.token("worker", "--uses", 5)
    cluster.ok(
        "tariff", "apply", cluster.root / "tariff.toml", "--effective", f"{datetime.now(UTC) + timedelta(90):%F}"
    )
    wait(lambda: cluster.ok("events", "--type", "service-metered", "--json").strip(), "the request to be metered")
    wait(lambda: cluster.ok("events", "--type", "rollup-reported", "--json").strip(), "a telemetry rollup")
    keys = {"service_key": key, "secret": scenario.SECRET, "webhook_secret": webhook_secret}
    return {"gang": gang, "logs": read_logs(cluster, gang), **keys}


def write_image(cluster: Cluster) -> Path:
    """Writes an OCI archive of two files. BusyBox would make the fixtures ten times larger, so it is mounted."""
    root, layout, file = (cluster.root / name for name in ("image-root", "image-layout", "image.tar"))
    root.mkdir()
    for name in ("kept", "deleted"):
        (root / name).write_text(name)
    call("umoci", "init", "--layout", layout)
    call("umoci", "new", "--image", f"{layout}:1")
    call("umoci", "insert", "--image", f"{layout}:1", root, "/")
    call("skopeo", "copy", "--quiet", f"oci:{layout}:1", f"oci-archive:{file}")
    return file


def write_volumes(cluster: Cluster, project: Path) -> None:
    """Creates a volume, a saved image that outlives its workspace, and a stopped workspace on that image."""

    def run_workspace(name: str, script: str, *flags: Arg) -> None:
        mounts = ["--volume=data:/data:ro", f"--volume={cluster.root}/tools:/tools:ro"]
        command = ["/tools/busybox", "sh", "-ec", script]
        created = cluster.json(
            "workspace", "create", name, "1xh100", "-y", "-d", *owner, *mounts, *flags, "--", *command
        )
        if cluster.reaches(created["last_lease"], "ended")["exit_code"] != 0:
            raise RuntimeError(cluster.ok("logs", created["last_lease"]))

    owner = ["--tenant", TENANT]
    shutil.copy("/bin/busybox", cluster.root / "tools")
    await_sandboxes(cluster)
    scenario.create_volume(cluster, TENANT, project)
    run_workspace("first", "rm /deleted; mkdir /opt; cp -a /data/project /opt", "--image", write_image(cluster))
    cluster.ok("image", "create", "first", "trained", *owner)
    cluster.ok("workspace", "delete", "first", "--yes", *owner)
    run_workspace("dev", "cp -a /data/project /workspace", "--image=trained", "--mirror=s3://lab/dev")
    scenario.await_mirror(cluster, TENANT, "workspace", "dev")


def run_jobs(cluster: Cluster, project: Path) -> dict[str, str]:
    """Runs an array with a failed task, a dependent job, and a job with a checkpoint mirror."""
    owner = ["--tenant", TENANT]
    array = cluster.lease("exit $HOLDFAST_ARRAY_INDEX", "--array=0-1", *owner)
    cluster.reaches(cluster.lease("true", "--after-any", array, *owner), "ended")
    script = f'cd "$HOLDFAST_CHECKPOINT_DIR"; cp -a {project}/result step_3; holdfast checkpoint commit step_3'
    mirrored = cluster.lease(script, "--checkpoint-mirror=s3://lab/checkpoints", *owner)
    cluster.reaches(mirrored, "ended")
    return {"array": array, "mirrored": mirrored}


def serve_customers(cluster: Cluster, stripe: StripeMock) -> dict[str, str]:
    """Adds a member, a payment, and a message that the SMTP server defers."""
    cluster.ok("storefront", "set", "--name", "Example GPUs", "--url", "https://gpu.example.com", "--email")
    stripe.endpoint = cluster.nodes[0]
    stripe.pay(cluster.json("top-up", 50, "--tenant", TENANT, "--no-open")["url"])
    cluster.ok("email", "contact", TENANT, "accounts@example.com", "--language", "zh")
    cluster.reaches(notifying := cluster.lease("true", "--notify", "--tenant", TENANT), "ended")
    return {"notifying": notifying, "member_token": scenario.add_member(cluster, TENANT)}


def config_directory(cluster: Cluster) -> Path:
    return cluster.root / ".config" / "holdfast"


def operator_token(cluster: Cluster) -> str:
    return str(tomllib.loads((config_directory(cluster) / "credentials.toml").read_text())["token"])


def request_paths(month: str, known: dict[str, Any], leases: list[str]) -> list[str]:
    owner, gang = f"tenant={TENANT}", known["gang"]
    paths = [*COLLECTIONS, "leases?ended=true", f"usage?month={month}", f"sla?month={month}", f"secrets?{owner}"]
    paths += [f"invoices/{month}?{owner}&explain=true", f"invoices/current?{owner}&explain=true"]
    paths += [f"tenants/{TENANT}/account", f"services/chat?{owner}", f"leases/{gang}", f"leases/{gang}/checkpoints"]
    paths += [f"{path}?{owner}" for path in ("workspaces", "volumes", "saved-images", "members")]
    paths += [f"workspaces/dev/snapshots?{owner}", f"volumes/data/snapshots?{owner}", f"tenants/{TENANT}/contact"]
    paths += [f"leases/{known['array']}", f"leases/{known['array']}/tasks"]
    return paths + [f"leases/{lease}/bill?explain=true" for lease in leases]


def capture(cluster: Cluster, month: str, known: dict[str, Any]) -> dict[str, Any] | None:
    """Takes a backup and reads the API. Returns None if the log advanced meanwhile."""

    def get(path: str) -> Any:
        status, text = cluster.http("GET", f"/v1/{path}", token=operator_token(cluster))
        if status != 200:
            raise RuntimeError(f"{path} returned {status}: {text}")
        return json.loads(text, object_pairs_hook=lambda pairs: {k: v for k, v in pairs if k not in VOLATILE})

    file = cluster.nodes[0].data / "backup"
    file.unlink(missing_ok=True)
    backup = cluster.json("cluster", "backup", file)
    index = backup["index"]
    paths = request_paths(month, known, [lease["id"] for lease in get("state")["leases"]])
    # `at` makes a response independent of the clock. `machine_level` is the cluster version.
    paths = [f"{path}{'&' if '?' in path else '?'}at={index}" for path in paths]
    paths += [f"events?from=start&limit=1000&consistency=stale&version={get('cluster')['machine_level']}"]
    responses = {f"/v1/{path}": get(path) for path in paths}
    if get("cluster")["applied"] != index:
        return None
    return {"index": index, "state_hash": backup["state_hash"], "responses": responses}


def read_logs(cluster: Cluster, gang: str) -> dict[str, str]:
    """Returns the logs of the gang's rank on n0 by request path: all, standard error, and the last line by its time."""
    shown = cluster.json("show", gang)
    rank = [member["label"] for member in shown["members"]].index("n0")
    since = datetime.fromtimestamp(shown["since_ms"] / 1000 - 2, UTC)
    queries = ["", "&stream=stderr", f"&since={since:%FT%T.%fZ}"]
    paths = [f"/v1/leases/{gang}/logs?rank={rank}{query}" for query in queries]
    return {path: cluster.http("GET", path, token=operator_token(cluster))[1] for path in paths}


def archive(cluster: Cluster, month: str, known: dict[str, Any], bucket: s3_mock.Server, file: Path) -> None:
    """Kills n0's daemon at an idle moment and archives its data directory."""
    node = cluster.nodes[0]
    expected = wait(lambda: capture(cluster, month, known), "an idle log")
    node.stop(signal.SIGKILL)
    staged = cluster.root / file.name
    shutil.copytree(node.data, staged, symlinks=True, ignore=shutil.ignore_patterns(*NOT_ARCHIVED))
    shutil.copytree(cluster.root / "project", staged / "project", symlinks=True)
    shutil.copytree(config_directory(cluster), staged / "config")
    shutil.copy(cluster.root / "image.tar", staged)
    for key, content in bucket.below("").items():
        (path := staged / "bucket" / key).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    (staged / "expected.json").write_text(json.dumps(expected | known | {"month": month}, indent=1))
    for record in staged.glob("executor/*/supervisor.json"):
        # The cgroup in which this script runs is this machine's.
        record.write_text(re.sub(r'(/sys/fs/cgroup/[^/"]+)/[^"]+(/holdfast-)', r"\1\2", record.read_text()))
    for sparse in [*staged.glob("*/*.seg"), staged / "index" / "db"]:
        # These are preallocated and mostly zeros.
        subprocess.run(["fallocate", "--dig-holes", sparse], check=True)
    tar = ["tar", "--sparse", "--sort=name", "--numeric-owner", "--owner=0", "--group=0"]
    subprocess.run([*tar, "-czf", file, "-C", staged, *sorted(path.name for path in staged.iterdir())], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the released holdfast")
    parser.add_argument("directory", type=Path, help="where to write the archives")
    args = parser.parse_args()
    args.directory.mkdir(parents=True, exist_ok=True)
    with (
        scenario.webhook_receiver() as (url, _),
        IdentityProvider({"member": Person(["blue-team"])}) as provider,
        s3_mock.serve() as bucket,
        StripeMock() as stripe,
        SmtpServer() as smtp,
        scenario.released_cluster(args.binary.resolve()) as cluster,
    ):
        rule = {"group": "blue-team", "role": "tenant", "tenant": TENANT, "project": "vision"}
        smtp.sender_reply = "451 try again later"
        (tools := cluster.root / "tools").mkdir()
        settings = f'{SETTINGS}workloads.volumes = [{{ path = "{tools}" }}]\n'
        settings += provider.config([rule]) + stripe.config(cluster.root) + smtp.section()
        month = close_month(cluster, scenario.config_flags(cluster, settings))
        known = fill(cluster, url)
        scenario.set_secrets(cluster, TENANT, bucket.env)
        write_volumes(cluster, cluster.root / "project")
        known |= run_jobs(cluster, cluster.root / "project") | serve_customers(cluster, stripe)
        archive(cluster, month, known, bucket, args.directory / "log.tar.gz")

        # A node writes a snapshot only after six hours or 400,000 entries. A recovery writes one at once and, unlike a
        # restore, keeps the nodes, their checkpoints and the maintenance run.
        survivor, *others = cluster.nodes
        for node in others:
            node.stop(signal.SIGKILL)
        cluster.ok("cluster", "recover", "--yes", "--data", survivor.data)
        survivor.start()
        cluster.ok("credit", "add", TENANT, 1, "--reference", "after-the-snapshot")
        archive(cluster, month, known, bucket, args.directory / "snapshot.tar.gz")


if __name__ == "__main__":
    main()
