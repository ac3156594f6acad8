"""Tenant limits under many open connections, and a secret's rotation under the Standard Webhooks library."""

import queue
import resource
import socket
import ssl
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from cluster import HOST, TIMEOUT, Cluster, Machine, wait


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        config = cluster.root / "holdfast.toml"
        config.write_text(f'[webhooks]\nnetworks = ["{HOST}"]\n[api]\nrequest_timeout_ms = 600000\n')
        cluster.add("--simulate", "1xh100", "--config", config)
        yield cluster


def test_unfinished_requests_hold_up_only_their_tenant(cluster):
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    tokens = {}
    for tenant in ("red", "blue"):
        cluster.ok("tenant", "set", tenant)
        tokens[tenant] = cluster.token("tenant", "--tenant", tenant)
    node = cluster.nodes[0]
    trust = ssl.create_default_context(cafile=node.data / "identity" / "ca.crt")
    head = (
        f"POST /v1/leases HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {tokens['red']}\r\ncontent-length: 99\r\n\r\n{{"
    )
    with ExitStack() as stack:
        for _ in range(1030):
            plain = socket.create_connection((HOST, node.ports["--port"]), TIMEOUT)
            last = stack.enter_context(trust.wrap_socket(plain, server_hostname=HOST))
            last.sendall(head.encode())
        response = last.recv(4096).decode().lower()
        assert response.startswith("http/1.1 429")
        assert "retry-after: 1" in response
        for path in ("/healthz", "/readyz", "/metrics", "/v1/nodes"):
            assert cluster.http("GET", path, token=cluster.token("operator"))[0] == 200
        assert cluster.http("GET", "/v1/leases", token=tokens["blue"])[0] == 200
        status, body = cluster.http("GET", "/v1/leases", token=tokens["red"])
        assert (status, "256 open requests" in body) == (429, True)
    wait(lambda: cluster.http("GET", "/v1/leases", token=tokens["red"])[0] == 200, "the tenant's requests to end")


def test_the_daemon_raises_a_shells_open_file_limit():
    with Cluster() as cluster:
        node = cluster.add("--simulate", "1xh100", machine=Machine(enter=("prlimit", "--nofile=1024:4000")))
        assert resource.prlimit(node.daemon.process.pid, resource.RLIMIT_NOFILE) == (4000, 4000)


def test_both_secrets_verify_until_the_overlap_is_withdrawn(cluster):
    posts = queue.Queue()

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            posts.put((self.rfile.read(int(self.headers["content-length"])), dict(self.headers)))
            self.send_response(204)
            self.end_headers()

    def deliver(text):
        cluster.ok("note", "rotation", text)
        while text.encode() not in (post := posts.get(timeout=TIMEOUT))[0]:
            pass
        return post

    with HTTPServer((HOST, 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        url = f"http://{HOST}:{receiver.server_port}/"
        old = cluster.json("webhook", "add", url, "--name", "hook", "--type", "annotated")["secret"]
        new = cluster.ok("webhook", "rotate", "hook").strip()
        post = deliver("overlapping")
        assert Webhook(old).verify(*post) == Webhook(new).verify(*post)
        last = cluster.ok("webhook", "rotate", "hook", "--overlap", "0s").strip()
        post = deliver("withdrawn")
        Webhook(last).verify(*post)
        for secret in (old, new):
            with pytest.raises(WebhookVerificationError):
                Webhook(secret).verify(*post)
        receiver.shutdown()
