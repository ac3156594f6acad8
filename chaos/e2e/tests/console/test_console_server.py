"""The console's files, HTTP/2, the operator's certificate, revocation and `holdfast console`."""

import json
import re
import signal
import socket
import ssl
import subprocess
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection, IncompleteRead
from itertools import count
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from cluster import HOST, TIMEOUT, Cluster, new_request_id, processes, wait

NAME = "console.example.test"
RSA_PKCS1 = "genrsa -traditional 2048"
EC_SEC1 = "ecparam -genkey -name prime256v1"
EC_PKCS8 = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384"
WEBSOCKET = {
    "connection": "upgrade",
    "upgrade": "websocket",
    "sec-websocket-version": "13",
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
}


def make_pair(directory, generate):
    directory.mkdir()
    key, certificate = directory / "key.pem", directory / "cert.pem"
    key.write_bytes(subprocess.check_output(["openssl", *generate.split()]))
    names = ["-subj", f"/CN={directory.name}", "-addext", f"subjectAltName=DNS:{NAME}"]
    subprocess.check_call(["openssl", "req", "-x509", "-key", key, "-out", certificate, *names])
    return directory


def https_config(certificate, key):
    return f'[https]\ncertificate = "{certificate}/cert.pem"\nkey = "{key}/key.pem"\n'


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        live = cluster.root / "live"
        live.symlink_to(make_pair(cluster.root / "first", RSA_PKCS1))
        config = cluster.root / "holdfast.toml"
        config.write_text(https_config(live, live))
        cluster.add_voters("--simulate", "1xh100", "--config", config)
        yield cluster


@pytest.fixture(scope="module")
def lease(cluster):
    """Runs on the last node, so that the first one relays."""
    lease = cluster.lease("truncate -s 200M big; echo small > small; echo started; sleep 600", "--zone", "c")
    cluster.prints(lease, "started")
    return lease


def curl(node, path, *flags, ca=None):
    """With `ca`, asks for the operator's name."""
    port = node.ports["--port"]
    target = [f"https://{NAME if ca else HOST}:{port}{path}", "--resolve", f"{NAME}:{port}:{HOST}"]
    trust = ["--noproxy", "*", "--cacert", ca or node.data / "identity/ca.crt"]
    return subprocess.run(["curl", "-sS", *trust, *target, *flags], capture_output=True, timeout=TIMEOUT, check=False)


def tls_context(node):
    return ssl.create_default_context(cafile=node.data / "identity/ca.crt")


def test_every_node_serves_the_console_without_a_token(cluster):
    nonces = set()
    for node in cluster.nodes:
        page = curl(node, "/", "-i").stdout.decode()
        nonce = re.search(r"style-src 'self' 'nonce-(\w+)'", page)[1]
        assert page.startswith("HTTP/2 200") and f'nonce="{nonce}"' in page and "cache-control: no-store" in page
        nonces.add(nonce)
    assert len(nonces) == 3
    script = re.search(r'src="(/assets/[^"]+)"', page)[1]
    assert curl(node, script, "--compressed").stdout == curl(node, script, "--http1.1").stdout
    head = curl(node, script, "-I", "--compressed").stdout.decode()
    assert "content-encoding: gzip" in head and "immutable" in head and "text/javascript" in head
    missing = curl(node, "/assets/gone.js", "-i").stdout.decode()
    assert missing.startswith("HTTP/2 404") and "no-store" in missing
    licenses = curl(node, "/licenses.txt").stdout.decode()
    assert "== preact ==" in licenses and "== @xterm/xterm ==" in licenses


def test_http2_requests_are_relayed(cluster, lease):
    worker = cluster.add("--simulate", "1xa100", role="worker")
    flags = ["--http2", "--fail", "--oauth2-bearer", cluster.token("operator"), "-w", "%{http_version}"]
    assert curl(worker, f"/v1/leases/{lease}/logs", *flags).stdout == b"started\n2"
    assert b"small\n" in curl(worker, f"/v1/leases/{lease}/files?path=small", *flags).stdout
    note = ["--json", '{"subject":"h2","text":"relayed"}', "-H", f"holdfast-request-id: {new_request_id()}"]
    assert curl(worker, "/v1/notes", *flags, *note).returncode == 0
    assert "relayed" in cluster.ok("events", "--after", "0", "--type", "annotated")


def test_an_idle_http2_connection_is_closed_unless_it_has_an_open_stream(cluster, lease):
    # This timeout also limits TLS handshakes, so the nodes of the other tests keep the default.
    (config := cluster.root / "idle.toml").write_text("[api]\nheader_timeout_ms = 1000\n")
    node = cluster.add("--simulate", "1xa100", "--config", config, role="worker")
    context = tls_context(node)
    context.set_alpn_protocols(["h2"])
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
    idle = []
    for sent in (b"", preface):
        idle.append(
            context.wrap_socket(
                socket.create_connection((HOST, node.ports["--port"]), TIMEOUT), False, server_hostname=HOST
            )
        )
        assert idle[-1].selected_alpn_protocol() == "h2"
        idle[-1].sendall(sent)
    flags = ["-sSN", "--http2", "--oauth2-bearer", cluster.token("read-only")]
    flags += ["--cacert", node.data / "identity/ca.crt"]
    followed = cluster.spawn(*flags, f"https://{node.address}/v1/leases/{lease}/logs?follow=true", binary="curl")
    followed.expect("started\n")
    with pytest.raises(subprocess.TimeoutExpired):
        followed.process.wait(3.5)
    assert followed.output() == "started\n"
    followed.process.kill()
    for connection in idle:
        with connection:
            while connection.recv(4096):
                pass


def test_the_certificate_follows_its_symlink_and_outlives_a_broken_pair(cluster):
    node, first = cluster.nodes[0], cluster.root / "first"

    def serves(pair):
        return curl(node, "/healthz", ca=pair / "cert.pem").returncode == 0

    def switch(pair):
        (cluster.root / "next").symlink_to(pair)
        (cluster.root / "next").replace(cluster.root / "live")

    assert serves(first)
    second, broken = make_pair(cluster.root / "second", EC_SEC1), make_pair(cluster.root / "broken", EC_PKCS8)
    switch(second)
    wait(lambda: serves(second), "the new certificate")
    (broken / "key.pem").write_bytes((first / "key.pem").read_bytes())
    switch(broken)
    node.daemon.expect("keeping the previous HTTPS certificate")
    assert serves(second) and cluster.cli("nodes").returncode == 0

    config, data = cluster.root / "broken.toml", cluster.root / "never"
    config.write_text(https_config(first, second))
    rejected = cluster.cli("init", "--config", config, "--data", data, "--bind", HOST, "--port=0")
    assert rejected.returncode == 78 and "does not match" in rejected.stderr
    assert not (data / "node.toml").exists()


def test_revocation_cuts_logs_downloads_and_terminals(cluster, lease):
    made = cluster.json("token", "create", "--role", "tenant", "--tenant", "default")
    responses, shells = [], []
    for node in (cluster.nodes[0], cluster.nodes[2]):
        for path in ("logs?follow=true", "files?path=big"):
            connection = HTTPSConnection(node.address, context=tls_context(node), timeout=TIMEOUT)
            connection.request(
                "GET", f"/v1/leases/{lease}/{path}", headers={"authorization": f"Bearer {made['token']}"}
            )
            responses.append(connection.getresponse())
            assert responses[-1].status == 200
        env = {"HOLDFAST_TOKEN": made["token"], "HOLDFAST_ADDRESS": node.address}
        shells.append(cluster.spawn("exec", lease, "--", "sh", "-c", "echo inside; sleep 600", env=env))
        shells[-1].expect("inside")
    cluster.ok("token", "revoke", made["id"])
    for shell in shells:
        shell.expect("revoked")
    for response in responses:
        with closing(response), pytest.raises((IncompleteRead, ConnectionError)):
            response.read()


@contextmanager
def printing_links(cluster, *args, env=None):
    command = [cluster.binary, "--json", *args]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env={**cluster.env, **(env or {})}, text=True, bufsize=1, **pipes) as process:
        try:
            yield process
        finally:
            process.terminate()


class Browser:
    """Opens the next link that a process prints, and keeps the cookie."""

    def __init__(self, process):
        self.printed = json.loads(process.stdout.readline())
        self.link, self.cookie = urlsplit(self.printed["link"]), ""
        self.set_cookie = self.send("GET", self.link.path).getheader("set-cookie")
        self.cookie = self.set_cookie.split(";")[0]

    def send(self, method, path, body=None, **headers):
        connection = HTTPConnection(self.link.netloc, timeout=TIMEOUT)
        connection.request(method, path, body, {"cookie": self.cookie, **headers})
        return connection.getresponse()


def test_the_proxy_needs_its_link_and_the_consoles_origin(cluster, lease):
    with printing_links(cluster, "console", "--no-open") as proxy:
        browser = Browser(proxy)
        assert "HttpOnly" in browser.set_cookie and "SameSite=Strict" in browser.set_cookie
        assert browser.send("GET", browser.link.path, cookie="").getheader("set-cookie") is None
        assert browser.send("GET", "/", cookie="").status == 200
        assert json.load(browser.send("GET", "/v1/nodes", cookie=""))["code"] == "link-required"
        assert browser.send("GET", "/assets/../v1/nodes", cookie="").status == 401
        assert browser.send("GET", "/v1/nodes", host=f"{NAME}:{browser.link.port}").status == 403

        own, other, csrf = f"http://{browser.link.netloc}", f"http://{HOST}:1", {"holdfast-csrf": "1"}
        note = '{"subject":"proxy","text":"t"}'
        assert browser.send("POST", "/v1/notes", note, origin=own).status == 403
        assert browser.send("POST", "/v1/notes", note, origin=other, **csrf).status == 403
        # The proxy does not retry a write, and a loaded machine can be electing a leader.
        statuses = (browser.send("POST", "/v1/notes", note, origin=own, **csrf).status for _ in count())
        assert wait(lambda: {next(statuses)} - {503}, "a leader") == {200}
        assert b"small\n" in browser.send("GET", f"/v1/leases/{lease}/files?path=small").read()

        connect = f"/v1/leases/{lease}/connect"
        assert browser.send("GET", connect, origin=other, **WEBSOCKET).status == 403
        with socket.create_connection((HOST, browser.link.port), TIMEOUT) as stream, stream.makefile("rb") as reader:
            headers = {"host": browser.link.netloc, "origin": own, "cookie": browser.cookie, **WEBSOCKET}
            lines = [f"GET {connect} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
            stream.sendall("\r\n".join(lines).encode())
            assert b" 101 " in b"".join(iter(reader.readline, b"\r\n"))
            message = b'{"exec":{"command":["echo","spliced"]}}'
            stream.sendall(bytes([0x81, 0x80 | len(message), 0, 0, 0, 0]) + message)
            assert b"spliced" in reader.readline()

        proxy.stdin.write("\n")
        second, events = Browser(proxy), browser.send("GET", "/v1/events")
        browser.send("DELETE", "/v1/session", origin=own, **csrf)
        with pytest.raises(IncompleteRead):
            events.read()
        assert [each.send("GET", "/v1/nodes").status for each in (browser, second)] == [401, 200]


def test_the_proxy_moves_to_a_node_that_it_was_not_given(cluster):
    first = cluster.nodes[0]
    with printing_links(cluster, "console", "--no-open", env={"HOLDFAST_ADDRESS": first.address}) as proxy:
        browser = Browser(proxy)
        before = browser.send("GET", "/v1/nodes").getheader("holdfast-served-by")
        first.stop(signal.SIGKILL)
        after = browser.send("GET", "/v1/nodes?consistency=stale")
        assert after.status == 200 and after.getheader("holdfast-served-by") != before
        assert browser.send("GET", "/").status == 200


def test_the_kept_demo_serves_its_leases_and_leaves_nothing_behind():
    with Cluster() as home, printing_links(home, "demo", "--keep") as demo:
        browser = Browser(demo)
        leases = json.load(browser.send("GET", "/v1/leases"))["leases"]
        assert {lease["tenant"] for lease in leases} == {"research", "vision", "speech"}
        assert "llm-pretrain" in home.ok("leases", env={"HOLDFAST_CONFIG": browser.printed["config"]})
        demo.send_signal(signal.SIGHUP)
        assert demo.wait(TIMEOUT) == 0
        scratch = Path(browser.printed["config"]).parent
        assert not scratch.exists()
        assert not [args for _, args in processes().values() if str(scratch) in " ".join(args)]
