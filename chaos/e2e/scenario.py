"""Fills a cluster with the records that an upgrade must preserve."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from cluster import HOST, Arg, Cluster, new_request_id, wait

ORDER = {"devices": 1, "models": ["h100"], "duration_ms": 60_000, "command": ["true"]}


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


def config_flags(cluster: Cluster) -> list[Arg]:
    """Returns node flags that allow loopback webhooks and make capacity independent of this machine."""
    path = cluster.root / "holdfast.toml"
    path.write_text(f'webhooks.networks = ["{HOST}/32"]\ndevices = {{ cpu_milli = 64000, memory_mib = 512000 }}\n')
    return ["--config", path]


def populate(cluster: Cluster, tenant: str, webhook_url: str) -> None:
    """Creates a tenant with leases in every lasting state. Needs four free H100s, and `holdfast` on the nodes' PATH."""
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


def reject_requests(cluster: Cluster, tenant: str, token: str) -> list[tuple[dict[str, Any], Any]]:
    """Sends requests that the state machine rejects. Returns each one's `Cluster.http` arguments and response.

    Rejections are stored and hashed with their text, so replicas of different versions must word them identically.
    """
    ended = cluster.json("leases", "--ended")["leases"][0]["id"]
    changes: list[dict[str, Any]] = [
        {"devices": 0},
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
    requests = [("/v1/leases", {**ORDER, "tenant": tenant, **change}) for change in changes]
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
    """Returns a cluster whose workloads find `binary` on PATH, which keeps machine paths out of the log."""
    return Cluster(binary, {"PATH": f"{binary.parent}:/usr/bin:/bin"})
