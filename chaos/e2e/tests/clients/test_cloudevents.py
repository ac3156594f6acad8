"""Validates real events with the official JavaScript CloudEvents SDK, which must be on NODE_PATH."""

import json
import os
import ssl
import subprocess
from contextlib import closing
from datetime import datetime
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import urlsplit

import pytest

from cluster import HOST, TIMEOUT, wait
from scenario import config_flags, populate, released_cluster

STRUCTURED = {"content-type": "application/cloudevents+json"}


def sdk_errors(messages):
    script = Path(__file__).parents[2] / "cloudevents" / "validate.cjs"
    return json.loads(subprocess.check_output(["node", script], input=json.dumps(messages), text=True))


def as_messages(events):
    return [{"headers": STRUCTURED, "body": json.dumps(event)} for event in events]


def assert_conform(messages):
    assert messages
    assert sdk_errors(messages) == [None] * len(messages)
    # The SDK neither checks the range of integers nor rejects a missing id or time, which it generates.
    for event in (json.loads(message["body"]) for message in messages):
        assert event["id"] and event["time"]
        for name in event.keys() - {"data"}:
            value = event[name]
            assert isinstance(value, str) or (isinstance(value, int) and -(2**31) <= value < 2**31), name


@pytest.fixture(scope="module")
def receiver():
    """Yields a URL, and the messages posted to each path below it."""
    posted = {}

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"])).decode()
            posted.setdefault(self.path, []).append({"headers": dict(self.headers), "body": body})
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer((HOST, 0), Receiver) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://{HOST}:{server.server_port}", posted
        server.shutdown()


@pytest.fixture(scope="module")
def cluster(receiver):
    with released_cluster(Path(os.environ["HOLDFAST"])) as cluster:
        cluster.add("--simulate", "4xh100", *config_flags(cluster))
        wait(lambda: cluster.json("cluster", "status")["machine_level"] >= 11, "the cluster version")
        populate(cluster, "blue", f"{receiver[0]}/default")
        cluster.ok("note", "tests", "研发部")
        cluster.ok("cordon", "n0")
        yield cluster


@pytest.fixture(scope="module")
def token(cluster):
    return cluster.token("operator")


def events_path(cluster, query):
    version = cluster.json("cluster", "status")["machine_level"]
    return f"/v1/events?from=start&version={version}&{query}"


def page(cluster, token, query):
    status, body = cluster.http("GET", events_path(cluster, f"limit=1000&{query}"), token=token)
    assert status == 200, body
    return json.loads(body)["events"]


def stream(cluster, token, query, accept, count):
    node = cluster.nodes[0]
    trust = ssl.create_default_context(cafile=node.data / "identity" / "ca.crt")
    headers = {"authorization": f"Bearer {token}", "accept": accept}
    events = []
    with closing(HTTPSConnection(node.address, context=trust, timeout=TIMEOUT)) as connection:
        connection.request("GET", events_path(cluster, query), headers=headers)
        for line in connection.getresponse():
            text = line.decode().removeprefix("data: ")
            if text.startswith("{") and "next" not in (event := json.loads(text)):
                events.append(event)
            if len(events) == count:
                break
    return events


def test_strict_pages_conform_and_name_a_schema_that_is_served(cluster, token):
    events = page(cluster, token, "strict=true")
    assert len({event["type"] for event in events}) >= 25
    assert_conform(as_messages(events))
    for uri, name in {(event["dataschema"], event["data"]["type"]) for event in events}:
        assert json.loads(cluster.http("GET", urlsplit(uri).path, token=token)[1])["title"] == name


@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
@pytest.mark.parametrize("query", ["strict=true", "strict=false"])
def test_streams_equal_pages(cluster, token, accept, query):
    events = page(cluster, token, query)
    assert stream(cluster, token, query, accept, len(events)) == events


def test_the_default_form_differs_in_two_attributes_only(cluster, token):
    default = page(cluster, token, "")
    for event, strict in zip(default, page(cluster, token, "strict=true")[: len(default)], strict=True):
        time_ms = round(datetime.fromisoformat(strict["time"]).timestamp() * 1000)
        assert event == {**strict, "timems": time_ms, "dataschema": urlsplit(strict["dataschema"]).path}
    # This also shows that the validator can fail.
    assert "dataschema" in sdk_errors(as_messages(default[:1]))[0]


def test_a_strict_webhook_conforms_and_another_keeps_its_form(cluster, receiver):
    url, posted = receiver
    cluster.ok("webhook", "add", f"{url}/strict#strict", "--name", "strict", "--from", "start")
    wait(lambda: any("holdfast.node-cordoned" in each["body"] for each in posted.get("/strict", [])), "the deliveries")
    assert_conform(list(posted["/strict"]))
    assert "timems" in json.loads(wait(lambda: posted.get("/default"), "a delivery")[0]["body"])


def test_the_cli_prints_the_strict_form(cluster, token):
    events = page(cluster, token, "strict=true")
    printed = [json.loads(line) for line in cluster.ok("events", "--strict").splitlines()]
    assert printed[: len(events)] == events
