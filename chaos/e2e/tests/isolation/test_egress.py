"""Registries that fail, limit or redirect, their mirrors, and a node whose only way out is a proxy."""

import base64
import json
import select
import socket
import socketserver
import ssl
import threading
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest

import services
from cluster import HOST, Cluster, wait
from fake_driver import FakeDriver
from lab import SWITCH, ip, lab
from services import build_image, call
from tenancy import Tenant, await_sandboxes, configure, run_args

# Public by the egress policy. It exists only inside the lab.
PUBLIC = "93.184.216.34"
LOGIN = "proxy:secret"


@contextmanager
def serving(server):
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()


class Proxy(socketserver.StreamRequestHandler):
    """Sends every request for a name in `server.routes` to a port on loopback."""

    rbufsize = 0

    def handle(self):
        head = b"".join(iter(self.rfile.readline, b"\r\n"))
        method, target, _ = head.decode().split(" ", 2)
        host = urlsplit(target if "//" in target else f"//{target}").hostname
        self.server.seen.append(host)
        if base64.b64encode(LOGIN.encode()) not in head or host not in self.server.routes:
            self.wfile.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
            return
        with socket.create_connection((HOST, self.server.routes[host])) as other:
            if method == "CONNECT":
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                other.sendall(head + b"\r\n")
            ends = {self.request: other, other: self.request}
            while data := (source := select.select(list(ends), [], [])[0][0]).recv(1 << 16):
                ends[source].sendall(data)


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    ca, certificate, key = directory / "ca.pem", directory / "server.pem", directory / "key.pem"
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
    call(*new, "-subj", "/CN=ca", "-out", ca, "-keyout", directory / "ca.key")
    names = f"subjectAltName=IP:{PUBLIC},DNS:registry.example,DNS:hooks.example,DNS:s3.example,DNS:id.example"
    signed = ["-CA", ca, "-CAkey", directory / "ca.key", "-addext", names, "-addext", "basicConstraints=CA:FALSE"]
    call(*new, "-subj", "/CN=server", "-out", certificate, "-keyout", key, *signed)
    return ca, certificate, key


def https(host, tls, respond):
    """A server whose `respond` returns the status and headers for a path."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, headers = respond(self.path)
            self.send_response(status)
            for header in {"content-length": "0", **headers}.items():
                self.send_header(*header)
            self.end_headers()

        do_HEAD = do_POST = do_PUT = do_GET

    server, context = ThreadingHTTPServer((host, 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*tls[1:])
    server.socket = context.wrap_socket(server.socket, server_side=True)
    return serving(server)


def test_a_pull_follows_no_redirect_or_token_realm_to_an_internal_address(tls):
    with lab() as network, network.cluster(network.machine(), env={"SSL_CERT_FILE": str(tls[0])}) as cluster:
        ip(f"address add {PUBLIC}/32 dev switch")
        with network.on(cluster.nodes[0].machine):
            loopback = network.marker("127.0.0.2")
        tenant = Tenant(cluster, "stranger")
        for marker in (network.marker(SWITCH), loopback):
            inside = marker.url.replace("http", "https")
            for response in (307, {"location": inside}), (401, {"www-authenticate": f'Bearer realm="{inside}"'}):
                with https(PUBLIC, tls, lambda _, response=response: response) as registry:
                    code, error = tenant.fails(*run_args("true", "--image", f"{PUBLIC}:{registry.server_port}/a"))
                    assert code == 65 and (marker is loopback or f"{SWITCH} is not public" in error)
            assert marker.connections == 0


def test_one_proxy_serves_everything_and_keeps_the_egress_policy(tls, tmp_path):
    (tmp_path / "resolv.conf").write_text(f"nameserver {HOST}\n")
    with lab() as network, ExitStack() as stack:
        registry = stack.enter_context(services.registry(tmp_path, private=False, tls=tls[1:]))
        registry.push(build_image(tmp_path, "proxied"), "team/app:1")
        paths = []
        others = stack.enter_context(https(HOST, tls, lambda path: paths.append(path) or (404, {})))
        proxy = stack.enter_context(serving(socketserver.ThreadingTCPServer((SWITCH, 0), Proxy)))
        proxy.seen = []
        proxy.routes = dict.fromkeys(["hooks.example", "s3.example", "id.example"], others.server_port)
        proxy.routes["registry.example"] = int(registry.address.split(":")[1])
        settings = f"""
            proxy = "http://{LOGIN}@{SWITCH}:{proxy.server_address[1]}"
            oidc = {{ issuer = "https://id.example", client_id = "a", rules = [{{ group = "a", role = "operator" }}] }}
            [backup]
            destination = "s3://copies/"
            endpoint = "https://s3.example"
            access_key_id = "a"
            secret_access_key = "b"
        """
        machine = network.machine((tmp_path / "resolv.conf", "/etc/resolv.conf"))
        cluster = stack.enter_context(network.cluster(machine, env={"SSL_CERT_FILE": str(tls[0])}, settings=settings))
        tenant = Tenant(cluster, "stranger")
        assert tenant.run("cat /marker", "--image", "registry.example/team/app:1") == "proxied"
        assert cluster.run("cat /marker", "--image", "registry.example/team/app:1").stdout == "proxied"
        tenant.fails(*run_args("true", "--input", "s3://data/key:in", "-e", "AWS_ENDPOINT_URL=https://s3.example"))
        tenant.ok("webhook", "add", "--name=outside", "https://hooks.example/events")
        tenant.cli("webhook", "test", "outside")
        cluster.http("POST", "/v1/sign-in/device", {}, token="")
        for wanted in ("/data", "/events", "/copies", "/.well-known"):
            wait(lambda wanted=wanted: any(path.startswith(wanted) for path in paths), wanted)

        for host in (SWITCH, "metadata.google.internal", "vault"):
            tenant.fails(*run_args("true", "--input", "s3://data/key:in", "-e", f"AWS_ENDPOINT_URL=https://{host}"))
        for host in (SWITCH, "metadata.google.internal"):
            tenant.fails(*run_args("true", "--image", f"{host}/a"))
        assert set(proxy.seen) == set(proxy.routes)


def test_a_sweep_costs_one_lookup_and_an_outage_stops_no_image_that_the_cluster_has(tenant, rental, tmp_path):
    with services.registry(tmp_path, private=False) as registry:
        cached = registry.push(build_image(tmp_path, "cached"), "team/cached:1")
        never_run = registry.push(build_image(tmp_path, "other"), "team/other:1")
        tenant.run("true", "--image", cached, "--zone=c")

        def pulls():
            return (tmp_path / "log").read_text().count('"GET /v2/team/cached/manifests/')

        before = pulls()
        for _ in range(3):
            tenant.run("true", "--image", cached, "--zone=c")
        assert pulls() == before > 0
    lease = tenant.start("cat /marker", "--image", cached)
    assert rental.reaches(lease, "ended")["members"][0]["label"] == "n2" and tenant.ok("logs", lease) == "cached"
    assert "too few nodes have the image" in tenant.fails(*run_args("true", "--image", cached, "--zone=a"))[1]
    gang = run_args("true", "--image", cached, "--nodes=2", gpus="2xh100")
    assert "too few nodes have the image" in tenant.fails(*gang)[1]
    assert tenant.run("cat /marker", "--image", rental.json("show", lease)["job"]["image"]["pinned"]) == "cached"
    assert "cannot find image" in tenant.fails(*run_args("true", "--image", never_run))[1]

    # Once the registry is back, a lease no longer waits for the node that has the image.
    blocker = tenant.start("exec sleep 3600", "--zone=c", gpus="8xh100")
    rental.reaches(blocker, "active")
    lease = tenant.start("cat /marker", "--image", cached)
    wait(lambda: "registry is unreachable" in tenant.ok("why", lease), "the reason")
    with services.registry(tmp_path, private=False, port=int(registry.address.rpartition(":")[2])):
        assert rental.reaches(lease, "ended")["exit_code"] == 0


def test_a_mirror_is_asked_first(public, tmp_path):
    public.push(build_image(tmp_path, "mirrored"), "hub/library/ubuntu:24.04")
    mirrors = f'registry_mirrors."docker.io" = ["{HOST}:1", "{public.address}/hub"]'
    with Cluster() as cluster:
        cluster.add(*configure(cluster, egress=False, workloads=mirrors))
        await_sandboxes(cluster)
        assert Tenant(cluster, "stranger").run("cat /marker", "--image", "ubuntu:24.04") == "mirrored"


@pytest.mark.parametrize("host", [HOST, SWITCH])
def test_urls_in_a_mirrors_manifest_cannot_reach_internal_addresses(host, tmp_path):
    with lab() as network, services.registry(tmp_path, private=False, bind="0.0.0.0") as registry, Cluster() as cluster:
        registry.push(build_image(tmp_path, "mirrored"), "team/app:1")
        markers = [network.marker("127.0.0.2"), network.marker(SWITCH)]
        url, kind = f"http://{registry.address}/v2/team/app/manifests", "application/vnd.oci.image.manifest.v1+json"
        with urlopen(Request(f"{url}/1", headers={"accept": kind})) as response:
            manifest = json.load(response)
        manifest["config"]["urls"] = [marker.url for marker in markers]
        urlopen(Request(f"{url}/2", json.dumps(manifest).encode(), {"content-type": kind}, method="PUT")).close()
        mirror = registry.address.replace(HOST, host)
        workloads = f'registry_mirrors."docker.io" = ["{mirror}"]\ninsecure_registries = ["{mirror}"]'
        cluster.add(*configure(cluster, egress=False, workloads=workloads))
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "stranger")
        assert tenant.run("cat /marker", "--image", "team/app:1") == "mirrored"
        tenant.cli(*run_args("true", "--image", "team/app:2"))
        assert [marker.connections for marker in markers] == [0, 0]


def test_an_images_cuda_requirement_steers_placement(public, tmp_path):
    def requiring(version):
        layout = build_image(tmp_path, version)
        call("umoci", "config", "--image", layout, "--config.env", f"NVIDIA_REQUIRE_CUDA=cuda>={version}")
        return ["--image", public.push(layout, f"team/cuda:{version}")]

    with Cluster() as cluster:
        for index, cuda in enumerate((12_040, 12_080)):
            driver = FakeDriver(cluster.root / f"driver-{index}", 1)
            driver.inject(f"driver cuda {cuda}")
            (cdi := cluster.root / f"cdi-{index}").mkdir()
            (config := cdi / "node.toml").write_text(f'workloads.cdi_directories = ["{cdi}"]')
            node = cluster.add("--config", config, env=driver.env)
            gpus = [gpu for gpu in cluster.json("gpus")["gpus"] if gpu["label"] == node.name]
            devices = [{"name": gpu["id"], "containerEdits": {}} for gpu in gpus]
            (cdi / "gpus.json").write_text(
                json.dumps({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": devices})
            )
        cluster.ok("price", "set", "h100", "3.60")
        assert cluster.reaches(cluster.lease("true", *requiring("12.8")), "ended")["members"][0]["label"] == "n1"
        too_new = requiring("13.0")
        rejected = cluster.run("true", *too_new)
        assert rejected.returncode == 65 and "a driver without CUDA 13.0" in rejected.stderr
        assert cluster.run("true", *too_new, "-e", "NVIDIA_DISABLE_REQUIRE=1").returncode == 0
