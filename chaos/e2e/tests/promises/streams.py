"""A tenant that opens every kind of stream, and then neither reads nor writes."""

import json
import re
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from http.client import HTTPResponse
from typing import IO, Any

import links
from cluster import HOST, Node, wait
from neighbourhood import LATENCY_MAX
from tenancy import Tenant

# Bodies of these types are documents, which are complete before they are sent. Any other type is a stream.
DOCUMENT = re.compile(r"application/((\w+\+)?json|pdf)|text/(csv|html|plain)|image/.+")
CLEAR_REFUSAL = re.compile(r"limit of \d+|has no more|already runs \d+|[Tt]oo many|^403 .*operator")
# More than the buffers between a stream's source and its client hold.
LARGE_MIB = 24
# Of the 128 that a connection may have.
SSH_CHANNELS = 120
# Logs, saves a checkpoint, and starts a response on every connection.
WORKLOAD = f"""import os, resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
server, clients = socket.create_server(("127.0.0.1", 8000), backlog=1024), []
with open("large", "wb") as file:
    file.write(b"x" * ({LARGE_MIB} << 20))
assert os.system("mkdir out/step && cp large out/step && holdfast checkpoint commit out/step") == 0
print(("x" * 999 + "\\n") * 200, flush=True)
while True:
    clients.append(client := server.accept()[0])
    if client.recv(4096):
        client.send(b"HTTP/1.1 200 OK\\r\\nContent-Length: 999999\\r\\n\\r\\n" + b"x" * 30000)
"""
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


def streaming_routes(document: Any) -> Iterator[str]:
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            bodies = [operation.get("requestBody", {}), *operation["responses"].values()]
            types = [name for body in bodies for name in body.get("content", ())]
            if "101" in operation["responses"] or not all(map(DOCUMENT.fullmatch, types)):
                yield f"{method.upper()} {path}"


class Refused(Exception):
    pass


class Hog(Tenant):
    def __init__(self, node: Node, name: str) -> None:
        super().__init__(node.cluster, name)
        self.node, self.held, self.lock = node, ExitStack(), threading.Lock()
        self.uploads: list[socket.socket] = []
        self.trust = ssl.create_default_context(cafile=node.data / "identity/ca.crt")
        self.trust.load_verify_locations(self.cluster.root / "links.crt")
        flags = ["--detach", "--yes", "--for=1h", "--checkpoint-dir=out", "--port=8000"]
        self.lease = self.ok("run", "1xh100", *flags, "--", "/usr/bin/python3", "-c", WORKLOAD).strip()
        (self.project / "large").write_bytes(b"x" * (LARGE_MIB << 20))
        self.ok("volume", "create", "data")
        self.ok("workspace", "create", "dev", "1xh100", "--yes")
        self.ok("workspace", "stop", "dev")
        for place in ("data:", "dev:"):
            self.ok("cp", "large", place)
        self.cluster.prints(self.lease, "xxx")
        self.sign_in()

    def sign_in(self) -> None:
        """Gets a new token, and from it a link's cookie and an SSH key."""
        created = self.cluster.json("token", "create", "--role=tenant", "--tenant", self.name)
        self.token, self.token_id = created["token"], created["id"]
        self.env["HOLDFAST_TOKEN"] = self.token
        self.visitor = links.Visitor(self.node, links.ticket(self, self.lease))
        (self.project / "ssh").write_text(self.ok("ssh-config", self.lease))
        self.channels = 0

    def kinds(self) -> list[Mapping[str, Callable[[], None]]]:
        """Maps each kind of stream to its opener, by the limit that it meets. A kind's name begins with its route."""
        lease, put = f"/v1/leases/{self.lease}", {"put": "in/"}
        get, connect = partial(partial, self.get), partial(partial, self.websocket, f"{lease}/connect")
        sessions: Mapping[str, Callable[[], None]] = {
            "GET /v1/leases/{lease}/connect put": connect(put),
            "link": self.link,
            "GET /v1/leases/{lease}/connect exec": connect({"exec": {"command": ["yes"]}}, is_answered=True),
            "GET /v1/leases/{lease}/connect port": connect({"port": 8000}, is_answered=True),
            "GET /v1/leases/{lease}/connect stdin": connect("stdin"),
            "GET /v1/volumes/{name}/import": partial(self.websocket, "/v1/volumes/data/import", put),
            "GET /v1/workspaces/{name}/import": partial(self.websocket, "/v1/workspaces/dev/import", put),
            "GET /v1/events ndjson": get("/v1/events", Accept="application/x-ndjson"),
            "GET /v1/events sse": get("/v1/events", Accept="text/event-stream"),
            "GET /v1/leases/{lease}/logs": get(f"{lease}/logs?follow=true"),
            "ssh forward": self.ssh_forward,
            "ssh session": self.ssh_session,
        }
        downloads = {
            "GET /v1/leases/{lease}/files": get(f"{lease}/files?path=large"),
            "GET /v1/leases/{lease}/checkpoints/archive": get(f"{lease}/checkpoints/archive"),
            "GET /v1/volumes/{name}/files": get("/v1/volumes/data/files"),
            "GET /v1/workspaces/{name}/files": get("/v1/workspaces/dev/files?path=large"),
        }
        forbidden = {
            "GET /v1/cluster/backup": get("/v1/cluster/backup"),
            "GET /v1/cluster/support-bundle": get("/v1/cluster/support-bundle"),
        }
        uploads = {route: partial(self.upload, route) for route in ("PUT /v1/uploads/chunks", "POST /v1/uploads")}
        return [sessions, downloads, forbidden, uploads]

    def open(self, kind: str, most: int) -> int:
        """Opens streams until it has `most` more or is refused. Returns their number."""
        opener, refusals = next(group[kind] for group in self.kinds() if kind in group), set[str]()

        def attempt(_: int) -> bool:
            try:
                if not refusals:
                    opener()
                    return True
            except Refused as refusal:
                refusals.add(str(refusal))
            except OSError as error:
                refusals.add(f"no answer: {error!r}")
            return False

        with ThreadPoolExecutor(8) as pool:
            opened = sum(pool.map(attempt, range(most)))
            # A busy node may refuse an upload after `upload` has stopped waiting. It holds no permit.
            uploads, self.uploads = self.uploads, []
            opened -= sum(pool.map(self.is_refused, uploads if refusals else []))
        unclear = [text for text in refusals if not CLEAR_REFUSAL.search(text)]
        assert not unclear, f"{self.name} after {opened} of {kind}: {unclear}"
        return opened

    def send(self, request: str, headers: dict[str, str], address: str = "", host: str = HOST) -> socket.socket:
        plain = socket.socket()
        # Small buffers at both ends, so that a stream stalls early.
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.settimeout(LATENCY_MAX)
        plain.connect((HOST, int((address or self.node.address).split(":")[1])))
        connection = self.held.enter_context(self.trust.wrap_socket(plain, server_hostname=host))
        headers = {"Host": host, "Authorization": f"Bearer {self.token}", **headers}
        lines = [f"{request} HTTP/1.1", *map(": ".join, headers.items()), "", ""]
        connection.sendall("\r\n".join(lines).encode())
        return connection

    def response(self, connection: socket.socket) -> HTTPResponse:
        (response := self.held.enter_context(HTTPResponse(connection))).begin()
        if response.status >= 300:
            with connection, response:
                raise Refused(f"{response.status} {response.read().decode()}")
        return response

    def get(self, target: str, **headers: str) -> None:
        self.response(self.send(f"GET {target}", headers))

    def link(self) -> None:
        visitor = self.visitor
        self.response(self.send("GET /", {"Cookie": visitor.cookie}, visitor.address, str(visitor.url.hostname)))

    def upload(self, request: str) -> None:
        connection = self.send(request, {"Content-Type": "application/json", "Content-Length": "1000000"})
        connection.sendall(b" " * 1000)
        # Only a refusal has an answer before the body is complete.
        connection.settimeout(0.05)
        with suppress(TimeoutError):
            self.response(connection)
        self.uploads.append(connection)

    def is_refused(self, upload: socket.socket) -> bool:
        try:
            self.response(upload)
        except (Refused, TimeoutError) as error:
            return isinstance(error, Refused)
        return False

    def websocket(self, target: str, first: object, is_answered: bool = False) -> None:
        frames = self.response(connection := self.send(f"GET {target}", UPGRADE)).fp
        for opcode, data in [(0x81, json.dumps(first).encode()), (0x82, b"\0x")]:
            connection.sendall(bytes([opcode, 0x80 | len(data), 0, 0, 0, 0]) + data)
        while is_answered and (head := frames.read(2)) == b"\x89\0":  # A ping.
            pass
        if is_answered and head[:1] != b"\x82":
            raise Refused(frames.read1().decode(errors="replace"))

    def ssh(self, *args: str) -> IO[str]:
        """Starts OpenSSH, and waits for the first byte of its command's output."""
        log = (self.project / f"ssh-{next(self.cluster.numbers)}.log").open("w+")
        argv = ["ssh", "-F", "ssh", "-oProxyCommand=none", "-oBatchMode=yes", *args]
        output, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                argv, cwd=self.project, env=self.env, stdin=subprocess.DEVNULL, stdout=theirs.fileno(), stderr=log
            )
        for close in (log.close, output.close, process.wait, process.kill):
            self.held.callback(close)
        output.settimeout(LATENCY_MAX)
        self.expect_data(output, log)
        return log

    def expect_data(self, connection: socket.socket, log: IO[str]) -> None:
        with suppress(ConnectionError):
            if connection.recv(1):
                return
        raise Refused(wait(lambda: (log.seek(0), log.read())[1], "the reason from ssh", LATENCY_MAX))

    def ssh_session(self) -> None:
        self.ssh(self.lease, "yes")

    def ssh_forward(self) -> None:
        with self.lock:
            if not self.channels:
                path = f"{self.project}/forward-{next(self.cluster.numbers)}"
                self.forward = path, self.ssh(f"-L{path}:127.0.0.1:8000", self.lease, "echo; exec sleep 3600")
                self.channels = SSH_CHANNELS
            self.channels, (path, log) = self.channels - 1, self.forward
        connection = self.held.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(LATENCY_MAX)
        connection.connect(path)
        with suppress(ConnectionError):
            connection.sendall(b"x")
        self.expect_data(connection, log)

    def abandon(self) -> None:
        self.held.close()
        self.channels = 0
