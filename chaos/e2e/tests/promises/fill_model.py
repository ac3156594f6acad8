"""Generates a tree and the orders of jobs/filer.py, and models what they do. It never reads Holdfast's data."""

import hashlib
import itertools
import random
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path, PurePath

from data_model import PAGE, Entry, Line, Version, could_survive, generate

MIB = 1 << 20
PROGRAM = "/bin/busybox"
NAMES = ("a b", "数据", "-n", "x.tmp", "line\nbreak", "\udcff\udcfe", ".hidden", "w" * 120, "lib.so")
MODES = (0o644, 0o600, 0o755, 0o400, 0o640, 0o111, 0o777)
SET_ID = 0o6000
# The kernel stamps files with a clock that lags by up to a tick.
TICK_NS = 20_000_000
# These need no open, so they reach files that have not arrived.
BY_PATH = ("rename", "replace", "move", "remove", "link", "truncate", "regrow", "chmod", "touch", "label")
READS = ("read", "map", "exec")
WRITES = ("append", "write", "store", "empty", "create")

Scan = dict[str, Line]


@dataclass(frozen=True)
class Inode:
    entry: Entry
    mtime: int = 0
    attributes: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def digest(self) -> str:
        data = b"".join(self.entry.pages)
        return f"{hashlib.sha256(data).hexdigest()[:16]}, {data.count(bytes(PAGE))} pages of zeros"


def resized(entry: Entry, size: int) -> Entry:
    if size >= entry.size:
        return entry.written(entry.size, bytes(size - entry.size))
    return replace(entry, pages=entry.pages[: size // PAGE]).written(
        size // PAGE * PAGE, entry.page(size // PAGE)[: size % PAGE]
    )


def parent(path: str) -> str:
    return str(PurePath(path).parent)


@dataclass
class State:
    """The directory after some order, which ended at the time `at`."""

    names: dict[str, int] = field(default_factory=dict)
    inodes: dict[int, Inode] = field(default_factory=dict)
    at: int = 0

    def __getitem__(self, path: str) -> Inode:
        return self.inodes[self.names[path]]

    def paths(self, kind: str) -> list[str]:
        return [path for path in self.names if self[path].entry.kind == kind]

    def scan(self, reads: bool) -> Scan:
        links, scan = Counter(self.names.values()), Scan()
        for path, number in self.names.items():
            inode = self.inodes[number]
            if inode.entry.kind == "link":
                scan[path] = {"target": inode.entry.detail, "mtime": inode.mtime}
                continue
            scan[path] = {"mode": inode.entry.mode, "mtime": inode.mtime, "attributes": inode.attributes}
            if inode.entry.kind == "file":
                scan[path] |= {"size": inode.entry.size, "links": links[number]}
                scan[path] |= {"content": inode.digest} if reads else {}
        return scan

    def after(self, order: Line) -> "State":
        """Returns the next state without its new times, and lists the paths that get one in `order`."""
        names, inodes, path = dict(self.names), dict(self.inodes), order.get("path", "")
        old, stamps = self[path] if path in names else Inode(Entry("file", 0o644)), [path]
        new, content = old, order.get("content", "")
        data = Path(content).read_bytes() if content == PROGRAM else generate(content)
        match order["op"]:
            case "create" | "mkdir" | "symlink" as op:
                made = {"mkdir": Entry("directory", 0o755), "symlink": Entry("link", detail=order.get("target", ""))}
                names[path], new, stamps = len(inodes), Inode(made.get(op, old.entry)), [path, parent(path)]
            case "link":
                names[order["to"]], stamps = names[path], [parent(order["to"])]
            case "rename":
                for moved in [name for name in names if f"{name}/".startswith(f"{path}/")]:
                    names[order["to"] + moved.removeprefix(path)] = names.pop(moved)
                stamps = [parent(path), parent(order["to"])]
            case "remove":
                del names[path]
                stamps = [parent(path)]
            case "append" | "write" | "store":
                offset = order.get("offset", old.entry.size)
                new = replace(old, entry=resized(old.entry, max(offset, old.entry.size)).written(offset, data))
            case "truncate" | "empty":
                new = replace(old, entry=resized(old.entry, order.get("size", 0)))
            case "chmod":
                new, stamps = replace(old, entry=replace(old.entry, mode=order["mode"])), []
            case "touch":
                new, stamps = replace(old, mtime=order["mtime"]), []
            case "label":
                new, stamps = replace(old, attributes={**old.attributes, order["name"]: order["value"]}), []
            case _:
                return replace(self)
        if path in names:
            inodes[names[path]] = new
        order["stamps"] = [stamp for stamp in stamps if stamp != "."]
        return State(names, inodes)


def differences(found: Scan, expected: Scan, ignored: Collection[str] = ()) -> list[str]:
    problems = [f"{path!r} is missing" for path in expected.keys() - found.keys()]
    problems += [f"{path!r} should not exist" for path in found.keys() - expected.keys()]
    for path in found.keys() & expected.keys():
        for key in (found[path].keys() | expected[path].keys()).difference(ignored):
            if found[path].get(key) != expected[path].get(key):
                problems.append(f"{path!r} has {key} {found[path].get(key)}, not {expected[path].get(key)}")
    return sorted(problems)


class Model:
    """The states since the last start, and the contents of each file since its last fsync."""

    def __init__(self) -> None:
        self.states = [State()]
        self.unsynced: dict[int, list[Inode]] = {}
        # The orders that have named each inode, for a failure's report.
        self.orders: dict[int, list[Line]] = {}

    @property
    def now(self) -> State:
        return self.states[-1]

    def record(self, order: Line, line: Line) -> Iterator[str]:
        """Applies an order that has finished, and yields what is wrong with its result."""
        before, path = self.now, order.get("path", "")
        self.states.append(state := before.after(order))
        state.at = line["ended"]
        number = before.names.get(path, state.names.get(path, -1))
        self.orders.setdefault(number, []).append({key: order[key] for key in order if key not in ("stamps", "path")})
        if "error" in line:
            yield f"{path!r}: {order['op']} failed with {line['error']}"
            return
        for stamped, mtime in zip(order.get("stamps", []), line["mtimes"], strict=True):
            state.inodes[state.names[stamped]] = replace(state[stamped], mtime=mtime)
            if not line["began"] - TICK_NS <= mtime <= line["ended"]:
                yield f"{stamped!r} has mtime {mtime} after {order['op']} at {line['began']}"
        if order["op"] in READS:
            expected = {"read": state[path].digest, "map": state[path].digest[:16], "exec": "ran\n"}[order["op"]]
            if line["result"] != expected:
                yield f"{path!r}: {order['op']} returned {line['result']!r}, not {expected!r}"
        elif order["op"] == "fsync":
            self.unsynced.pop(number, None)
        elif order["op"] in (*WRITES, "truncate") or (order["op"] == "touch" and number in self.unsynced):
            versions = self.unsynced.setdefault(number, [before[path]] if path in before.names else [])
            versions.append(state[path])

    def restart(self, found: Scan, oldest: int, is_power_cut: bool) -> list[str]:
        """Continues from the newest state that a restart found. It must be no older than the time `oldest`."""

        def compare(state: State) -> list[str]:
            expected = state.scan(reads=False)
            for path in self.unsynced_paths(state) * is_power_cut:
                expected[path] |= {key: found.get(path, {}).get(key) for key in ("size", "mtime")}
            return differences(found, expected)

        first = max(0, sum(state.at < oldest for state in self.states) - 1)
        problems, state = min(((compare(state), state) for state in self.states[first:][::-1]), key=lambda x: len(x[0]))
        self.states = [state]
        return problems

    def unsynced_paths(self, state: State) -> list[str]:
        return [path for path, number in state.names.items() if number in self.unsynced]

    def survive(self, path: str, data: bytes, mtime: int) -> Iterator[str]:
        """Continues from what a power cut has left of a file's unsynced writes."""
        inode = self.now[path]
        versions, found = self.unsynced.pop(self.now.names[path], [inode]), resized(inode.entry, 0).written(0, data)
        entries = [replace(version.entry, mode=found.mode) for version in versions]
        if found not in entries and not could_survive(found, [Version(0, entry) for entry in entries], []):
            yield f"{path!r} is {found}, but since its last fsync it was {entries}"
        if mtime not in (mtimes := [version.mtime for version in versions]):
            yield f"{path!r} has mtime {mtime}, but since its last fsync it had {mtimes}"
        self.now.inodes[self.now.names[path]] = replace(inode, entry=found, mtime=mtime)

    def explain(self, problems: list[str]) -> str:
        """Adds the last orders for each file that a problem names."""
        lines = []
        for problem in problems[:8]:
            named = [number for path, number in self.now.names.items() if problem.startswith(repr(path))]
            lines += [problem, *(f"    after {self.orders[number][-6:]}" for number in named)]
        return "\n  ".join([f"{len(problems)} problems", *lines])


class Generator:
    def __init__(self, rng: random.Random, is_root: bool) -> None:
        # Any other user must be able to read and write its files.
        self.owner_bits = 0 if is_root else 0o600
        self.rng, self.numbers = rng, itertools.count()
        # If truncate(2) shortens a file that has not arrived and then extends it, the old data returns. It needs no
        # open, so Holdfast cannot hold it.
        self.shortened: set[int] = set()

    def name(self, directory: str) -> str:
        return str(PurePath(directory, f"{self.rng.choice(NAMES)}{next(self.numbers)}"))

    def mode(self, *others: int) -> int:
        return self.rng.choice([*MODES, *others]) | self.owner_bits

    def content(self, size: int) -> list[int]:
        return [self.rng.getrandbits(32), size]

    def file(self, path: str, content: str | list[int]) -> list[Line]:
        return [{"op": "create", "path": path}, {"op": "append", "path": path, "content": content}]

    def tree(self, large_mib: int) -> list[Line]:
        """Small files in `small`, and in `large` others of about `large_mib` together, which arrive last."""
        rng, directories, files = self.rng, ["small"], []
        for _ in range(12):
            directories.append(self.name(rng.choice(directories[:4])))
        orders: list[Line] = [{"op": "mkdir", "path": path} for path in ["large", "large/bin", *directories]]
        for _ in range(300):
            files.append(path := self.name(rng.choice(directories)))
            orders += self.file(path, self.content(rng.choice([1, 100, PAGE, 3 * PAGE + 1, rng.randrange(1, 100_000)])))
        # Large files differ only in places. Repeated data is stored once, so only the fill has to move all of it.
        bodies = [self.content(rng.randint(5 * MIB // 2, 7 * MIB // 2)) for _ in range(3)]
        for body in rng.choices(bodies, k=large_mib // 3):
            files.append(path := self.name("large"))
            orders += self.file(path, body)
            orders.append({"op": "write", "path": path, "offset": rng.randrange(body[1]), "content": self.content(99)})
        for directory in ("small", "large", "large"):
            files.append(path := self.name(directory))
            orders += [{"op": "create", "path": path}, {"op": "truncate", "path": path, "size": 9 * MIB + 1}]
            for offset in rng.sample(range(0, 8 * MIB, 1000), 3):
                content = self.content(10_000 if directory == "small" else MIB // 2)
                orders.append({"op": "write", "path": path, "offset": offset, "content": content})
        for _ in range(2):
            orders += self.file(path := self.name("large/bin"), PROGRAM)
            orders.append({"op": "chmod", "path": path, "mode": 0o755})
        for path in rng.sample(files, 40):
            orders.append({"op": "label", "path": path, "name": "user.origin", "value": str(rng.random())})
        for path in rng.sample(files, 20):
            orders.append({"op": "link", "path": path, "to": self.name(rng.choice(directories))})
            orders.append({"op": "symlink", "path": self.name("small"), "target": rng.choice([f"../{path}", "/none"])})
        for path in rng.sample(files, 60):
            orders.append({"op": "chmod", "path": path, "mode": self.mode(0, 0o4755, 0o2755)})
            orders.append({"op": "touch", "path": path, "mtime": rng.randrange(1 << 60)})
        return [*orders, {"op": "create", "path": "small/empty"}]

    def operations(self, state: State, kinds: Sequence[str], large: float = 0, syncs: float = 0) -> list[Line]:
        """Takes the shares of the operations that get a large file, and of the writes that an fsync follows."""
        orders = []
        for kind in kinds:
            batch = self.orders(state, kind, self.rng.random() < large)
            if kind in WRITES and self.rng.random() < syncs:
                batch.append({"op": "fsync", "path": batch[0]["path"]})
            for order in batch:
                state = state.after(order)
            orders += batch
        return orders

    def orders(self, state: State, kind: str, is_large: bool) -> list[Line]:
        """Returns the orders of one operation."""
        rng, directories = self.rng, [path for path in state.paths("directory") if path.startswith("small/")]
        programs = [path for path in state.paths("file") if parent(path) == "large/bin"]
        # A write would clear the set-ID bits in a sandbox only.
        files = [path for path in state.paths("file") if path not in programs and not state[path].entry.mode & SET_ID]
        files = [path for path in files if state[path].entry.size and (state[path].entry.size > MIB) == is_large]
        path, other = rng.sample(files, 2)
        size, new = state[path].entry.size, self.name(rng.choice(directories))
        offset, order = rng.randrange(size), {"op": kind, "path": path}
        match kind:
            case "rename" | "link":
                return [{**order, "to": new}]
            case "replace" if state.names[path] != state.names[other]:
                return [{**order, "op": "rename", "to": other}]
            case "move" | "replace":
                return [{"op": "rename", "path": rng.choice(directories), "to": self.name("small")}]
            case "truncate" if rng.random() < 0.3 and state.names[path] not in self.shortened:
                return [{**order, "size": size + 1 + offset % 100_000}]
            case "truncate":
                self.shortened.add(state.names[path])
                return [{**order, "size": rng.choice([0, offset, offset])}]
            case "regrow":
                return [{**order, "op": "truncate", "size": to} for to in (0, size)]
            case "chmod":
                return [{**order, "mode": self.mode()}]
            case "touch":
                return [{**order, "mtime": rng.randrange(1 << 60)}]
            case "label":
                return [{**order, "name": "user.note", "value": str(rng.random())}]
            case "exec":
                return [{**order, "path": rng.choice(programs)}]
            case "create":
                return self.file(new, self.content(rng.randint(1, 20_000)))
            case "append":
                return [{**order, "content": self.content(rng.randint(1, 20_000))}]
            case "write":
                return [{**order, "offset": offset, "content": self.content(rng.randint(1, 20_000))}]
            case "store":
                return [{**order, "offset": offset, "content": self.content(min(size - offset, PAGE - offset % PAGE))}]
        return [order]
