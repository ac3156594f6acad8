"""Fills a cluster with the records that an upgrade must preserve."""

import json
import shutil
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urlsplit

from cluster import HOST, TIMEOUT, Arg, Cluster, Env, Node, new_request_id, wait

LEASE_REQUEST = {"devices": 1, "models": ["h100"], "duration_ms": 60_000, "command": ["true"]}
MEMBER = "ann@example.com"
SECRET = "made-up sécret"
TARIFF = """
gpus.h100 = { on_demand = 3600, spot = 1200 }
fees = { storage_per_gb_month = 0.10, transfer_per_gb = 0.02, minimum = "1s" }
billing.seller = "Example GPUs Ltd"
tax = { name = "VAT", rate = "8.875%" }
"""


@contextmanager
def webhook_receiver() -> Iterator[tuple[str, list[Any]]]:
    """Yields a loopback URL and the list of events posted to it."""
    events: list[Any] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            events.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer((HOST, 0), Receiver) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://{HOST}:{server.server_port}/", events
        finally:
            server.shutdown()


def config_flags(cluster: Cluster, more: str = "") -> list[Arg]:
    """Returns node flags that allow loopback webhooks and make capacity independent of this machine."""
    path = cluster.root / "holdfast.toml"
    settings = f'webhooks.networks = ["{HOST}/32"]\ndevices = {{ cpu_milli = 64000, memory_mib = 512000 }}\n'
    path.write_text(settings + more)
    return ["--config", path]


def populate(cluster: Cluster, tenant: str, webhook_url: str) -> None:
    """Creates a tenant with leases in every stable state. Needs four free H100s, and `holdfast` on the nodes' PATH."""
    owner = ["--tenant", tenant]
    cluster.ok("tenant", "set", tenant, "--devices", 8)
    cluster.ok("tenant", "limit", tenant, "--model", "h100=7", "--per-hour", 60, "--priority", 200)
    cluster.token("tenant", *owner)
    cluster.ok("price", "set", "h100", "3.10")
    cluster.ok("cluster", "preemption", "10m")
    cluster.ok("webhook", "add", webhook_url, "--name", f"{tenant}-hook", "--type", "lease-ended")

    cluster.reaches(cluster.lease("echo $GREETING", *owner, "--env", "GREETING=héllo", "--cap", 5), "ended")
    cluster.reaches(cluster.lease("exit 3", *owner, "--plan", "spot"), "ended")
    released = cluster.lease("exec sleep 1h", *owner, "--spread", gpus="2xh100")
    cluster.reaches(released, "active")
    cluster.ok("release", released)
    cluster.reaches(released, "ended")

    fraction = cluster.lease("exec sleep 1h", *owner, "--prefer", "zone:a=2", gpus="1xh100:40%")
    cluster.reaches(fraction, "active")
    cluster.ok("renew", fraction, "--for", "2h")
    trainer = cluster.lease("holdfast trainer --steps 100 --step-ms 1; exec sleep 1h", *owner, "--checkpoints")
    wait(lambda: cluster.json("show", trainer)["checkpoint_step"], "a checkpoint")

    reservation = cluster.json("reserve", "1xh100", *owner, "--from", "24h", "--for", "2h", "--yes")["reservation"]
    cluster.lease("true", *owner, "--reservation", reservation)
    cluster.ok("subscribe", f"{tenant}-invoices", "--type", "lease-charged", "--from", "start", "--once")


def open_account(cluster: Cluster, tenant: str) -> None:
    """Creates a trusted tenant with a payment, charges, a refund and a commitment. Needs cluster version 13."""
    owner = ["--tenant", tenant]
    tariff = cluster.root / "tariff.toml"
    tariff.write_text(f'{TARIFF}discounts.{tenant} = "10%"\n')
    cluster.ok("tenant", "set", tenant, "--trusted")
    cluster.ok("tenant", "address", tenant, r"Müller & Co\n1 High Street")
    cluster.ok("tariff", "apply", tariff)
    cluster.ok("credit", "add", tenant, 50_000, "--reference", f"{tenant}-wire", "--note", "first payment")
    cluster.ok("credit", "charge", tenant, "12.50", "--reference", f"{tenant}-support")
    leases = [cluster.lease("sleep 1", *owner, "--plan", plan) for plan in ("on-demand", "spot")]
    for lease in leases:
        cluster.reaches(lease, "ended")
    cluster.ok("credit", "refund", tenant, "0.25", "--lease", leases[0], "--reference", f"{tenant}-refund")
    cluster.ok("price", "set", "h100", "2.90")
    cluster.ok("reserve", "1xh100", *owner, "--months", 12, "--name", "commitment", "--yes")
    cluster.ok("credit", "limit", tenant, "prepaid")
    cluster.ok("budget", "set", tenant, 40_000, "--stop")


def write_project(cluster: Cluster) -> Path:
    """Creates a directory to upload. Each file named `large` spans two chunks."""
    project = cluster.root / "project"
    for name in ("result", "shard0", "shard1"):
        (project / name / "nested").mkdir(parents=True)
        (project / name / "large").write_text(f"{name}\n" * 40_000)
        (project / name / "nested" / "größe.txt").write_text(f"small file of {name}\n")
    (project / "result" / "empty").touch()
    (project / "result" / "link").symlink_to("large")
    (project / "result" / "nested" / "größe.txt").chmod(0o755)
    shutil.copy(Path(__file__).parents[1] / "mocks/engine.py", project)
    return project


def run_project(cluster: Cluster, tenant: str, project: Path) -> str:
    """Runs a gang to its end, with an upload, a secret, an output and a checkpoint of two shards. Returns its lease."""
    owner = ["--tenant", tenant]
    cluster.ok("secret", "set", "API_TOKEN", SECRET, *owner)
    script = """echo "rank $HOLDFAST_RANK has ${#API_TOKEN} bytes"; echo warning >&2; cp -a result out
    step=$HOLDFAST_CHECKPOINT_DIR/step_7; mkdir $step; cp -r shard$HOLDFAST_RANK $step
    holdfast checkpoint commit $step; sleep 3; echo done"""
    flags = ["--nodes", "2", "--checkpoints", "--keep-checkpoints", "30d", "--retries", "2", "--output", "out"]
    flags += ["--secret", "API_TOKEN", "--name", "gang", "--for", "1h", "--yes"]
    cluster.ok("run", "2xh100", *owner, *flags, "--", "sh", "-c", script, cwd=project)
    return str(cluster.reaches("gang", "ended")["id"])


def create_service(cluster: Cluster, tenant: str, project: Path, instances: int) -> str:
    """Starts the service `chat` from an upload, with a revoked key and a valid one. Returns the valid one."""
    service = ["chat", "--tenant", tenant]
    flags: list[Arg] = ["--instances", instances, "--health", "/health", "--env", "VERSION=1", "--yes", "--wait"]
    cluster.ok("service", "create", *service, "1xh100", *flags, "--", "python3", "engine.py", cwd=project)
    revoked, key = (cluster.ok("service", "key", "create", *service).strip() for _ in range(2))
    cluster.ok("service", "key", "revoke", *service, revoked)
    return key


def gateway_url(cluster: Cluster, tenant: str, node: Node) -> str:
    """Returns the URL of the service `chat` at one node's gateway."""
    return str(cluster.json("service", "show", "chat", "--tenant", tenant, "--address", node.address)["url"])


def call_service(cluster: Cluster, url: str, key: str) -> Any:
    """Sends a GET request through a gateway, and returns the instance's description of it."""
    trust = ssl.create_default_context(cafile=cluster.nodes[0].data / "identity" / "ca.crt")
    target = urlsplit(url)
    with closing(HTTPSConnection(target.netloc, context=trust, timeout=TIMEOUT)) as connection:
        connection.request("GET", f"{target.path}/v1/chat", headers={"authorization": f"Bearer {key}"})
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        raise RuntimeError(f"{url} returned {response.status}: {body!r}")
    return json.loads(body)


def set_secrets(cluster: Cluster, tenant: str, secrets: Env) -> None:
    for name, value in secrets.items():
        cluster.ok("secret", "set", name, value, "--tenant", tenant)


def await_mirror(cluster: Cluster, tenant: str, noun: str, name: str) -> None:
    def is_current() -> bool:
        view = cluster.json(noun, "show", name, "--tenant", tenant)
        return bool(view["snapshot"]) and (view["mirrored"] or {}).get("snapshot") == view["snapshot"]["id"]

    try:
        wait(is_current, f"the mirror of {name}")
    except TimeoutError as error:
        error.add_note(cluster.ok(noun, "show", name, "--tenant", tenant))
        raise


def create_volume(cluster: Cluster, tenant: str, project: Path) -> None:
    """Creates the shared volume `data`, which holds the project and is mirrored. Needs the tenant's AWS secrets."""
    owner = ["--tenant", tenant]
    cluster.ok("volume", "create", "data", "--mirror", "s3://lab/data", *owner)
    cluster.ok("cp", project, "data:", *owner)
    cluster.ok("share", "volume", "data", *owner)
    await_mirror(cluster, tenant, "volume", "data")


def add_member(cluster: Cluster, tenant: str) -> str:
    """Invites a member with limits, who creates the private volume `notes`. Returns the member's token."""
    limits = ["--gpus=2", "--budget=500", "--tenant", tenant]
    token = str(cluster.json("member", "invite", MEMBER, "--token", *limits)["token"])
    cluster.ok("volume", "create", "notes", env={"HOLDFAST_TOKEN": token})
    return token


def reject_requests(cluster: Cluster, tenant: str, token: str) -> list[tuple[dict[str, Any], Any]]:
    """Sends requests that the state machine rejects. Returns each one's `Cluster.http` arguments and response.

    Rejections are stored and hashed with their text, so replicas of different versions must word them identically.
    """
    ended = cluster.json("leases", "--ended")["leases"][0]["id"]
    changes: list[dict[str, Any]] = [
        {"devices": 0, "models": ["h100"]},
        {"devices": 8},
        {"devices": 100},
        {"devices": 2, "share_milli": 500},
        {"duration_ms": 1},
        {"command": []},
        {"models": ["t4"]},
        {"zones": ["nowhere"]},
        {"labels": ["cooling=ice"]},
        {"priority": 255},
        {"reservation": "reservation-1"},
    ]
    requests = [("/v1/leases", {**LEASE_REQUEST, "tenant": tenant, **change}) for change in changes]
    requests += [(f"/v1/leases/{ended}/renew", {"more_ms": 60_000})]
    requests += [("/v1/subscriptions", {"name": f"{tenant}-invoices"})]
    rejected = []
    for path, body in requests:
        request: dict[str, Any] = {"method": "POST", "path": path, "body": body, "request_id": new_request_id()}
        status, text = cluster.http(**request, token=token)
        if not json.loads(text).get("rejection"):
            raise RuntimeError(f"{request} was not rejected: {status} {text}")
        rejected.append((request, json.loads(text)))
    return rejected


def released_cluster(binary: Path) -> Cluster:
    """Returns a cluster that runs a copy of `binary` on its PATH, which keeps this machine's paths out of its data."""
    cluster = Cluster(binary)
    (cluster.root / "bin").mkdir()
    cluster.binary = Path(shutil.copy(binary, cluster.root / "bin" / "holdfast"))
    cluster.env["PATH"] = f"{cluster.root}/bin:/usr/bin:/bin"
    return cluster
