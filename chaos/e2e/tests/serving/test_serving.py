"""Services on three nodes. All three gateways are configured with one port, which is taken."""

import json
import os
import shutil
import signal
import socket
import sys
import time
import zlib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import httpx2
import openai
import pytest
from websockets.sync.client import connect

from cluster import HOST, TIMEOUT, wait
from serving import ENGINE, Service, code, errors, load, new_service, serving_cluster

ECHO = """
import os
from websockets.sync.server import serve
echo = lambda ws: [ws.send(message) for message in ws]
serve(echo, "127.0.0.1", int(os.environ["PORT"]), max_size=None).serve_forever()
"""


cluster = pytest.fixture(serving_cluster, scope="module", name="cluster")
service = pytest.fixture(new_service, name="service")


def test_the_openai_client_streams_from_llama_server_also_from_zero(cluster, service):
    server = f"exec llama-server -m {os.environ['MODEL']} --port $PORT -t 1 -c 512 --offline"
    flags = ["--instances", "0-1", "--health", "/health", "--served-model-name", "HuggingFaceTB/SmolLM2"]
    service.create(*flags, "--env", f"PATH={os.environ['PATH']}", command=["sh", "-c", server])
    question = [{"role": "user", "content": "What is the capital of France?"}]

    def ask(base_url, model):
        http = openai.DefaultHttpxClient(verify=cluster.trust, trust_env=False)
        client = openai.OpenAI(base_url=base_url, api_key=service.key, http_client=http, max_retries=0)
        options = {"max_tokens": 10, "temperature": 0, "stream_options": {"include_usage": True}}
        chunks = list(client.chat.completions.create(model=model, messages=question, stream=True, **options))
        pieces = [chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices]
        assert len(pieces) > 3 and "Paris" in "".join(pieces)
        return client, chunks[-1].usage

    _, first = ask(f"{service.urls[0]}/v1", "anything")
    service.ok("update", "--scale-down-after", "1s")
    assert service.has(0)["micros_per_hour"] == 0
    service.ok("update", "--scale-down-after", "10m")
    client, second = ask(f"https://{urlsplit(service.urls[1]).netloc}/v1", "HuggingFaceTB/SmolLM2")
    assert [model.id for model in client.models.list()] == ["HuggingFaceTB/SmolLM2"]
    client.api_key = cluster.token("tenant", "--tenant", "default")
    with pytest.raises(openai.NotFoundError, match="no service has the name or model"):
        client.chat.completions.create(model="other", messages=question)

    shown = service.until(lambda shown: shown["usage"]["requests"] == 2)
    tokens = [first.prompt_tokens + second.prompt_tokens, first.completion_tokens + second.completion_tokens]
    assert [shown["keys"][0]["usage"][name] for name in ("input_tokens", "output_tokens")] == tokens
    assert [one["reason"] for one in shown["decisions"]] == ["created", "no requests for 1s", "a request arrived"]


def test_updates_rollbacks_and_a_scale_down_fail_no_request(cluster, service):
    service.create("--instances", 3, "--health", "/health", "--env", "VERSION=1", "--env", "KEPT=yes")
    assert {instance["zone"] for instance in service.has(3)["instances"]} == {"a", "b", "c"}
    with load(service, service.urls) as short, load(service, service.urls, "/stream?20") as streams:
        service.ok("update", "--wait", "--env", "VERSION=2")
        shown = service.has(3)
        assert {instance["zone"] for instance in shown["instances"]} == {"a", "b", "c"}
        assert shown["instance"]["environment"] == {"KEPT": "yes", "VERSION": "2"}
        service.ok("scale", 1)
        service.has(1)
        halted = service.cli("update", "--wait", "--no-upload", "--", "sh", "-c", "echo no such model; exit 3")
        assert halted.returncode == 66 and "exited with code 3" in halted.stderr, halted.stderr
        assert "revision 2 keeps serving" in halted.stderr
        assert "no such model" in service.ok("logs")
        service.ok("rollback", "--wait", "--to", 1)
        service.has(1)
    assert errors(short + streams) == []
    assert {stream["events"] for stream in streams} == {20}
    assert {outcome["version"] for outcome in short} == {"1", "2"} and short[-1]["version"] == "1"
    service.until(lambda shown: shown["usage"]["requests"] == len(short + streams))
    rollups = cluster.ok("--json", "events", "--after", 0, "--type", "service-metered").splitlines()
    assert len(rollups) < len(short) / 10


def test_a_node_kill_fails_only_its_own_requests_and_lost_quorum_fails_none(cluster, service):
    victim = service.create("--instances", 3).has(3)["instances"][0]
    node = next(node for node in cluster.nodes if node.name == victim["node"])
    survivors = [other for other in cluster.nodes if other is not node]
    urls = [service.url_at(other) for other in survivors]
    with load(service, urls) as outcomes, ExitStack() as stack:
        gate, lines, leases = cluster.root / "killed", [], []

        def open_stream():
            stream = service.http.stream("POST", f"{urls[0]}/stream?100", headers={"x-gate": str(gate)})
            lines.append(stack.enter_context(stream).raise_for_status().iter_lines())
            leases.append(json.loads(next(lines[-1]).removeprefix("data:"))["lease"])
            return len(leases) >= 6 and len(set(leases)) == 3

        # A gateway passes over an instance that has other requests, or was slow to admit one.
        wait(open_stream, "streams on every instance")
        node.power_off()
        gate.touch()
        assert victim["lease"] in leases
        for lease, rest in zip(leases, lines, strict=True):
            if lease == victim["lease"]:
                with pytest.raises(httpx2.RemoteProtocolError):
                    list(rest)
            else:
                assert sum(line.startswith("data:") for line in rest) == 99
        service.until(lambda shown: node.name not in {instance.get("node") for instance in shown["instances"]})
        assert node.name not in {instance["node"] for instance in service.has(3)["instances"]}
    # One for each client at most.
    assert len(errors(outcomes)) <= 4

    with load(service, urls[:1]) as outcomes:
        survivors[1].daemon.process.send_signal(signal.SIGSTOP)
        try:
            wait(lambda: cluster.cli("--address", survivors[0].address, "nodes").returncode, "the quorum to go")
            # Longer than a node lease, after which an ordinary workload is frozen.
            time.sleep(5)
            count = len(outcomes)
            wait(lambda: len(outcomes) > count + 20, "responses without a leader")
            unknown = service.key[:-1] + "01"[service.key.endswith("0")]
            for key, expected in ((unknown, (503, "gateway_stale")), ("malformed", (401, "invalid_api_key"))):
                assert code(service.http.get(urls[0], headers={"authorization": f"Bearer {key}"})) == expected
        finally:
            survivors[1].daemon.process.send_signal(signal.SIGCONT)
    assert len(errors(outcomes)) <= 2 and errors(outcomes[count:]) == []


def test_an_instance_that_never_turns_healthy_costs_three_start_timeouts(service):
    flags = ["--wait", "--health", "health", "--start-timeout", "3s", "--env", "SICK=1"]
    failed = service.cli("create", "1xh100", "--no-upload", "-y", *flags, "--", *ENGINE)
    assert failed.returncode == 66 and "was not healthy within 3s" in failed.stderr, failed.stderr
    shown = service.connect().has(0)
    response = service.http.get(service.urls[0])
    assert code(response) == (503, "service_not_running") and "halted" in response.text
    assert (shown["status"], shown["micros_per_hour"]) == ("failed", 0)
    ended = service.cluster.json("leases", "--ended", "--name", service.name)["leases"]
    assert len(ended) == 3 and shown["cost_micros"] == sum(lease["charged_micros"] for lease in ended) > 0


def test_large_bodies_pass_and_oversized_or_slow_ones_reach_no_instance(cluster, service):
    service.create(gpus="1xh100:50%")
    body = json.dumps({"messages": "token " * 5_000_000, "model": service.name}).encode()
    gateways = [urlsplit(url) for url in service.urls]
    slow = cluster.trust.wrap_socket(socket.create_connection((HOST, gateways[0].port)), server_hostname=HOST)
    head = f"POST {gateways[0].path}/ HTTP/1.1\r\nauthorization: Bearer {service.key}\r\ncontent-length: 9\r\n\r\n"
    slow.sendall(f"{head}{{".encode())
    host = cluster.node_of(service.show()["instances"][0]["lease"])
    other = next(node for node in cluster.nodes if node is not host)
    for node in (host, other):
        gateway, status = urlsplit(service.url_at(node)).netloc, Path(f"/proc/{node.daemon.process.pid}/status")

        def peak_kib(status=status):
            return int(status.read_text().split("VmHWM:")[1].split()[0])

        before = peak_kib()
        assert service.http.post(f"https://{gateway}/v1/chat", content=body).json()["crc"] == zlib.crc32(body)
        assert peak_kib() - before < len(body) / 2048
    assert code(service.http.post(service.urls[0], content=body * 2)) == (413, "body_too_large")
    assert code(service.http.post(service.urls[0], content=iter([body, body]))) == (413, "body_too_large")
    with slow, slow.makefile() as response:
        assert "408" in next(response) and "arrives too slowly" in response.read()
    assert service.until(lambda shown: shown["usage"]["requests"] >= 2)["usage"]["requests"] == 2


def test_overload_is_rejected_at_once_and_adds_instances(service):
    service.create("--instances", "1-2", "--max-concurrency", 2)
    with ExitStack() as stack:
        service.ok("scale", 1)
        for url in service.urls[:2]:
            stack.enter_context(service.http.stream("GET", f"{url}/stream?9999")).raise_for_status()
        for url in service.urls:
            response = service.http.get(url)
            assert (code(response), response.headers["retry-after"]) == ((429, "overloaded"), "1")
        service.ok("scale", "1-2")
        wait(lambda: service.http.get(service.urls[2]).is_success, "a second instance")
        assert "concurrent requests" in service.show()["decisions"][-1]["reason"]
    wait(lambda: service.ok("logs").count("cancelled") == 2, "the instance to see its clients leave")


def test_the_queue_is_bounded_in_length_and_time(service):
    service.create("--queue", 1, "--queue-timeout", "10m", mode="--detach", command=["sleep", "600"])
    with ThreadPoolExecutor() as pool:
        requests = [pool.submit(service.http.get, service.urls[0]) for _ in range(3)]
        wait(lambda: sum(request.done() for request in requests) >= 2, "two rejections")
        service.ok("update", "--queue-timeout", "3s", "--detach")
    responses = [request.result() for request in requests]
    assert Counter(map(code, responses)) == {(503, "queue_full"): 2, (503, "queue_timeout"): 1}
    assert all(response.headers["retry-after"] for response in responses)


def test_credentials_are_checked_and_never_forwarded(cluster, service):
    url = service.create().urls[0]
    other = Service(cluster, "研发").create("--env", "SECRET=hunter2")
    assert other.http.get(other.urls[1]).is_success
    cluster.ok("tenant", "set", "stranger")
    own, stranger = (cluster.token("tenant", "--tenant", tenant) for tenant in ("default", "stranger"))
    reader = cluster.token("read-only")

    def get(token, **headers):
        return service.http.get(f"{url}/a%20b?c=d", headers={"authorization": f"Bearer {token}", **headers})

    response = get(own, cookie="__Host-holdfast-session-1=secret; theme=dark")
    seen = response.json()
    assert (seen["path"], seen["headers"]["cookie"]) == ("/a%20b?c=d", "theme=dark")
    assert "authorization" not in seen["headers"] and "set-cookie" not in response.headers
    wrong = service.key[:-1] + "01"[service.key.endswith("0")]
    assert [get(token).status_code for token in (wrong, stranger, reader, other.key)] == [401, 404, 403, 403]
    assert cluster.http("GET", "/v1/leases", token=service.key)[0] == 401
    for path in ("/v1/services", "/v1/events?from=start&version=15&limit=1000&type=service-configured"):
        assert ["hunter2" in cluster.http("GET", path, token=token)[1] for token in (own, reader)] == [True, False]
        assert service.name not in cluster.http("GET", path, token=stranger)[1]

    assert [code(service.http.request(method, f"{url}/crash")) for method in ("POST", "GET")] == [
        (502, "instance_failed")
    ] * 2
    wait(lambda: service.ok("logs").count("crashed on GET") >= 2, "the instance's output")
    assert [service.ok("logs").count(f"crashed on {method}") for method in ("POST", "GET")] == [1, 2]
    with service.http.stream("GET", f"{url}/stream?9999") as stream, pytest.raises(httpx2.RemoteProtocolError):
        cluster.ok("service", "key", "revoke", service.name, service.show()["keys"][0]["id"])
        stream.read()
    assert code(service.http.get(url)) == (401, "invalid_api_key")


def test_websockets_pass_every_gateway(cluster, service):
    service.create(command=[sys.executable, "-c", ECHO])
    for url in service.urls:
        options = {"additional_headers": {"authorization": f"Bearer {service.key}"}, "max_size": None, "proxy": None}
        with connect(url.replace("https", "wss"), ssl=cluster.trust, **options) as echo:
            for message in ("hello", os.urandom(3_000_000)):
                echo.send(message)
                assert echo.recv(TIMEOUT) == message


def test_a_sandboxed_tenant_serves_its_upload_from_a_job_file_up_to_a_cap(cluster, service, tmp_path):
    cluster.ok("tenant", "set", "sandboxed")
    token = cluster.token("tenant", "--tenant", "sandboxed")
    shutil.copy(ENGINE[1], tmp_path)
    (tmp_path / "job.toml").write_text("gpus = '1xh100'\ninstances = '0-1'\ncommand = '/usr/bin/python3 engine.py'\n")
    env = {"HOLDFAST_TOKEN": token}
    url = cluster.ok("service", "create", "web", "-y", "--wait", "-f", "job.toml", env=env, cwd=tmp_path).strip()
    cluster.ok("service", "scale", "web", 0, env=env)
    wait(lambda: not cluster.json("service", "show", "web", env=env)["instances"], "no instances")
    cluster.ok("service", "scale", "web", "0-1", env=env)
    with httpx2.Client(verify=cluster.trust, headers={"authorization": f"Bearer {token}"}, timeout=TIMEOUT) as http:
        assert http.get(url).is_success
        cap = cluster.json("service", "show", "web", env=env)["cost_micros"] + 5_000
        cluster.ok("service", "update", "web", "--cap", f"{cap / 1e6:.6f}", env=env)
        wait(lambda: "cost cap" in http.get(url).text, "the cap")
    assert cluster.json("service", "show", "web", env=env)["cost_micros"] <= cap


def test_a_process_that_has_taken_the_port_gets_no_request(service):
    with socket.create_server((HOST, 0)) as squatter:
        port = squatter.getsockname()[1]
        service.create(f"--env=PORT={port}", command=["sleep", "600"], mode="--detach")
        problem = f"cannot connect to $PORT: another process on the node has port {port}"
        shown = service.until(lambda shown: [one["problem"] for one in shown["instances"]] == [problem])
        assert shown["ready"] == 0


def test_scaling_below_a_schedule_blocks_no_other_update(service):
    service.create("--instances=0-2", "--schedule=mon 08:00-08:01=2", mode="--detach")
    service.ok("scale", "0")
    service.ok("update", "--env=A=b", "--detach")
    assert service.show()["instance"]["environment"] == {"A": "b"}
    assert "a schedule keeps 2 instances" in service.cli("update", "--instances=0-1").stderr


def test_an_update_does_not_inherit_from_a_revision_that_was_given_up(service):
    service.create(command=["sh", "-c", 'test -z "$BAD" && exec "$@"', "sh", *ENGINE])
    service.until(lambda shown: shown["stable_revision"] == 1)
    assert service.cli("update", "--env=BAD=1", "--wait").returncode == 66
    service.ok("update", "--env=GOOD=1", "--wait")
    assert service.show()["instance"]["environment"] == {"GOOD": "1"}
    service.cluster.ok("service", "key", "revoke", service.name, service.key)
    assert service.show()["keys"] == []
