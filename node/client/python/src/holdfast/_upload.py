"""Uploads a directory: lists its chunks by BLAKE3 digest, and sends those that the node lacks."""

import io
import json
import os
import stat
import time
import warnings
from collections import Counter
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Any

from blake3 import blake3

from . import _platform
from ._errors import TransferError
from ._ignore import walk
from ._symlinks import unresolved
from ._transport import RETRY_DELAY, Params, Transport

CHUNK_BYTES = 1 << 20
BATCH_BYTES = 4 << 20
FILES_MAX = 100_000
# Far enough past the limit to find the directories that cause it, without reading a whole dataset.
SCANNED_MAX = 2 * FILES_MAX
WARNINGS_MAX = 10
BYTES_MAX = 10 << 30
# Seconds. A node holds chunks for ten minutes after they were last listed.
RELIST_INTERVAL = 300.0
# Seconds. A little more than a node allows a request by default.
TIMEOUT = 35.0

# The file and offset of each digest, and whether the file's CRLF becomes LF.
ChunkLocations = dict[str, tuple[Path, int, bool]]


def _heaviest(weights: dict[Path, int], root: Path, unit: Callable[[int], str]) -> str:
    """Names the three heaviest top-level directories, each narrowed to a subdirectory that has 90 % of its weight."""
    totals: Counter[tuple[str, ...]] = Counter()
    for path, weight in weights.items():
        parts = path.parts[len(root.parts) : -1] or (".",)
        for depth in range(len(parts)):
            totals[parts[: depth + 1]] += weight
    tops = [parts for parts, _ in totals.most_common() if len(parts) == 1][:3]
    # Directories with at most 5 % of the heaviest one's weight are left out.
    narrowed = [
        max(parts for parts in totals if parts[:1] == top and totals[parts] >= 0.9 * totals[top])
        for top in tops
        if totals[top] > totals[tops[0]] / 20
    ]
    return ", ".join(f"{unit(totals[parts])} in {'/'.join(parts)}/" for parts in narrowed)


def _check_limits(root: Path, found: list[tuple[Path, os.stat_result]]) -> None:
    sizes = {path: status.st_size for path, status in found if stat.S_ISREG(status.st_mode)}
    if len(found) > FILES_MAX:
        bound = "" if len(found) < SCANNED_MAX else "at least "
        cause = _heaviest({path: 1 for path, _ in found}, root, lambda count: f"{bound}{count}")
    elif sum(sizes.values()) > BYTES_MAX:
        cause = _heaviest(sizes, root, lambda size: f"{size / (1 << 30):.1f} GiB")
        cause += f"; largest file: {_platform.plain(max(sizes, key=sizes.__getitem__))}"
    else:
        return
    limits = f"{FILES_MAX} files or {BYTES_MAX >> 30} GiB"
    raise TransferError(f"{_platform.plain(root)} has more than {limits} ({cause}); exclude some in .holdfastignore")


def _scan(root: Path, job: dict[str, Any], messages: list[str]) -> tuple[list[dict[str, Any]], ChunkLocations]:
    if root == root.parent or root in map(_platform.resolve, [Path.home(), _platform.home()]):
        raise TransferError(
            f"not uploading {_platform.plain(root)}, which may hold your keys; pass a project directory"
        )
    converted: set[Path] = set()
    # Not a dictionary: Windows paths that differ in case are equal, even where the file system keeps them apart.
    found = [(path, path.lstat()) for path in islice(walk(root, messages, converted), SCANNED_MAX)]
    _check_limits(root, found)
    if not found and any(path.name != ".git" for path in root.iterdir()):
        messages.append("every file in this directory is ignored, so nothing is uploaded")
    entries = []
    locations: ChunkLocations = {}
    for path, status in found:
        name = _platform.remote_path(path.relative_to(root))
        if name.encode(errors="replace").decode() != name:
            raise TransferError(f"the name {name!r} is not UTF-8; rename it, or list it in .holdfastignore")
        entry = {"path": name, "mode": _platform.mode(path, status) & 0o777, "modified_s": max(int(status.st_mtime), 0)}
        if _platform.is_link(status):
            entries.append(entry | {"link": _platform.remote_path(path.readlink())})
        elif stat.S_ISDIR(status.st_mode):
            entries.append(entry | {"path": f"{name}/"})
        elif stat.S_ISREG(status.st_mode):
            as_lf = path in converted or _platform.is_crlf_script(path, status.st_size)
            entries.append(entry | {"chunks": _hash(path, status.st_size, as_lf, locations)})
    messages.extend(unresolved(root, entries, job))
    return entries, locations


def _read(file: io.BufferedReader, size: int, as_lf: bool) -> bytes:
    return _platform.read_as_lf(file, size) if as_lf else file.read(size)


def _hash(path: Path, size: int, as_lf: bool, locations: ChunkLocations) -> list[dict[str, Any]]:
    chunks = []
    with path.open("rb") as file:
        for _ in range(0, size, CHUNK_BYTES):
            offset = file.tell()
            if data := _read(file, CHUNK_BYTES, as_lf):
                digest = blake3(data).hexdigest()
                locations[digest] = (path, offset, as_lf)
                chunks.append({"digest": digest, "bytes": len(data)})
    return chunks


def _reread(chunk: dict[str, Any], locations: ChunkLocations) -> bytes:
    path, offset, as_lf = locations[chunk["digest"]]
    with path.open("rb") as file:
        file.seek(offset)
        data = _read(file, chunk["bytes"], as_lf)
    if blake3(data).hexdigest() != chunk["digest"]:
        shown = _platform.plain(path)
        raise TransferError(f"{shown} changed during the upload; try again, or list it in .holdfastignore")
    return data


def _send(transport: Transport, params: Params, missing: list[dict[str, Any]], locations: ChunkLocations) -> None:
    batch, deadline = bytearray(), time.monotonic() + RELIST_INTERVAL
    for count, chunk in enumerate(missing, 1):
        data = _reread(chunk, locations)
        batch += len(data).to_bytes(4, "big") + data
        if len(batch) >= BATCH_BYTES or count == len(missing):
            binary = "application/octet-stream"
            transport.send("PUT", "/v1/uploads/chunks", params, bytes(batch), media_type=binary, timeout=TIMEOUT)
            batch.clear()
            if time.monotonic() > deadline:
                return


def upload(
    transport: Transport, directory: str | os.PathLike[str], tenant: str | None, job: dict[str, Any] | None = None
) -> Any:
    """Returns the `job.upload` of a request once it is replicated, or `None` for an empty directory."""
    messages: list[str] = []
    entries, locations = _scan(_platform.resolve(directory), job or {}, messages)
    if len(messages) > WARNINGS_MAX:
        messages[WARNINGS_MAX:] = [f"and {len(messages) - WARNINGS_MAX} more; `holdfast run --dry-run` lists them"]
    for message in messages:
        warnings.warn("".join(c if c.isprintable() else "\ufffd" for c in message), stacklevel=3)
    listing, params = json.dumps({"entries": entries}).encode(), {"tenant": tenant}
    while entries:
        status = transport.send("POST", "/v1/uploads", params, listing, timeout=TIMEOUT).json()
        if status.get("upload"):
            return status["upload"]
        if status["missing"]:
            _send(transport, params, status["missing"], locations)
        else:
            time.sleep(RETRY_DELAY)
    return None
