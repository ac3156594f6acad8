"""Scaling on latency: on llama-server, on slow responses and WebSockets, and in `service simulate`."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event

import pytest

from cluster import wait
from serving import new_service, serving_cluster

SLOW = """
import asyncio, os
from websockets.asyncio.server import serve
async def answer(connection, request):
    if request.path == "/slow":
        await asyncio.sleep(1)
        return connection.respond(200, "done")
async def main():
    server = await serve(lambda ws: ws.wait_closed(), "127.0.0.1", int(os.environ["PORT"]), process_request=answer)
    await server.serve_forever()
asyncio.run(main())
"""
CLOSING = """
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.wfile.write(b"HTTP/1.1 200 OK\\r\\ncontent-type: text/event-stream\\r\\ncontent-length: 1\\r\\n\\r\\n:")
        time.sleep(0.5)
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

cluster = pytest.fixture(serving_cluster, scope="module", name="cluster")
service = pytest.fixture(new_service, name="service")


@contextmanager
def clients(service, count, request):
    """Repeats a request from `count` clients across the gateways. Yields the responses so far."""
    responses, stop = [], Event()

    def client(url):
        while not stop.is_set():
            responses.append(request(url).raise_for_status())

    with ThreadPoolExecutor(count) as pool:
        results = pool.map(client, (service.urls * count)[:count])
        try:
            yield responses
        finally:
            stop.set()
        list(results)


def reasons(service):
    return [decision["reason"] for decision in service.show()["decisions"]]


def test_llama_server_grows_only_when_it_queues_and_shrinks_under_load(service):
    server = f"exec llama-server -m {os.environ['MODEL']} --port $PORT -t 1 -c 512 -np 1 --offline"
    flags = ["--instances=1-2", "--health=/health", "--latency-goal=1m", "--scale-down-after=8s"]
    service.create(*flags, "--env", f"PATH={os.environ['PATH']}", command=["sh", "-c", server])

    def complete(url):
        body = {"prompt": "Once", "max_tokens": 4, "ignore_eos": True, "stream": True}
        return service.http.post(f"{url}/v1/completions", json=body)

    complete(service.urls[0])
    with clients(service, 1, complete):
        with clients(service, 11, complete) as responses:
            # A target concurrency of 8 would add an instance here.
            wait(lambda: len(responses) >= 24, "responses within the goal")
            assert reasons(service) == ["created"]
            service.ok("update", "--latency-goal=100ms")
            service.has(2)
            assert "to the first byte" in reasons(service)[1]
        service.has(1)
        assert reasons(service)[-1] == "at most 1 needed for 8s"


def test_a_server_may_close_its_connection_after_a_stream_as_llama_server_does(service):
    service.create(command=[sys.executable, "-c", CLOSING])
    assert [service.http.post(url).status_code for url in service.urls * 2] == [200] * 6


def test_slow_responses_add_no_instance_but_websockets_do(cluster, service):
    service.create("--instances=1-4", "--latency-goal=100ms", command=[sys.executable, "-c", SLOW])
    assert "100 ms to the first byte" in service.ok("show")
    with clients(service, 20, lambda url: service.http.get(f"{url}/slow")) as responses:
        wait(lambda: len(responses) >= 200, "ten seconds of load")
    assert reasons(service) == ["created"]
    headers = {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-version": "13"}
    headers["sec-websocket-key"] = "A" * 22 + "=="
    with ExitStack() as stack:
        for _ in range(9):
            opened = stack.enter_context(service.http.stream("GET", f"{service.urls[0]}/ws", headers=headers))
            assert opened.status_code == 101
        service.has(2)
    service.ok("update", "--target-concurrency=8")
    assert "target 8" in service.ok("show")


def test_simulate_reads_burstgpt_and_scales_on_latency_by_default(cluster, tmp_path):
    trace = tmp_path / "trace.csv"
    rows = "".join(f"{number / 3},ChatGPT,1000,200,1200,API log\n" for number in range(900))
    trace.write_text("Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n" + rows)
    warning = cluster.cli("service", "simulate", trace).stderr
    assert all(column in warning for column in ("Model", "Total tokens", "Log Type"))
    default, fixed = (cluster.json("service", "simulate", trace, *flags) for flags in ([], ["--target-concurrency=8"]))
    assert (default["latency_goal_ms"], default["policies"][0]["launches"]) == (2000, 0)
    assert fixed["latency_goal_ms"] is None and fixed["policies"][0]["launches"] > 0
