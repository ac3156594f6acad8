"""A read-only mock of a registry, an S3 bucket and the Hugging Face Hub, which counts its downloads."""

import gzip
import hashlib
import io
import json
import socket
import tarfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from platform import machine
from urllib.parse import parse_qsl, unquote, urlsplit

from cluster import HOST

Response = tuple[int, bytes, dict[str, str]]
OCI = "application/vnd.oci.image"


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


class Handler(BaseHTTPRequestHandler):
    server: "Origin"

    def log_message(self, *_: object) -> None:
        pass

    def handle(self) -> None:
        with suppress(ConnectionError):
            # skopeo tries TLS first.
            if self.connection.recv(1, socket.MSG_PEEK).isalpha():
                super().handle()

    def do_GET(self) -> None:
        url, origin = urlsplit(self.path), self.server
        path, is_get = unquote(url.path), self.command == "GET"
        with origin.lock:
            origin.tokens.add(self.headers["authorization"])
            origin.gets[path] += is_get
            action = origin.once.pop(path, None) if is_get else None
        cut = action() if action else None
        if path.rstrip("/") == "/lab":
            status, body, headers = origin.listing(dict(parse_qsl(url.query)).get("prefix", ""))
        else:
            status, body, headers = origin.routes.get(path, (404, b"", {}))
        if status == 200 and (wanted := self.headers["range"]):
            status, body = 206, body[int(wanted.removeprefix("bytes=").rstrip("-")) :]
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        body = body[:cut] if is_get else b""
        if is_get and (pause := origin.pauses.get(path)) is not None:
            self.wfile.write(body[:pause])
            origin.closed.wait()
            body = body[pause:]
        self.wfile.write(body)

    do_HEAD = do_GET


class Origin(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, host: str) -> None:
        super().__init__((host, 0), Handler)
        self.address = f"{host}:{self.server_port}"
        self.url = f"http://{self.address}"
        self.lock, self.closed = threading.Lock(), threading.Event()
        self.routes: dict[str, Response] = {"/v2/": (200, b"{}", {})}
        self.gets: Counter[str] = Counter()
        self.tokens: set[str | None] = set()
        # Runs before the next GET of a path, and may return the offset at which its response breaks off.
        self.once: dict[str, Callable[[], int | None]] = {}
        # The offset at which responses for a path wait until `closed` is set.
        self.pauses: dict[str, int] = {}
        variables = [f"AWS_ENDPOINT_URL={self.url}", "AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b"]
        self.flags = [f"--env={variable}" for variable in [*variables, f"HF_ENDPOINT={self.url}"]]

    def put(self, key: str, data: bytes) -> None:
        """Sets an object of the bucket `lab`. Its time never changes."""
        headers = {"ETag": f'"{sha256(data)}"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        self.routes[f"/lab/{key}"] = 200, data, headers

    def listing(self, prefix: str) -> Response:
        entries = [
            f"<Contents><Key>{path.removeprefix('/lab/')}</Key><Size>{len(data)}</Size><ETag>{headers['ETag']}</ETag>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for path, (_, data, headers) in sorted(self.routes.items())
            if path.startswith(f"/lab/{prefix}")
        ]
        return 200, f"<Result>{''.join(entries)}</Result>".encode(), {}

    def push(self, payload: bytes, **settings: object) -> str:
        """Points `app:1` at a BusyBox image with the file /payload and these settings. Returns its layer's path."""
        busybox, layer = Path("/bin/busybox").read_bytes(), io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as archive:
            for name, data in {"bin/sh": busybox, "bin/sha256sum": busybox, "payload": payload}.items():
                member = tarfile.TarInfo(name)
                member.size, member.mode = len(data), 0o755
                archive.addfile(member, io.BytesIO(data))

        def blob(kind: str, data: bytes) -> dict[str, object]:
            digest = f"sha256:{sha256(data)}"
            self.routes[f"/v2/app/blobs/{digest}"] = 200, data, {}
            return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(data)}

        rootfs = {"type": "layers", "diff_ids": [f"sha256:{sha256(layer.getvalue())}"]}
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[machine()]
        config: dict[str, object] = {"architecture": architecture, "os": "linux", "rootfs": rootfs}
        config |= {"config": settings} if settings else {}
        packed, kind = blob("layer.v1.tar+gzip", gzip.compress(layer.getvalue(), 0)), f"{OCI}.manifest.v1+json"
        parts = {"config": blob("config.v1+json", json.dumps(config).encode()), "layers": [packed]}
        manifest = json.dumps({"schemaVersion": 2, "mediaType": kind, **parts}).encode()
        headers = {"Content-Type": kind, "Docker-Content-Digest": f"sha256:{sha256(manifest)}"}
        for version in ("1", headers["Docker-Content-Digest"]):
            self.routes[f"/v2/app/manifests/{version}"] = 200, manifest, headers
        return f"/v2/app/blobs/{packed['digest']}"

    def commit(self, files: dict[str, bytes], cdn: "Origin") -> str:
        """Adds a commit to `main` of the model `lab/tiny`, and returns it. Weights redirect to `cdn`."""
        commit, tree = sha256(b"".join(files.values()))[:40], []
        for path, data in files.items():
            oid = hashlib.sha1(b"blob %d\0%b" % (len(data), data)).hexdigest()
            entry: dict[str, object] = {"type": "file", "path": path, "size": len(data), "oid": oid}
            response = 200, data, {"ETag": f'"{oid}"', "X-Repo-Commit": commit}
            if path.endswith((".safetensors", ".bin", ".gguf")):
                entry["lfs"] = {"oid": sha256(data), "size": len(data), "pointerSize": 134}
                cdn.routes[f"/{sha256(data)}"] = 200, data, {}
                linked = {"X-Linked-ETag": f'"{sha256(data)}"', "X-Linked-Size": str(len(data))}
                response = 302, b"", {"Location": f"{cdn.url}/{sha256(data)}", "X-Repo-Commit": commit, **linked}
            self.routes |= {f"/lab/tiny/resolve/{revision}/{path}": response for revision in ("main", commit)}
            tree.append(entry)
        info = {"id": "lab/tiny", "sha": commit, "siblings": [{"rfilename": path} for path in files]}
        api = "/api/models/lab/tiny"
        for revision in ("", "/revision/main", f"/revision/{commit}"):
            self.routes[api + revision] = 200, json.dumps(info).encode(), {}
        link = {"Link": f'<{self.url}/page/{commit}>; rel="next"'}
        self.routes[f"{api}/tree/{commit}"] = 200, json.dumps(tree[:1]).encode(), link
        self.routes[f"/page/{commit}"] = 200, json.dumps(tree[1:]).encode(), {}
        return commit


@contextmanager
def serve(host: str = HOST) -> Iterator[Origin]:
    with Origin(host) as origin:
        threading.Thread(target=origin.serve_forever, args=[0.05]).start()
        try:
            yield origin
        finally:
            origin.closed.set()
            origin.shutdown()
