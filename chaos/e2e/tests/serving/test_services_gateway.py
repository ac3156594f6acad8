"""Gateways through drains and restarts, behind the manual's HAProxy, and over HTTP/2."""

import os
import re
import signal
import socket
import ssl
import subprocess
import time
import zlib
from contextlib import contextmanager, suppress
from itertools import cycle
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import h2.connection
import h2.events
import h2.settings
import httpx2
import pytest

import links
from cluster import HOST, TIMEOUT, Cluster, wait
from services import call, listens
from serving import errors, load, new_service, serving_cluster

MANUAL = Path(__file__).parents[4] / "docs/gateway-operations.md"

cluster = pytest.fixture(serving_cluster, scope="module", name="cluster")
service = pytest.fixture(new_service, name="service")


def client(service, trust=None, http2=True):
    options = {"headers": service.http.headers, "timeout": TIMEOUT, "trust_env": False}
    return httpx2.Client(verify=trust or service.cluster.trust, http2=http2, **options)


def health(service, url):
    with suppress(httpx2.ConnectError):
        response = service.http.get(urljoin(url, "/healthz"))
        return response.status_code, response.json()["status"]


@contextmanager
def haproxy(service, directory):
    """Runs the manual's configuration with local addresses and paths. Yields the service's URL there."""
    cluster, site, key = service.cluster, directory / "site.pem", directory / "site.key"
    names = ["-subj", "/CN=site", "-addext", f"subjectAltName=IP:{HOST}"]
    call("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", site, *names)
    service.http = client(service, ssl.create_default_context(cafile=site), http2=False)
    site.write_text(site.read_text() + key.read_text())
    (directory / "ca.crt").symlink_to(cluster.nodes[0].data / "identity/ca.crt")
    address, gateways = f"{HOST}:{next(cluster.ports)}", cycle(map(urlsplit, service.urls))
    config = MANUAL.read_text().split("```haproxy\n")[1].split("```")[0]
    config = config.replace("/etc/haproxy", str(directory)).replace("bind :443", f"bind {address}")
    (directory / "haproxy.cfg").write_text(re.sub(r"\S+:7443", lambda _: next(gateways).netloc, config))
    url = urlsplit(service.urls[0])._replace(netloc=address).geturl()
    with subprocess.Popen(["haproxy", "-db", "-n", "200", "-f", directory / "haproxy.cfg"]) as process:
        try:
            wait(lambda: process.poll() is not None or health(service, url), "HAProxy")
            yield url
        finally:
            process.kill()


def test_a_drained_gateway_fails_its_health_check_and_is_listed_last(cluster, service):
    service.create("--zone=a")
    urls = [service.url_at(node) for node in cluster.nodes]
    cluster.ok("node", "drain", "n2")
    wait(lambda: health(service, urls[2]) == (503, "draining"), "the health check")
    assert cluster.json("--address", cluster.nodes[2].address, "service", "show", service.name)["urls"] == urls
    assert service.http.get(urls[2]).is_success and health(service, urls[1]) == (200, "ok")
    for name in ("n0", "n1"):
        cluster.ok("node", "drain", name, "--detach")
    assert sorted(service.show()["urls"]) == sorted(urls)
    for node in cluster.nodes:
        cluster.ok("uncordon", node.name)
    wait(lambda: health(service, urls[2]) == (200, "ok"), "the health check")


@pytest.mark.parametrize(("stopped", "http2"), [(2, False), (2, True), (1, False)], ids=["http1", "http2", "relayed"])
def test_a_stopping_daemon_finishes_its_requests_and_keeps_its_port(cluster, service, stopped, http2):
    node = cluster.nodes[stopped]
    url, own = service.create("--zone=b").url_at(cluster.nodes[2]), service.url_at(node)
    with client(service, http2=http2) as http, http.stream("POST", f"{url}/stream?40") as stream:
        node.daemon.process.terminate()
        wait(lambda: health(service, own) == (503, "stopping"), "the health check")
        assert service.http.post(url, timeout=3).is_success, "the last instance serves until the end"
        assert stream.read().count(b"data:") == 40
    assert node.daemon.process.wait(30) == 0
    node.start()
    assert health(service, own) == (200, "ok")
    node.stop()
    assert "open requests" not in node.daemon.output(), "a health check is no traffic"


@pytest.mark.parametrize("by_signal", [False, True])
def test_an_endless_stream_delays_a_stop_until_the_limit_or_a_second_signal(cluster, service, tmp_path, by_signal):
    node = cluster.nodes[2]
    url = service.create("--zone=b").url_at(node)
    config = tmp_path / "holdfast.toml"
    config.write_text(f"{node.serve_flags[1].read_text()}stop_seconds_max = {600 if by_signal else 5}\n")
    node.stop()
    node.start("serve", "--config", config)
    with service.http.stream("POST", f"{url}/stream?9999") as stream:
        node.daemon.process.terminate()
        node.daemon.expect("open requests")
        assert service.http.post(url).raise_for_status().headers["connection"] == "close"
        if by_signal:
            node.daemon.process.send_signal(signal.SIGINT)
        assert node.daemon.process.wait(30) == 0
        with pytest.raises(httpx2.TransportError):
            stream.read()


def test_an_instance_gets_http2_requests_as_http1(service):
    body = os.urandom(3_000_000)
    with client(service.create()) as http:
        for url in service.urls:
            # An iterator is sent without a length.
            for content in (body, iter([body])):
                response = http.post(f"{url}/a?b", content=content, headers=[("cookie", "a=1"), ("cookie", "b=2")])
                seen = response.json()
                assert (response.http_version, seen["path"], seen["crc"]) == ("HTTP/2", "/a?b", zlib.crc32(body))
                assert (seen["headers"]["host"], seen["headers"]["cookie"]) == (urlsplit(url).netloc, "a=1; b=2")
        assert http.post(urljoin(url, "/v1/chat"), json={}).json()["path"] == "/v1/chat"
        assert http.head(urljoin(url, "/healthz")).content == b""


def test_curl_gets_the_rejection_of_a_large_http2_upload(cluster, service):
    curl = ["curl", "-sS", "--http2", "--noproxy", "*", "--cacert", cluster.nodes[0].data / "identity/ca.crt"]
    upload = [*curl, "--data-binary", "@-", service.create().urls[0]]
    assert b"invalid_api_key" in subprocess.check_output(upload, input=bytes(5_000_000))


def test_http2_resets_an_unread_stream_and_closes_an_idle_connection(cluster, service):
    url, trust = urlsplit(service.create().urls[0]), cluster.trust
    trust.set_alpn_protocols(["h2"])

    def connect():
        return trust.wrap_socket(socket.create_connection((HOST, url.port), TIMEOUT), server_hostname=HOST)

    peer = h2.connection.H2Connection()
    peer.initiate_connection()
    peer.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})
    head = {":method": "GET", ":scheme": "https", ":authority": url.netloc, ":path": f"{url.path}/stream?9999"}
    peer.send_headers(1, [*head.items(), ("authorization", f"Bearer {service.key}")], end_stream=True)
    with connect() as silent, connect() as stalled, client(service) as http:
        began, events = time.monotonic(), []
        stalled.sendall(peer.data_to_send())
        # It outlasts both timeouts.
        assert http.get(f"{url.geturl()}/stream?800").text.count("data:") == 800
        while not any(isinstance(event, h2.events.StreamReset) for event in events):
            data = stalled.recv(4096)
            assert data
            events = peer.receive_data(data)
        assert "cancelled" in service.ok("logs")
        while silent.recv(4096):
            assert time.monotonic() - began < TIMEOUT


def test_one_name_behind_haproxy_survives_restarts_and_the_loss_of_a_zone(cluster, service, tmp_path):
    service.create("--instances=2").has(2)
    with haproxy(service, tmp_path) as url:
        with load(service, [url] * 2, "/stream?20") as streams, load(service, [url] * 2) as short:
            for node in cluster.nodes:
                node.stop()
                node.start()
        assert errors(streams + short) == [] and {stream["events"] for stream in streams} == {20}
        with load(service, [url] * 2) as outcomes:
            lost = next(node for node in cluster.nodes[1:] if node.workload_pids())
            lost.power_off()
            service.until(lambda shown: sum(one["node"] not in (None, lost.name) for one in shown["instances"]) == 2)
        assert len(errors(outcomes)) <= 4, "each client has one request in flight"


def test_a_coalesced_connection_serves_every_link_and_no_other_name():
    with Cluster() as cluster:
        (config := cluster.root / "holdfast.toml").write_text(links.settings(cluster))
        url = f"https://{links.gateway(cluster.add('--simulate', '1xh100', '--config', config))}/healthz"
        first, second = (f"{port}-7-0123456789.{links.DOMAIN}" for port in (80, 81))
        trust = ssl.create_default_context(cafile=cluster.root / "links.crt")
        with httpx2.Client(verify=trust, http2=True, timeout=TIMEOUT, trust_env=False) as http:
            # These links do not exist, and the gateway's own /healthz does not show through.
            for host, status in [(first, 404), (second, 404), ("console.example.test", 421)]:
                assert http.get(url, headers={"host": host}, extensions={"sni_hostname": first}).status_code == status


def test_the_configured_port_is_served_beside_the_fallback_once_it_is_free():
    with Cluster() as alone:
        config = alone.root / "holdfast.toml"
        with socket.create_server((HOST, 0)) as taken:
            config.write_text(f"[gateway]\nport = {taken.getsockname()[1]}\n")
            node = alone.add("--simulate", "1xh100", "--config", config)
        node.stop()
        node.start("serve", "--config", config)
        assert [listens(int(port)) for port in (node.data / "gateway-port").read_text().split()] == [True, True]


def test_a_key_is_held_to_its_rate_budget_and_expiry_on_every_gateway(cluster, service):
    def key(*limit):
        return {"authorization": "Bearer " + cluster.ok("service", "key", "create", service.name, *limit).strip()}

    def outcome(headers, gateway=0):
        response = service.http.post(f"{service.urls[gateway]}/v1/chat", json={}, headers=headers)
        return response.json()["error"]["code"] if response.is_error else "ok"

    service.create()
    rated, budgeted, brief = key("--rate", 2), key("--tokens", 1), key("--for", "5s")
    assert [outcome(rated) for _ in range(3)] == ["ok", "ok", "rate_limit_exceeded"]
    assert outcome(budgeted) == outcome(brief) == "ok"
    wait(lambda: outcome(budgeted) == "insufficient_quota", "the budget to be used")
    wait(lambda: outcome(brief) == "invalid_api_key", "the key to expire")
    # One metering interval to commit the usage, and one for the other gateways to read it.
    time.sleep(22)
    assert [outcome(budgeted, gateway) for gateway in (0, 1)] == ["insufficient_quota"] * 2
