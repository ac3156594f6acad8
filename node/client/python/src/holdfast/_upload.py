"""Uploads a directory: lists its chunks by BLAKE3 digest, and sends those that the node lacks."""

import json
import os
import stat
import time
from itertools import islice
from pathlib import Path
from typing import Any

from blake3 import blake3

from ._errors import TransferError
from ._ignore import walk
from ._transport import PAUSE, Params, Transport

CHUNK_BYTES = 1 << 20
BATCH_BYTES = 4 << 20
FILES_MAX = 100_000
BYTES_MAX = 10 << 30
# Seconds. A node holds chunks for ten minutes after they were last listed.
ROUND = 300.0
# Seconds. A little more than a node allows a request by default.
TIMEOUT = 35.0

# The file and offset of each digest.
Places = dict[str, tuple[Path, int]]


def _scan(root: Path) -> tuple[list[dict[str, Any]], Places]:
    if root == root.parent or root == Path.home().resolve():
        raise TransferError(f"not uploading {root}, which may hold your keys; pass a project directory")
    found = {path: path.lstat() for path in islice(walk(root), FILES_MAX + 1)}
    size = sum(status.st_size for status in found.values() if stat.S_ISREG(status.st_mode))
    if len(found) > FILES_MAX or size > BYTES_MAX:
        limits = f"{FILES_MAX} files or {BYTES_MAX >> 30} GiB"
        raise TransferError(f"{root} has more than {limits}; exclude some in .holdfastignore")
    entries = []
    places: Places = {}
    for path, status in found.items():
        name = path.relative_to(root).as_posix()
        if name.encode(errors="replace").decode() != name:
            raise TransferError(f"the name {name!r} is not UTF-8; rename it, or list it in .holdfastignore")
        entry = {"path": name, "mode": status.st_mode & 0o777, "modified_s": max(int(status.st_mtime), 0)}
        if stat.S_ISDIR(status.st_mode):
            entries.append(entry | {"path": f"{name}/"})
        elif stat.S_ISLNK(status.st_mode):
            entries.append(entry | {"link": path.readlink().as_posix()})
        elif stat.S_ISREG(status.st_mode):
            entries.append(entry | {"chunks": _hash(path, status.st_size, places)})
    return entries, places


def _hash(path: Path, size: int, places: Places) -> list[dict[str, Any]]:
    chunks = []
    with path.open("rb") as file:
        for offset in range(0, size, CHUNK_BYTES):
            if data := file.read(CHUNK_BYTES):
                digest = blake3(data).hexdigest()
                places[digest] = (path, offset)
                chunks.append({"digest": digest, "bytes": len(data)})
    return chunks


def _reread(chunk: dict[str, Any], places: Places) -> bytes:
    path, offset = places[chunk["digest"]]
    with path.open("rb") as file:
        file.seek(offset)
        data = file.read(chunk["bytes"])
    if blake3(data).hexdigest() != chunk["digest"]:
        raise TransferError(f"{path} changed during the upload; try again, or list it in .holdfastignore")
    return data


def _send(transport: Transport, params: Params, missing: list[dict[str, Any]], places: Places) -> None:
    batch, deadline = bytearray(), time.monotonic() + ROUND
    for count, chunk in enumerate(missing, 1):
        data = _reread(chunk, places)
        batch += len(data).to_bytes(4, "big") + data
        if len(batch) >= BATCH_BYTES or count == len(missing):
            binary = "application/octet-stream"
            transport.send("PUT", "/v1/uploads/chunks", params, bytes(batch), media_type=binary, timeout=TIMEOUT)
            batch.clear()
            if time.monotonic() > deadline:
                return


def upload(transport: Transport, directory: str | os.PathLike[str], tenant: str | None) -> Any:
    """Returns the `job.upload` of an order once it is replicated, or `None` for an empty directory."""
    entries, places = _scan(Path(directory).expanduser().resolve())
    listing, params = json.dumps({"entries": entries}).encode(), {"tenant": tenant}
    while entries:
        status = transport.send("POST", "/v1/uploads", params, listing, timeout=TIMEOUT).json()
        if status.get("upload"):
            return status["upload"]
        if status["missing"]:
            _send(transport, params, status["missing"], places)
        else:
            time.sleep(PAUSE)
    return None
