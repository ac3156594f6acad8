"""A reference model of a checkpoint directory: replays the journal of jobs/writer.py, and judges what a restart found.

State N is the directory after line N of the journal. A line precedes its operation, so only the next line proves that
the operation has finished.
"""

import random
import re
import sqlite3
import stat
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import pairwise, zip_longest
from pathlib import Path
from typing import Any

PAGE = 4096
# For this many seconds, a numbered file that is open counts as an unfinished save. A gap between scans adds 2 s.
OPEN_SAVE_S, OPEN_WEIGHTS_S = 10 + 2, 60 + 2
WEIGHTS = (".pt", ".npy", ".h5", ".ckpt", ".safetensors")

Line = dict[str, Any]


@dataclass(frozen=True)
class Entry:
    kind: str
    mode: int = 0
    owner: int = 0
    # Versions of a file share the pages that they have in common.
    pages: tuple[bytes, ...] = ()
    # A symlink's target, or a database's number of commits or its damage.
    detail: str = ""

    @property
    def size(self) -> int:
        return PAGE * (len(self.pages) - 1) + len(self.pages[-1]) if self.pages else 0

    @property
    def is_empty_file(self) -> bool:
        return self.kind == "file" and not self.pages

    def page(self, number: int) -> bytes:
        return self.pages[number] if number < len(self.pages) else b""

    def written(self, offset: int, data: bytes) -> "Entry":
        first, end = offset // PAGE, (offset + len(data)) // PAGE + 1
        old, at = b"".join(self.pages[first:end]), offset % PAGE
        new = paged(old[:at] + data + old[at + len(data) :])
        return replace(self, pages=self.pages[:first] + new + self.pages[end:])

    def __repr__(self) -> str:
        content = f"{self.size} bytes, CRC {zlib.crc32(b''.join(self.pages)):08x}" if self.kind == "file" else ""
        return f"<{self.kind} {self.mode:o} {self.owner} {content}{self.detail}>"


Tree = dict[str, Entry]


def paged(data: bytes) -> tuple[bytes, ...]:
    return tuple(data[at : at + PAGE] for at in range(0, len(data), PAGE))


def generate(content: str | Sequence[int]) -> bytes:
    return content.encode() if isinstance(content, str) else random.Random(content[0]).randbytes(content[1])


def read_database(path: Path) -> Entry | None:
    """A database before its first commit is as good as none."""
    try:
        with closing(sqlite3.connect(path)) as database:
            if (verdict := database.execute("pragma integrity_check").fetchone()[0]) != "ok":
                return Entry("database", detail=verdict)
            if not database.execute("select * from sqlite_master").fetchall():
                return None
            commits, checksum = database.execute("select * from totals").fetchone()
            for (data,) in database.execute("select data from rows"):
                checksum ^= zlib.crc32(data)
            return Entry("database", detail=f"{commits} commits{', wrong checksum' * bool(checksum)}")
    except sqlite3.DatabaseError as error:
        return Entry("database", detail=str(error))


def read_tree(top: Path, databases: Collection[str]) -> Tree:
    """SQLite recovers each database, and its files count as one entry."""
    tree = {name: entry for name in databases if (top / name).exists() and (entry := read_database(top / name))}
    for path in top.rglob("*"):
        name, found = str(path.relative_to(top)), path.lstat()
        if path.is_symlink():
            tree[name] = Entry("link", detail=str(path.readlink()))
        elif path.is_dir():
            tree[name] = Entry("directory", stat.S_IMODE(found.st_mode), found.st_uid)
        elif re.sub("-(wal|shm|journal)$", "", name) not in databases:
            tree[name] = Entry("file", stat.S_IMODE(found.st_mode), found.st_uid, paged(path.read_bytes()))
    return tree


def is_mixture(page: bytes, old: bytes, new: bytes) -> bool:
    return page in (old, new) or all(byte in pair for byte, *pair in zip_longest(page, old, new) if byte is not None)


def is_torn(found: Entry | None, old: Entry | None, new: Entry | None) -> bool:
    """Whether `found` is a file in the middle of the write that turns `old` into `new`."""
    if not (found and old and new and replace(found, pages=()) == replace(new, pages=())):
        return False
    pages = enumerate(found.pages)
    return old.size <= found.size <= new.size and all(is_mixture(page, old.page(n), new.page(n)) for n, page in pages)


def series_of(path: str) -> str:
    return re.sub(r"\d", "", path)


def final_name(path: str) -> str:
    return path.removesuffix(".tmp").removesuffix("~")


@dataclass
class Version:
    since: int
    entry: Entry | None
    # While it is a part of an unfinished save, the finished versions that may replace it.
    substitutes: list[Entry | None] = field(default_factory=list)


class History:
    """Every version of every path in one attempt.

    The restart must be no older than the time `recovery_point`. A step that is being overwritten is gone from the disk,
    so its substitute need only be as new as `save_point`: the save that Holdfast reported as protected.
    """

    def __init__(self, start: Tree, lines: list[Line], recovery_point: float, save_point: float) -> None:
        self.lines, self.tree = lines, dict(start)
        self.oldest, self.oldest_save = (
            max(0, sum(line["at"] < point for line in lines) - 2) for point in (recovery_point, save_point)
        )
        self.versions: dict[str, list[Version]] = defaultdict(lambda: [Version(0, None)])
        self.versions |= {path: [Version(0, entry)] for path, entry in start.items()}
        self.finished: dict[str, list[Entry]] = defaultdict(list, {path: [entry] for path, entry in start.items()})
        self.finished_series = set(map(series_of, start))
        self.opened_at: dict[str, float] = {}
        self.synced: dict[str, int] = {}
        # A rename can reach the disk before the file's data. These are its versions under the old name, by new name.
        self.unsynced: dict[str, list[Version]] = defaultdict(list)
        # The paths of the step that is being saved, and what each was before the steps since the save point.
        self.saving: list[str] = []
        self.before_steps: dict[str, list[Entry | None]] = defaultdict(list)
        # The open saves whose predecessors the job has all deleted, and by directory, the states that have one.
        self.only_saves: set[str] = set()
        self.without_save: dict[Path, int] = defaultdict(int)
        for index, line in enumerate(lines):
            for path, entry in self.apply(index, line).items():
                self.tree.pop(path, None)
                self.tree.update({path: entry} if entry else {})
                self.versions[path].append(Version(index, entry, self.substitutes(path, line["at"])))
            for path in self.only_saves:
                self.without_save[Path(path).parent] |= (None in self.substitutes(path, line["at"])) << index

    def apply(self, index: int, line: Line) -> dict[str, Entry | None]:
        """Returns the paths that an operation changes."""
        path = line["path"]
        old = self.tree.get(path) or Entry("file", 0o644)
        match line["op"]:
            case "mkdir":
                return {path: Entry("directory", line["mode"])}
            case "symlink":
                return {path: Entry("link", detail=line["target"])}
            case "remove":
                return {path: None}
            case "rename":
                if index > self.oldest:
                    self.unsynced[line["to"]] += [one for one in self.versions_on_disk(path) if one.entry]
                return {path: None, line["to"]: old}
            case "chmod":
                return {path: replace(old, mode=line["mode"])}
            case "chown":
                return {path: replace(old, owner=line["owner"])}
            case "open":
                self.opened_at[path] = line["at"]
                # The job itself has discarded what it had synced. A file that begins anew gives way to its checkpoint.
                if line["truncate"] or path not in self.tree:
                    self.synced.pop(path, None)
                if series_of(final_name(path)) not in map(series_of, self.tree):
                    self.only_saves.add(path)
                return {path: replace(old, pages=()) if line["truncate"] else old}
            case "write":
                return {path: old.written(line["offset"], generate(line["content"]))}
            case "extend":
                return {path: old.written(old.size, bytes(line["size"] - old.size))}
            case "close":
                del self.opened_at[path]
                self.only_saves.discard(path)
                self.finished[path].append(old)
                self.finished_series.add(series_of(path))
                return {path: old}
            case "commit":
                return {path: Entry("database", detail=f"{line['commits']} commits")}
            case "sync" if index + 1 < len(self.lines):
                self.synced[path], self.unsynced[path] = index, []
            case "begin":
                self.saving = line["paths"]
                for path in self.saving:
                    earlier = self.before_steps[path] if index > self.oldest_save else []
                    self.before_steps[path] = [*earlier, self.tree.get(path)]
                return {path: self.tree.get(path) for path in self.saving}
            case "saved":
                saved, self.saving = self.saving, []
                return {path: self.tree.get(path) for path in saved}
        return {}

    def substitutes(self, path: str, now: float) -> list[Entry | None]:
        if path in self.saving:
            return self.before_steps[path]
        if path not in self.opened_at:
            return []
        if self.finished[path]:
            return [entry for entry in self.finished[path] if entry.size > self.tree[path].size]
        is_next = series_of(path) != path and series_of(path) in self.finished_series
        is_recent = now - self.opened_at[path] < (OPEN_WEIGHTS_S if path.endswith(WEIGHTS) else OPEN_SAVE_S)
        return [None] if is_next and is_recent else []

    def versions_since(self, path: str, state: int) -> list[Version]:
        versions = self.versions[path]
        return versions[sum(version.since <= state for version in versions) - 1 :]

    def versions_on_disk(self, path: str) -> list[Version]:
        """The versions since the recovery point and the last fsync."""
        return self.versions_since(path, max(self.oldest, self.synced.get(path, 0)))

    def states_with(self, path: str, found: Entry | None) -> int:
        """The states, from the recovery point on, in which a snapshot may have this entry. Bit N is state N."""
        states, versions = 0, self.versions_since(path, self.oldest)
        for version, later in pairwise([*versions, Version(len(self.lines), None)]):
            if found == version.entry or found in version.substitutes:
                states |= (1 << later.since) - (1 << max(version.since, self.oldest))
            elif (
                later.entry and self.lines[later.since]["op"] == "write" and is_torn(found, version.entry, later.entry)
            ):
                states |= 1 << later.since
            elif (
                not version.entry
                and path == final_name(path)
                and any(found == one.entry for one in self.versions[path])
            ):
                # The last finished save replaces the unfinished one, although the job has deleted it.
                absent = (1 << later.since) - (1 << max(version.since, self.oldest))
                states |= absent & self.without_save[Path(path).parent]
        return states

    def describe(self, path: str, found: Entry | None, state: int) -> str:
        same = [version.since for version in self.versions[path] if version.entry == found]
        origin = f"as in state {same[-1]}" if same else "which it never was"
        return f"{path} is {found}, {origin}; in state {state} it was {self.versions_since(path, state)[0].entry}"

    def check_snapshot(self, found: Tree) -> Iterator[str]:
        """The whole directory must be of one state."""
        matches = {path: self.states_with(path, found.get(path)) for path in sorted({*self.versions, *found})}
        common = -1 << self.oldest & (1 << len(self.lines)) - 1
        for states in matches.values():
            common &= states
        if not common:
            states_since = range(self.oldest, len(self.lines))
            closest = max(states_since, key=lambda state: (sum(one >> state & 1 for one in matches.values()), state))
            yield f"no state from {self.oldest} to {len(self.lines) - 1} matches; the closest is {closest}"
            yield f"its last operations were {[(line['op'], line['path']) for line in self.lines[: closest + 1][-4:]]}"
            wrong = [path for path, states in matches.items() if not states >> closest & 1]
            yield from (self.describe(path, found.get(path), closest) for path in wrong)
        yield from self.check_steps(found)

    def check_disk(self, found: Tree) -> Iterator[str]:
        """After a power cut, each page may be of any state since the recovery point and its file's last fsync."""
        for path in sorted({*self.versions, *found}):
            oldest = max(self.oldest, self.synced.get(path, 0))
            if not could_survive(found.get(path), self.versions_on_disk(path), self.unsynced[path]):
                reason = "its last fsync" if oldest > self.oldest else "the recovery point"
                yield f"{self.describe(path, found.get(path), oldest)}, at {reason}"
        yield from self.check_steps(found)

    def check_steps(self, found: Tree) -> Iterator[str]:
        """A step is found whole or not at all, unless the job has begun to delete it.

        One that overwrites another can only be replaced once some version of it is in a checkpoint.
        """
        removed = {line["path"] for line in self.lines if line["op"] == "remove"}
        for whole in (line["whole"] for line in self.lines if line["op"] == "begin"):
            is_overwritten = any(len(self.finished[path]) > 1 for path in whole)
            if is_overwritten and not self.oldest_save and not any(self.versions[path][0].entry for path in whole):
                continue
            present = [path for path in whole if path in found and found[path].pages == paged(generate(whole[path]))]
            if 0 < len(present) < len(whole) and removed.isdisjoint(whole):
                yield f"of the step {list(whole)}, only {present} is there"


def could_survive(found: Entry | None, versions: list[Version], before_rename: list[Version]) -> bool:
    entries = [version.entry for version in versions]
    # A file that became empty is dropped.
    if not found:
        entries = [None if entry and entry.is_empty_file else entry for entry in entries]
    elif found.is_empty_file:
        return any(entry and entry.is_empty_file for entry in (entries[0], entries[-1]))
    else:
        entries += [version.entry for version in before_rename]
    if found in entries or any(found in version.substitutes for version in versions):
        return True
    files = [entry for entry in entries if entry and entry.kind == "file"]
    if not found or not any(replace(found, pages=()) == replace(file, pages=()) for file in files):
        return False
    sizes = [entry.size if entry else 0 for entry in entries]

    def has_version(number: int, page: bytes) -> bool:
        # A file's size can reach the disk before the end of its last page, which then reads as zeros.
        known = [one.ljust(PAGE, b"\0") for one in dict.fromkeys(file.page(number) for file in files)]
        return any(one.startswith(page) for one in known) or any(is_mixture(page, *pair) for pair in pairwise(known))

    return min(sizes) <= found.size <= max(sizes) and all(has_version(*page) for page in enumerate(found.pages))
