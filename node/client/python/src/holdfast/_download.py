"""Downloads and unpacks a workload's tar archive, which is untrusted.

Members are staged under numbers, so their names reach the file system only after the whole archive has been checked.
"""

import io
import json
import os
import shutil
import tarfile
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import dropwhile
from pathlib import Path, PurePath
from typing import Any

import httpx

from ._errors import TransferError, UnavailableError
from ._transport import Params, Transport

# Seconds. The serving node may be waiting for a lost peer to time out.
READ_TIMEOUT = 120.0
ATTEMPTS = 3
# An archive merged from several ranks is followed by a JSON report, the trailer. This exceeds the longest one.
TRAILER_BYTES_MAX = 32 << 20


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
    return all(part != ".." and "\0" not in part and PurePath(part).name == part for part in parts)


def _stays_inside(link: str, depth: int) -> bool:
    # Only leading `..` are safe to count: a later one could follow another symlink.
    parts = _parts(link)
    names = list(dropwhile(lambda part: part == "..", parts))
    return not link.startswith("/") and _are_names(names) and len(parts) - len(names) <= depth


def _stage(archive: tarfile.TarFile, member: tarfile.TarInfo, staged: Path, depth: int) -> bool:
    """Writes a file or symlink to `staged`. Returns whether it did."""
    if member.issym():
        if _stays_inside(member.linkname, depth):
            with suppress(OSError):
                staged.symlink_to(member.linkname)
                return True
        return False
    if not member.isreg() or not (content := archive.extractfile(member)):
        raise TransferError(f"{member.name!r} is not a file, directory or symlink")
    staged.touch(mode=member.mode & 0o777 | 0o600)
    with staged.open("wb") as file:
        shutil.copyfileobj(content, file)
    with suppress(OverflowError, OSError):
        os.utime(staged, (member.mtime, member.mtime))
    return True


def _commit(root: Path, directories: set[Path], files: dict[Path, Path]) -> None:
    """Moves the staged files into place, after checking that no target path conflicts or crosses a symlink."""
    for path in [*directories, *files]:
        directories.update(parent for parent in path.parents if parent.is_relative_to(root))
    for path in directories:
        if path in files or path.resolve() != path or (path.exists() and not path.is_dir()):
            raise TransferError(f"cannot create the directory {path}: a file or symlink is in its place")
    for path in files:
        if path.is_dir() and not path.is_symlink():
            raise TransferError(f"cannot write {path}: a directory is in its place")
    for path in sorted(directories):
        path.mkdir(exist_ok=True)
    for path, staged in files.items():
        staged.replace(path)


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
    """Returns the local name of a remote path; empty for the working directory, whose contents are copied."""
    names = _parts(path)[-1:]
    if not _are_names(names):
        raise ValueError(f"invalid path {path!r}; it must end in a name that is valid on this system")
    return "".join(names)


def unpack(chunks: Iterator[bytes], root: Path, top: str, contents: bool = False) -> None:
    """Unpacks below the resolved directory `root`, with the archive's top-level entry renamed to `top`.

    With `contents`, a top-level directory is `root` itself.
    """
    directories: set[Path] = set()
    files: dict[Path, Path] = {}
    skipped, trailer = [], bytearray()
    chunks = _keep_trailer(chunks, trailer)
    with tempfile.TemporaryDirectory(prefix=".holdfast-partial-", dir=root) as staging:
        try:
            with tarfile.open(fileobj=_Reader(chunks), mode="r|", bufsize=1 << 16) as archive:
                for number, member in enumerate(archive):
                    names = _parts(member.name)
                    if member.name.startswith("/") or not _are_names(names):
                        raise TransferError(f"the archive has the unsafe path {member.name!r}")
                    if contents and (member.isdir() or names[1:]):
                        top = ""
                    parts, staged = [*_parts(top), *names[1:]], Path(staging, str(number))
                    if member.isdir():
                        directories.add(root.joinpath(*parts))
                    elif _stage(archive, member, staged, len(parts) - 1):
                        files[root.joinpath(*parts)] = staged
                    else:
                        skipped.append("/".join(parts))
        except tarfile.TarError as error:
            raise TransferError(f"the archive is damaged: {error}") from error
        # tarfile mistakes truncation between two members for the end. Draining the stream raises the connection error.
        for _ in chunks:
            pass
        messages = _check_ranks(trailer)
        _commit(root, directories, files)
    for message in messages:
        warnings.warn(message, stacklevel=4)
    if skipped:
        reason = "that lead outside the target or cannot be created"
        warnings.warn(f"skipped {len(skipped)} symlink(s) {reason}, such as {skipped[0]!r}", stacklevel=4)


def fetch(
    transport: Transport, url: str, params: Params, path: str, to: str | os.PathLike[str], contents: bool = False
) -> Path:
    """Copies `path` into the directory `to`, and returns its local path."""
    root, top, params = Path(to).expanduser().resolve(), top_name(path), {"path": path, **params}
    for _ in range(ATTEMPTS):
        response = transport.send("GET", url, params, media_type="application/x-tar", timeout=READ_TIMEOUT, stream=True)
        with suppress(httpx.RequestError), closing(response):
            root.mkdir(parents=True, exist_ok=True)
            unpack(response.iter_bytes(), root, top, contents)
            return root if contents else root / top
        transport.demote(response)
    raise UnavailableError(f"the download was cut short {ATTEMPTS} times; no file was changed")
