"""Downloads and unpacks a workload's tar archive, which is untrusted."""

import io
import json
import os
import tarfile
import warnings
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import dropwhile
from pathlib import Path, PurePath
from typing import Any

import httpx

from . import _platform, _zeros
from ._errors import TransferError, UnavailableError
from ._staging import Staging
from ._transport import Params, Transport

# Seconds. The serving node may be waiting for a lost peer to time out.
READ_TIMEOUT = 120.0
ATTEMPTS = 3
# An archive merged from several ranks is followed by a JSON report, the trailer. This exceeds the longest one.
TRAILER_BYTES_MAX = 32 << 20
# The most paths that one message lists.
SHOWN_MAX = 10


class _Reader(io.RawIOBase):
    """A file over a response body."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or next(self._chunks, b"")
        size = min(len(buffer), len(rest))
        buffer[:size], self._rest = rest[:size], rest[size:]
        return size


def _parts(path: str) -> list[str]:
    return [part for part in path.split("/") if part not in ("", ".")]


def _are_names(parts: list[str]) -> bool:
    """Whether each part is a plain name on this system, with no drive or separator."""
    names = map(_platform.local_name, parts)
    return all(name != ".." and "\0" not in name and PurePath(name).name == name for name in names)


def _stays_inside(link: str, depth: int) -> bool:
    # Only leading `..` are safe to count: a later one could follow another symlink.
    parts = _parts(link)
    names = list(dropwhile(lambda part: part == "..", parts))
    return not link.startswith("/") and _are_names(names) and len(parts) - len(names) <= depth


def _write(archive: tarfile.TarFile, member: tarfile.TarInfo, staged: Path) -> None:
    if not member.isreg() or not (content := archive.extractfile(member)):
        raise TransferError(f"{member.name!r} is not a file, directory or symlink")
    staged.touch(mode=member.mode & 0o777 | 0o600)
    with staged.open("wb") as file:
        _zeros.copy_sparse(content, file)
    with suppress(OverflowError, OSError):
        os.utime(staged, (member.mtime, member.mtime))


def _keep_trailer(chunks: Iterator[bytes], trailer: bytearray) -> Iterator[bytes]:
    """Passes `chunks` on, and leaves what follows their last zero byte in `trailer`."""
    for chunk in chunks:
        _, zero, rest = chunk.rpartition(b"\0")
        if zero or len(trailer) > TRAILER_BYTES_MAX:
            trailer.clear()
        trailer += rest
        yield chunk


def _check_ranks(trailer: bytearray) -> list[str]:
    """Returns the warnings in a merged archive's report, unless that calls the archive incomplete."""
    try:
        report = json.loads(trailer or b"{}")
    except ValueError as error:
        raise TransferError(f"the archive is damaged: {error}") from error
    messages: list[str] = report.get("missing", [])
    if report.get("incomplete"):
        raise TransferError("; ".join([*messages, "pass rank= to download the other ranks"]))
    if count := report.get("differing_count"):
        messages.append(f"took the lowest rank's version of {count} path(s), such as {report['differing'][:10]}")
    return messages


def top_name(path: str) -> str:
    """Returns the last name of a remote path; empty for the working directory, whose contents are copied."""
    names = _parts(path)[-1:]
    if not _are_names(names):
        raise ValueError(f"invalid path {path!r}; it must end in a name that is valid on this system")
    return "".join(names)


def unpack(chunks: Iterator[bytes], root: Path, top: str, contents: bool = False) -> None:
    """Unpacks below the resolved directory `root`, with the archive's top-level entry renamed to `top`.

    With `contents`, a top-level directory is `root` itself.
    """
    skipped, trailer = [], bytearray()
    chunks = _keep_trailer(chunks, trailer)
    with closing(Staging(root)) as staging:
        try:
            with tarfile.open(fileobj=_Reader(chunks), mode="r|", bufsize=1 << 16) as archive:
                for member in archive:
                    names = _parts(member.name)
                    if member.name.startswith("/") or not _are_names(names):
                        raise TransferError(f"the archive has the unsafe path {member.name!r}")
                    if contents and (member.isdir() or names[1:]):
                        top = ""
                    parts = (*_parts(top), *names[1:])
                    if member.isdir():
                        staging.add_directory(parts)
                    elif not member.issym():
                        _write(archive, member, staging.add_file(parts))
                    elif _stays_inside(member.linkname, len(parts) - 1):
                        staging.add_link(parts, member.linkname)
                    else:
                        skipped.append("/".join(parts))
        except tarfile.TarError as error:
            raise TransferError(f"the archive is damaged: {error}") from error
        # tarfile mistakes truncation between two members for the end. Draining the stream raises the connection error.
        for _ in chunks:
            pass
        messages = _check_ranks(trailer)
        staging.commit()
    skipped += staging.skipped
    for message in messages:
        warnings.warn(message, stacklevel=4)
    if skipped:
        reason = "that lead outside the target or cannot be created"
        warnings.warn(f"skipped {len(skipped)} symlink(s) {reason}, such as {skipped[0]!r}", stacklevel=4)
    if lacking := [f"{'/'.join(parts)!r} ({reason})" for parts, reason in staging.lacking.items()]:
        shown = ", ".join(lacking[:SHOWN_MAX] + ["..."] * (len(lacking) > SHOWN_MAX))
        raise TransferError(f"the copy in {_platform.plain(root)} lacks {len(lacking)} path(s): {shown}")


def fetch(
    transport: Transport, url: str, params: Params, path: str, to: str | os.PathLike[str], contents: bool = False
) -> Path:
    """Copies `path` into the directory `to`, and returns its local path."""
    root, top, params = _platform.resolve(to), top_name(path), {"path": path, **params}
    for _ in range(ATTEMPTS):
        response = transport.send("GET", url, params, media_type="application/x-tar", timeout=READ_TIMEOUT, stream=True)
        with suppress(httpx.RequestError), closing(response):
            root.mkdir(parents=True, exist_ok=True)
            is_coded = response.headers.get("content-encoding") == _zeros.CODING
            chunks = response.iter_bytes()
            unpack(_zeros.decode(io.BufferedReader(_Reader(chunks))) if is_coded else chunks, root, top, contents)
            return _platform.plain(root if contents else root / _platform.local_name(top))
        transport.demote(response)
    raise UnavailableError(f"the download was cut short {ATTEMPTS} times; no file was changed")
