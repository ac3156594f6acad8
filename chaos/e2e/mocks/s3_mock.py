"""The S3 bucket `lab` on loopback, with the quirks of several providers. It checks no signatures."""

import hashlib
import re
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

from cluster import HOST

Response = tuple[int, bytes, dict[str, str]]


def etag(data: bytes) -> str:
    return f'"{hashlib.md5(data).hexdigest()}"'


def xml(name: str, **fields: object) -> bytes:
    inner = "".join(f"<{key}>{escape(str(value))}</{key}>" for key, value in fields.items())
    return f"<{name}>{inner}</{name}>".replace("\n", "&#xA;").encode()


def error(status: int, code: str, headers: dict[str, str] | None = None) -> Response:
    return status, xml("Error", Code=code), headers or {}


class Handler(BaseHTTPRequestHandler):
    server: "Server"
    cut: int | None
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_: object) -> None:
        pass

    def serve(self) -> None:
        url, self.cut = urlsplit(self.path), None
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.virtual = self.headers["host"].startswith("lab.")
        self.key = unquote(url.path[1:] if self.virtual else url.path[1:].partition("/")[2])
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        self.commits = self.command == ("POST" if "uploadId" in self.query else "PUT")
        self.source = unquote(self.headers.get("x-amz-copy-source", "")).removeprefix("lab/")
        self.metadata = {name: value for name, value in self.headers.items() if name.startswith("x-amz-meta-")}
        response = self.server.hook(self)
        with self.server.lock:
            response = response or self.reject_as_r2() or self.reject() or self.read_source()
            status, body, headers = response or (self.object() if self.key else self.listing())
            self.status = status
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body[: self.cut])
        self.close_connection = self.cut is not None

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def reject_as_r2(self) -> Response | None:
        quirks, written = self.server.quirks, self.server.written.get(self.key)
        if "auto-region" in quirks and not re.search("/(auto|us-east-1)/", self.headers["authorization"]):
            return error(400, "InvalidRegionName")
        if "bucket-lock" in quirks and written and (self.commits or self.command == "DELETE"):
            return error(409, "ObjectLockedByBucketPolicy")
        if "one-write-per-second" in quirks and self.commits and written and time.monotonic() < written + 1:
            return error(429, "TooManyRequests")
        return None

    def read_source(self) -> Response | None:
        """Makes the source of a server-side copy the request's body."""
        if not self.source:
            return None
        if self.source not in self.server.objects:
            return error(404, "NoSuchKey")
        self.body = self.server.objects[self.source]
        if wanted := self.headers["x-amz-copy-source-range"]:
            _, first, last = re.split("[=-]", wanted)
            self.body = self.body[int(first) : int(last) + 1]
        return error(400, "NotImplemented") if wanted and "no-part-copy" in self.server.quirks else None

    def tag(self) -> str:
        """As on S3, the ETag of a multipart upload ends in its number of parts."""
        return f'{etag(self.server.objects[self.key])[:-1]}{self.server.suffixes.get(self.key, "")}"'

    def store(self, data: bytes, metadata: dict[str, str], suffix: str = "") -> None:
        self.server.suffixes[self.key] = suffix
        self.server.objects[self.key], self.server.metadata[self.key] = data, metadata
        self.server.written[self.key] = time.monotonic()

    def stored(self) -> Response:
        tag = etag(self.body)
        return (200, xml("Result", ETag=tag), {}) if self.source else (200, b"", {"ETag": tag})

    def reject(self) -> Response | None:
        quirks, old = self.server.quirks, self.server.objects.get(self.key)
        match, absent = self.headers["if-match"], self.headers["if-none-match"]
        if "region" in quirks and "/eu-west-1/" not in self.headers["authorization"]:
            return error(301, "PermanentRedirect", {"x-amz-bucket-region": "eu-west-1"})
        if not self.virtual and (codes := [quirk for quirk in quirks if quirk.endswith("Forbidden")]):
            return error(403, codes[0])
        is_upload = self.command == "PUT" and not self.source
        if is_upload and ("object-lock" in quirks) != ("x-amz-checksum-sha256" in self.headers):
            return error(400, "InvalidRequest")
        if "delete" in self.query or ("rejects-conditions" in quirks and (match or absent)):
            return error(400, "NotImplemented")
        version = None if old is None else self.tag().strip('"' if "unquoted" in quirks else "")
        failed = "ignores-conditions" not in quirks and ((absent and version) or (match and match != version))
        return error(412, "PreconditionFailed") if failed else None

    def listing(self) -> Response:
        prefix = self.query.get("prefix", "")
        entries: dict[bytes, None] = {}
        if "uploads" in self.query:
            found = [xml("Upload", Key=key, UploadId=n) for key, n in self.server.uploads if key.startswith(prefix)]
            return 200, b"<Result>%b</Result>" % b"".join(found), {}
        for key, data in self.server.below(prefix).items():
            if "delimiter" in self.query and "/" in key:
                entries[xml("CommonPrefixes", Prefix=f"{prefix}{key.split('/')[0]}/")] = None
            else:
                entries[xml("Contents", Key=prefix + key, Size=len(data), LastModified="2026-01-01T00:00:00Z")] = None
        return 200, b"<Result>%b</Result>" % b"".join(sorted(entries)), {}

    def multipart(self) -> Response:
        uploads, upload = self.server.uploads, (self.key, self.query.get("uploadId", uuid.uuid4().hex))
        if "uploads" in self.query:
            uploads[upload] = {"metadata": self.metadata}
            return 200, xml("Result", UploadId=upload[1]), {}
        if upload not in uploads:
            return error(404, "NoSuchUpload")
        if self.command == "PUT":
            uploads[upload][etag(self.body).strip('"')] = self.body
            return self.stored()
        parts = uploads.pop(upload)
        if self.command == "DELETE":
            return 204, b"", {}
        *leading, last = [parts[tag] for tag in re.findall("[0-9a-f]{32}", self.body.decode())] or [b""]
        if any(len(part) < 5 << 20 for part in leading):
            return error(400, "EntityTooSmall")
        if "equal-parts" in self.server.quirks and len({len(part) for part in leading}) > 1:
            return error(400, "InvalidPart")
        self.store(b"".join([*leading, last]), parts["metadata"], f"-{len(leading) + 1}")
        return 200, xml("Result", ETag=self.tag()), {}

    def object(self) -> Response:
        objects = self.server.objects
        if self.query:
            return self.multipart()
        if self.command == "PUT":
            self.store(self.body, self.metadata)
            return self.stored()
        if (data := objects.get(self.key)) is None:
            return error(404, "NoSuchKey")
        if self.command == "DELETE":
            del objects[self.key]
            return 204, b"", {}
        headers = {"ETag": self.tag(), "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        headers |= self.server.metadata.get(self.key, {})
        if wanted := self.headers["range"]:
            _, first, last = re.split("[=-]", wanted)
            start, end = int(first), min(int(last or len(data)) + 1, len(data))
            return 206, data[start:end], {**headers, "Content-Range": f"bytes {start}-{end - 1}/{len(data)}"}
        return 200, data, headers


class Server(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__((HOST, 0), Handler)
        self.lock = threading.Lock()
        self.quirks: set[str] = set()
        self.uploads: dict[tuple[str, str], dict[str, Any]] = {}
        self.objects: dict[str, bytes] = {}
        self.metadata: dict[str, dict[str, str]] = {}
        self.written: dict[str, float] = {}
        self.suffixes: dict[str, str] = {}
        # Sees each request first, and may return its response.
        self.hook: Callable[[Handler], Response | None] = lambda _: None
        endpoint = f"http://localhost:{self.server_port}"
        self.env = {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
        self.flags = [f"--env={name}={value}" for name, value in self.env.items()]

    def below(self, prefix: str) -> dict[str, bytes]:
        return {key.removeprefix(prefix): data for key, data in self.objects.copy().items() if key.startswith(prefix)}


@contextmanager
def serve() -> Iterator[Server]:
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield server
        finally:
            server.shutdown()
