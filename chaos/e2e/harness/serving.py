"""A cluster with gateways, a service on it, and clients that keep it under load."""

import socket
import ssl
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess
from threading import Event
from typing import Any, Self

import httpx2

from cluster import HOST, TIMEOUT, Arg, Cluster, Node, wait

Json = Any
ENGINE: list[Arg] = [sys.executable, Path(__file__).parents[1] / "mocks/engine.py"]


class ServingCluster(Cluster):
    @property
    def trust(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.nodes[0].data / "identity" / "ca.crt")


def serving_cluster() -> Iterator[ServingCluster]:
    """Three nodes, whose gateways are all configured with one port, which is taken."""
    with (cluster := ServingCluster()), socket.create_server((HOST, 0)) as taken:
        config = cluster.root / "holdfast.toml"
        config.write_text(f"[gateway]\nport = {taken.getsockname()[1]}\nbody_mib_max = 48\n")
        cluster.add_voters("--simulate", "8xh100", "--config", config)
        for node in cluster.nodes:
            node.serve_flags = ["--config", config]
        yield cluster


class Service:
    def __init__(self, cluster: ServingCluster, name: str) -> None:
        self.cluster, self.name = cluster, name

    def cli(self, verb: str, *args: Arg) -> CompletedProcess[str]:
        return self.cluster.cli("service", verb, self.name, *args)

    def ok(self, verb: str, *args: Arg) -> str:
        return self.cluster.ok("service", verb, self.name, *args)

    def create(self, *flags: Arg, command: Sequence[Arg] = ENGINE, gpus: str = "1xh100", mode: str = "--wait") -> Self:
        self.ok("create", gpus, "--no-upload", "-y", mode, *flags, "--", *command)
        return self.connect()

    def connect(self) -> Self:
        self.key = self.cluster.ok("service", "key", "create", self.name).strip()
        self.urls = self.until(lambda shown: len(shown["urls"]) == len(self.cluster.nodes))["urls"]
        headers = {"authorization": f"Bearer {self.key}"}
        self.http = httpx2.Client(verify=self.cluster.trust, headers=headers, timeout=TIMEOUT, trust_env=False)
        return self

    def show(self) -> Json:
        return self.cluster.json("service", "show", self.name)

    def until(self, condition: Callable[[Json], object]) -> Json:
        try:
            return wait(lambda: condition(shown := self.show()) and shown, "the service")
        except TimeoutError as error:
            error.add_note(self.ok("show"))
            raise

    def has(self, count: int) -> Json:
        """Waits until the service has exactly `count` instances, all ready."""
        return self.until(lambda shown: [one["status"] for one in shown["instances"]] == ["ready"] * count)

    def url_at(self, node: Node) -> Json:
        return self.cluster.json("--address", node.address, "service", "show", self.name)["url"]


def new_service(cluster: ServingCluster) -> Iterator[Service]:
    yield Service(cluster, f"s{uuid.uuid4().hex[:8]}")
    for node in cluster.nodes:
        if not node.daemon.alive():
            node.start()
    for left in cluster.json("service", "list")["services"]:
        cluster.cli("service", "delete", left["name"], "--tenant", left["tenant"])
    wait(lambda: not cluster.json("service", "list")["services"], "the services to go")
    assert cluster.json("leases")["leases"] == []


@contextmanager
def load(service: Service, urls: list[str], path: str = "/v1/chat") -> Iterator[list[Json]]:
    """Keeps two POST requests open on each URL. Yields the outcomes: a response's JSON, or what went wrong."""
    outcomes, stop = [], Event()

    def client(url: str) -> None:
        while not stop.is_set():
            try:
                response = service.http.post(url + path, json={}).raise_for_status()
                outcomes.append(response.json() if "stream" not in path else {"events": response.text.count("data:")})
            except httpx2.HTTPError as error:
                outcomes.append({"error": repr(error)})
            time.sleep(0.02)

    with ThreadPoolExecutor(2 * len(urls)) as pool:
        clients = [pool.submit(client, url) for url in urls * 2]
        try:
            wait(lambda: len(outcomes) >= len(clients), "the first responses")
            yield outcomes
            count = len(outcomes)
            wait(lambda: len(outcomes) >= count + 2 * len(clients), "further responses")
        finally:
            stop.set()
        for done in clients:
            done.result()


def errors(outcomes: list[Json]) -> list[str]:
    return [outcome["error"] for outcome in outcomes if "error" in outcome]


def code(response: httpx2.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["code"]
