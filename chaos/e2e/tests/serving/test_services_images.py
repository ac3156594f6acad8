"""Servers with a fixed port, on one node: Debian's nginx as an image, and plain processes."""

import os
import re
import shutil
import signal
import socket
import sys
import threading
from contextlib import contextmanager
from pathlib import Path
from socketserver import BaseRequestHandler, UDPServer

import pytest

from cluster import HOST, wait
from lab import SWITCH, lab
from services import build_image, call
from serving import Service, ServingCluster, errors, load, new_service
from tenancy import Tenant, await_sandboxes, configure

ENTRYPOINT = """#!/bin/sh -e
cat >/etc/nginx/conf.d/default.conf <<END
server {
    listen ${LISTEN:-80};
    root /srv;
    location /site { }
    location / { return 200 '{"lease": "$HOLDFAST_LEASE", "user": $(id -u), "files": "$(ls)"}'; }
}
END
exec "$@"
"""
# With SO_REUSEPORT, two of them on one network would share the requests without any error.
SERVER = """
import http.server, json, os, socket, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"lease": os.environ["HOLDFAST_LEASE"]}).encode())
class Server(http.server.ThreadingHTTPServer):
    address_family, allow_reuse_port = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, True
socket.getfqdn = str
Server((sys.argv[1], int(os.environ["PORT"])), Handler).serve_forever()
"""


def python(host=HOST):
    return [sys.executable, "-c", SERVER, host]


def build_nginx(directory, user):
    """Laid out as the official images are: an entrypoint script, a CMD, logs linked to the streams, and SIGQUIT."""
    layout, root = build_image(directory, "nginx"), directory / "extra"
    for package in ("nginx", "nginx-common"):
        shutil.copytree(Path(os.environ["CACHE"], f"deb-{package}"), root, symlinks=True, dirs_exist_ok=True)
    for library in re.findall(r"/(\S+) \(", call("ldd", root / "usr/sbin/nginx")):
        (root / library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(f"/{library}", root / library)
    files = {
        "docker-entrypoint.sh": ENTRYPOINT,
        "etc/passwd": "root:x:0:0::/root:/bin/sh\nwww-data:x:33:33::/var/www:/bin/sh\n",
        "etc/group": "root:x:0:\nwww-data:x:33:\n",
        "run/.keep": "",
        "srv/site/index.html": "",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    (root / "var/log/nginx/access.log").symlink_to("/dev/stdout")
    (root / "var/log/nginx/error.log").symlink_to("/dev/stderr")
    call("chown", user, *(root / name for name in ("run", "etc/nginx/conf.d", "var/lib/nginx")))
    call("umoci", "insert", "--image", layout, root, "/")
    config = ["entrypoint=/docker-entrypoint.sh", "cmd=nginx", "cmd=-g", "cmd=daemon off;", "stopsignal=SIGQUIT"]
    config += [f"user={user}", "workingdir=/srv/site", "env=PATH=/usr/sbin:/bin"]
    call("umoci", "config", "--image", layout, *(f"--config.{entry}" for entry in config))
    call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{directory}/nginx.tar")
    return directory / "nginx.tar"


@pytest.fixture(scope="module")
def nginx(tmp_path_factory):
    return {user: build_nginx(tmp_path_factory.mktemp("nginx"), user) for user in (0, 33)}


@contextmanager
def one_node(may_fail=False, **options):
    with ServingCluster() as cluster:
        flags = configure(cluster, settings="gateway.port = 0")
        cluster.add(*flags, **options).serve_flags = flags
        yield cluster
        assert cluster.view()["n0"]["status"] == "ready"
        assert may_fail or cluster.view()["n0"]["launch_failures"] == 0


@pytest.fixture(scope="module")
def cluster():
    with one_node() as cluster:
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def service(cluster):
    yield from new_service(cluster)
    wait(lambda: not cluster.nodes[0].workload_pids(), "slirp4netns to exit")


def leases(service, count):
    return {one["lease"] for one in service.has(count)["instances"]}


def rolls_under_load(service, *change):
    """Updates two instances, and checks that all four serve and no request fails."""
    with load(service, service.urls) as outcomes:

        def serving():
            ready = leases(service, 2)
            wait(lambda: ready <= {outcome.get("lease") for outcome in outcomes}, "both instances to respond")
            return ready

        old = serving()
        service.ok("update", "-y", "--wait", *change)
        assert old.isdisjoint(new := serving())
    assert errors(outcomes) == []
    assert {outcome["lease"] for outcome in outcomes} == old | new
    return outcomes


def survives_a_restart(service):
    before, node = leases(service, 2), service.cluster.nodes[0]
    node.stop(signal.SIGKILL)
    node.start()
    with load(service, service.urls) as outcomes:
        wait(lambda: before <= {outcome.get("lease") for outcome in outcomes}, "the same instances to respond")


@pytest.mark.parametrize(
    ("trusted", "user", "listen"), [(True, 0, "[::]:80"), (True, 33, "127.0.0.1:80"), (False, 0, "[::]:80")]
)
def test_an_image_needs_only_its_port(cluster, service, nginx, trusted, user, listen):
    tenant = Tenant(cluster, service.name, f"--trusted={trusted}")
    (tenant.project / "notes.txt").write_text("not part of the image")
    flags = ["--image", nginx[user], "--port", 80]
    tenant.ok("service", "create", service.name, "1xh100", "--instances=2", "-y", "--wait", *flags)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "env", tenant.env)
        outcomes = rolls_under_load(service.connect(), "--env", f"LISTEN={listen}")
        assert {(outcome["user"], outcome["files"]) for outcome in outcomes} == {(user, "index.html")}
        assert "POST /v1/chat" in service.ok("logs")
        assert service.http.get(service.urls[0] + "/site").headers["location"] == service.urls[0] + "/site/"
        survives_a_restart(service)


def test_processes_share_a_port_with_each_other_and_a_host_program(cluster, service):
    with socket.create_server((HOST, 0)) as taken:
        # The long grace period would show if slirp4netns kept a stopped instance alive.
        flags = ["--port", taken.getsockname()[1], "--grace=1h"]
        service.create(*flags, "--instances=2", command=python())
        other = Service(cluster, "other").create(*flags, command=python("0.0.0.0"))
        rolls_under_load(service, "--port=80", "--no-upload", "--", *python("::"))
        survives_a_restart(service)
        assert {other.http.post(other.urls[0] + "/").json()["lease"]} == leases(other, 1)
        taken.setblocking(False)
        with pytest.raises(BlockingIOError):
            taken.accept()


def test_an_instance_calls_the_api_on_loopback(cluster, service):
    (lease,) = leases(service.create("--port=80", command=python()), 1)
    assert "n0" in cluster.ok("exec", lease, "--", "env", f"HOME={cluster.root}", cluster.binary, "nodes")
    assert cluster.ok("exec", lease, "--", "sh", "-c", "echo $(uname -n) $MASTER_ADDR") == f"{lease} 127.0.0.1\n"


def test_the_variable_alone_keeps_the_hosts_network(cluster, service):
    service.create(f"--env=PORT={(port := next(cluster.ports))}", command=python())
    socket.create_connection((HOST, port)).close()


class Resolver(BaseRequestHandler):
    """Resolves every name to the lab's switch."""

    def handle(self):
        query, sender = self.request
        is_v4 = query[-4:-2] == b"\0\1"
        record = bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton(SWITCH)
        header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_v4, 0, 0, 0, 0])
        sender.sendto(header + query[12:] + record * is_v4, self.client_address)


def test_a_trusted_instance_keeps_dns_and_outbound_access(nginx, tmp_path):
    """The host is configured as Ubuntu is, with a resolver on loopback behind a symlink."""
    (etc := tmp_path / "etc").mkdir()
    for name in ("passwd", "group", "ld.so.cache"):
        shutil.copy(f"/etc/{name}", etc)
    shutil.copytree("/etc/containers", etc / "containers")
    (etc / "hosts").write_text("127.0.0.1\tlocalhost\n127.0.1.1\tgpu1\n")
    (etc / "nsswitch.conf").write_text("hosts: files dns\n")
    (etc / "stub").write_text("nameserver 127.0.0.53\n")
    (etc / "resolv.conf").symlink_to("stub")
    with lab() as network:
        machine, outside = network.machine((etc, "/etc")), network.marker(SWITCH)
        with network.on(machine):
            local, resolver = network.marker(HOST), UDPServer(("127.0.0.53", 53), Resolver)
        threading.Thread(target=resolver.serve_forever, daemon=True).start()
        network.cleanup.callback(network.cleanup.enter_context(resolver).shutdown)
        with one_node(machine=machine) as cluster:
            await_sandboxes(cluster)
            plain = Service(cluster, "plain").create("--port=80", command=python())
            image = Service(cluster, "image").create("--port=80", "--image", nginx[0], command=[])
            shutil.copy(etc / "stub", etc / "next").replace(etc / "stub")
            for lease in leases(plain, 1) | leases(image, 1):
                for name, server in [("models.test", outside), ("host.docker.internal", local), ("gpu1", local)]:
                    url = f"http://{name}:{server.server_port}"
                    assert cluster.ok("exec", lease, "--", "busybox", "wget", "-qO-", url) == "reached"


def test_without_a_namespace_a_collision_is_reported(tmp_path):
    (broken := tmp_path / "slirp4netns").write_text("#!/bin/sh\necho no tun device >&2; exit 1\n")
    broken.chmod(0o755)
    with (
        one_node(may_fail=True, env={"PATH": f"{tmp_path}:{os.environ['PATH']}"}) as cluster,
        socket.create_server((HOST, 0)) as taken,
    ):
        first = Service(cluster, "first").create("--port", (free := next(cluster.ports)), command=python())
        for port, cause in [(free, "another instance has it"), (taken.getsockname()[1], "Address already in use")]:
            flags = ["1xh100", "--no-upload", "-y", "--wait", "--port", port]
            second = Service(cluster, f"on{port}")
            assert second.cli("create", *flags, "--", *python()).returncode == 66
            assert re.search(f"cannot use port {port}: {cause}.*no tun device", second.ok("logs"))
        assert {first.http.post(first.urls[0] + "/").json()["lease"]} == leases(first, 1)


def test_an_instance_on_two_nodes_uses_the_hosts_network():
    with one_node() as cluster:
        cluster.add(*cluster.nodes[0].serve_flags)
        command = ["sh", "-c", '[ $HOLDFAST_RANK = 0 ] && exec "$@"; exec sleep 3600', "sh", *python()]
        Service(cluster, "gang").create("--port", (port := next(cluster.ports)), command=command, gpus="16xh100")
        socket.create_connection((HOST, port)).close()
