"""Stands in for an inference engine on $PORT, for tests that need to see what an instance gets.

GET /health is 200, or 503 with $SICK. /stream?N sends N events, ten a second, and logs `cancelled` if its reader
leaves. /crash closes the connection without a response, and /exit ends the process. With $BROKEN, a POST gets 500.
Any other request is described in JSON. With the header `x-gate: FILE`, a stream pauses after its first event until
that file exists.
"""

import json
import os
import time
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        path, _, query = self.path.partition("?")
        if path == "/stream":
            self.stream(int(query))
        elif path == "/exit":
            os._exit(1)
        elif path == "/crash":
            print("crashed on", self.command)
            self.close_connection = True
        elif self.command == "POST" and "BROKEN" in os.environ:
            self.describe(500, body)
        else:
            self.describe(503 if path == "/health" and "SICK" in os.environ else 200, body)

    do_GET = do_POST

    def describe(self, status: int, body: bytes) -> None:
        description = {
            "path": self.path,
            "headers": {name.lower(): value for name, value in self.headers.items()},
            "crc": zlib.crc32(body),
            "lease": os.environ["HOLDFAST_LEASE"],
            "version": os.environ.get("VERSION"),
            "usage": {"prompt_tokens": 3, "completion_tokens": 5},
        }
        text = json.dumps(description).encode()
        self.send_response_only(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(text)))
        self.send_header("set-cookie", "__Host-holdfast-session-0=planted")
        self.end_headers()
        self.wfile.write(text)

    def stream(self, count: int) -> None:
        self.send_response_only(200)
        self.send_header("content-type", "text/event-stream")
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        event = f"data: {json.dumps({'lease': os.environ['HOLDFAST_LEASE']})}\n\n".encode()
        try:
            for _ in range(count):
                self.wfile.write(b"%x\r\n%b\r\n" % (len(event), event))
                time.sleep(0.1)
                while (gate := self.headers["x-gate"]) and not Path(gate).exists():
                    time.sleep(0.1)
            self.wfile.write(b"0\r\n\r\n")
        except OSError:
            print("cancelled")
            self.close_connection = True


class Server(ThreadingHTTPServer):
    request_queue_size = 256


if __name__ == "__main__":
    print("version", os.environ.get("VERSION"))
    Server(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
