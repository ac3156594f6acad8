"""Copies a local file or directory to the cluster, as a tar archive over a WebSocket."""

import io
import json
import stat
import tarfile
import time
import warnings
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import httpcore
from wsproto.connection import CLIENT, Connection
from wsproto.events import BytesMessage, CloseConnection, TextMessage

from . import _platform, _zeros
from ._errors import TransferError
from ._transport import TIMEOUT, Params, Transport

# A node takes messages of up to 1 MiB.
MESSAGE_BYTES = 256 << 10
# Seconds. A node reads nothing while the copy waits behind the tenant's other copies.
WRITE_TIMEOUT = 600.0
# Seconds between two checks for an early error, after which a node discards what it gets.
ERROR_CHECK_INTERVAL = 0.5
# The first byte of a binary message is its stream number.
STDIN, ZEROS = b"\0", b"\3"


class _Socket(io.RawIOBase):
    """A writable file over the stdin stream of a WebSocket connection."""

    def __init__(self, stream: httpcore.NetworkStream, accepts_zeros: bool) -> None:
        self._stream, self._protocol, self._accepts_zeros = stream, Connection(CLIENT), accepts_zeros
        self._text, self._checked = "", time.monotonic()
        self.is_done = False

    def control(self, **message: object) -> None:
        self._stream.write(self._protocol.send(TextMessage(json.dumps(message))), WRITE_TIMEOUT)

    def write(self, data: Any) -> int:
        is_short = self._accepts_zeros and _zeros.is_hole(data)
        message = ZEROS + len(data).to_bytes(4, "little") if is_short else STDIN + data
        self._stream.write(self._protocol.send(BytesMessage(message)), WRITE_TIMEOUT)
        if time.monotonic() > self._checked + ERROR_CHECK_INTERVAL:
            self._checked = time.monotonic()
            with suppress(httpcore.ReadTimeout):
                self.receive(0.001)
        return len(data)

    def receive(self, timeout: float) -> None:
        self._protocol.receive_data(self._stream.read(1 << 16, timeout) or None)
        for event in self._protocol.events():
            if isinstance(event, CloseConnection) and not self.is_done:
                raise httpcore.ReadError("closed by the node")
            if isinstance(event, TextMessage):
                self._text += event.data
                if event.message_finished:
                    outcome, self._text = json.loads(self._text), ""
                    if outcome != {"exit": 0}:
                        raise TransferError(outcome.get("error", f"the copy ended with {outcome}"))
                    self.is_done = True


def _add(archive: tarfile.TarFile, path: Path, name: str) -> None:
    """Unlike `TarFile.add`, this follows no junction, takes `name` as it is, and stores hard links as files."""
    status = path.lstat()
    if stat.S_ISSOCK(status.st_mode):
        return
    member = archive.gettarinfo(path)
    member.name, member.mode, member.mtime = name, _platform.mode(path, status), max(int(member.mtime), 0)
    if _platform.is_link(status):
        member.type = tarfile.SYMTYPE
        if _platform.WINDOWS:
            member.linkname = _platform.remote_path(path.readlink())
        archive.addfile(member)
    elif member.isdir():
        archive.addfile(member)
        for child in sorted(path.iterdir()):
            _add(archive, child, f"{name}/{_platform.remote_name(child.name)}")
    elif member.isdev():
        warnings.warn(f"skipped {name!r}, which is not a file, directory or symlink", stacklevel=1)
    else:
        member.type, member.linkname, member.size = tarfile.REGTYPE, "", status.st_size
        with path.open("rb") as file:
            archive.addfile(member, file)


def _pack(source: Path, top: str, output: io.RawIOBase) -> None:
    with tarfile.open(fileobj=output, mode="w|", bufsize=MESSAGE_BYTES, format=tarfile.GNU_FORMAT) as archive:
        _add(archive, source, top)


def put(transport: Transport, url: str, params: Params, local: str, to: str, *, commit: bool) -> None:
    """Copies `local` into the directory `to`. An import changes nothing until its `commit`."""
    source = Path(local).expanduser()
    is_contents = local.replace("\\", "/").rstrip("/").rpartition("/")[2] in ("", ".", "..")
    source, top = _platform.resolve(source, strict=True), "." if is_contents else _platform.remote_name(source.name)
    with closing(transport.send("GET", url, params, timeout=TIMEOUT, stream=True, websocket=True)) as response:
        socket = _Socket(
            response.extensions["network_stream"], response.headers.get("accept-encoding") == _zeros.CODING
        )
        try:
            socket.control(put=f"{to or '.'}/")
            _pack(source, top, socket)
            socket.write(b"")
            if commit:
                socket.control(exit=0)
            # The node pings while it replicates.
            while not socket.is_done:
                socket.receive(TIMEOUT)
        except (httpcore.NetworkError, httpcore.TimeoutException) as error:
            transport.demote(response)
            raise TransferError(f"lost the connection before the copy was confirmed ({error}); repeat it") from error
