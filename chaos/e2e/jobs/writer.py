"""Runs random writers in its checkpoint directory, beside a framework's steps, and journals each operation first.

usage: writer.py RECORDS SEED STYLE

STYLE is how steps are saved, or `none`. Each attempt copies the directory that it finds to RECORDS/found/ATTEMPT, and
journals to RECORDS/journal/ATTEMPT, which data_model.py replays. The job fails when RECORDS/fail appears.
"""

import heapq
import itertools
import json
import mmap
import os
import random
import signal
import sqlite3
import string
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

SUFFIXES = ("", ".pt", ".log", ".tmp", ".png", ".npy", ".json", ".db", ".h5", ".xtc", ".ckpt", ".part", ".safetensors")
AFFIXES = ("{}", "{}", "{}", ".{}", "{} 数据", "{}_step_3", "epoch=2-{}", "tmp-{}", "latest_{}", "best_{}")
BYTES_PER_SECOND_MAX = 200_000
STEP_FILE_BYTES = 40_000

# A writer yields the seconds until its next operation.
Task = Iterator[float]

records, seed, style = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
attempt = f"{int(os.environ['HOLDFAST_EPOCH']):03}-{int(os.environ['HOLDFAST_ATTEMPT']):03}"
# `design` makes the same writers in every attempt, and `rng` makes different data.
design, rng = random.Random(seed), random.Random(seed + attempt)
# The ways in which a job learns the absolute path that it saves.
roots = [Path(os.environ["HOLDFAST_CHECKPOINT_DIR"]), Path("out").absolute(), Path("out").resolve()]
root = design.choice([*roots, Path("out")])
earlier_attempts = sorted((records / "journal").iterdir())
first_number = 10_000 * len(earlier_attempts)
journal = (records / "journal" / attempt).open("a", buffering=1)
is_saving = False


def record(op: str, path: Path | None = None, **fields: object) -> None:
    journal.write(json.dumps({"op": op, "at": time.time(), "path": path and str(path), **fields}) + "\n")


def make_directory(path: Path, mode: int = 0o755) -> None:
    if not (root / path).is_dir():
        make_directory(path.parent)
        record("mkdir", path, mode=mode)
        (root / path).mkdir(mode)


def remove(path: Path) -> None:
    if (root / path).is_dir() and not (root / path).is_symlink():
        for child in list((root / path).iterdir()):
            remove(path / child.name)
        record("remove", path)
        (root / path).rmdir()
    elif os.path.lexists(root / path):
        record("remove", path)
        (root / path).unlink()


def rename(path: Path, to: Path) -> None:
    record("rename", path, to=str(to))
    (root / path).rename(root / to)


def link(path: Path, target: str) -> None:
    remove(path)
    record("symlink", path, target=target)
    (root / path).symlink_to(target)


def sync(path: Path) -> None:
    record("sync", path)
    for part in (path, *path.parents):
        os.fsync(descriptor := os.open(root / part, os.O_RDONLY))
        os.close(descriptor)


class File:
    def __init__(self, path: Path, truncate: bool) -> None:
        make_directory(path.parent)
        record("open", path, truncate=truncate)
        self.path = path
        self.mapping: mmap.mmap | None = None
        self.descriptor = os.open(root / path, os.O_RDWR | os.O_CREAT | os.O_TRUNC * truncate, 0o644)

    def size(self) -> int:
        return os.fstat(self.descriptor).st_size

    def map(self) -> None:
        self.mapping = mmap.mmap(self.descriptor, 0)

    def extend(self, size: int) -> None:
        record("extend", self.path, size=size)
        os.ftruncate(self.descriptor, size)

    def write(self, offset: int, content: str | tuple[int, int]) -> None:
        """Writes a text, or the random bytes of a seed and a size."""
        data = content.encode() if isinstance(content, str) else random.Random(content[0]).randbytes(content[1])
        record("write", self.path, offset=offset, content=content)
        if self.mapping:
            self.mapping[offset : offset + len(data)] = data
        else:
            os.pwrite(self.descriptor, data, offset)

    def close(self) -> None:
        record("close", self.path)
        if self.mapping:
            self.mapping.close()
        os.close(self.descriptor)


def noise(size: int) -> tuple[int, int]:
    return rng.getrandbits(48), size


def put(path: Path, content: str | tuple[int, int]) -> None:
    with closing(File(path, truncate=True)) as file:
        file.write(0, content)


def random_name() -> str:
    return design.choice(AFFIXES).format("".join(design.choices(string.ascii_lowercase, k=5)))


@dataclass
class Writer:
    """Opens a file, changes it, closes it and begins again. Each field is drawn independently of the others."""

    directory: Path
    stem: str
    suffix: str
    # `append`, `rewrite`, `update`, `map` or `database`.
    access: str
    # What gets a new number at each open: the `file`, its `directory`, or nothing.
    numbered: str
    # The file is written under this other suffix, and then renamed.
    staging_suffix: str | None
    # After how many files a writer with a directory of its own deletes and recreates it.
    recreates_after: int | None
    keeps: int | None
    # How the newest file's absolute path is saved: as `text`, as a `link`, or not at all.
    pointer: str
    initial_bytes: int
    write_bytes: int
    writes_per_open: int
    pause: float
    sync_chance: float

    @staticmethod
    def generate(shared: Path) -> "Writer":
        choice = design.choice
        own = Path(random_name(), choice(["", "", "step_3", "checkpoint-7", "logs/a"]))
        directory, write_bytes = choice([Path(), shared, own, own]), choice([60, 3000, 70_000])
        return Writer(
            directory=directory,
            stem=random_name(),
            suffix=choice(SUFFIXES),
            access=choice(["append", "append", "rewrite", "rewrite", "update", "map", "database"]),
            numbered=choice(["", "", "", "file", "file", "directory"]),
            staging_suffix=choice([None, None, None, None, ".tmp", "~"]),
            recreates_after=choice([None, 2, 15]) if directory == own else None,
            keeps=choice([None, None, 3]),
            pointer=choice(["", "", "text", "link"]),
            initial_bytes=choice([0, 0, 1_200_000, 4_500_000]),
            write_bytes=write_bytes,
            writes_per_open=choice([1, 1, 4, 25, sys.maxsize, sys.maxsize]),
            pause=max(choice([0.05, 0.15, 0.6]), write_bytes / BYTES_PER_SECOND_MAX),
            sync_chance=choice([0, 0, 0.1, 1]),
        )

    def path(self, number: int) -> Path:
        infix = {"file": f"_{number:06}", "directory": f"-{number}/data"}.get(self.numbered, "")
        return self.directory / f"{self.stem}{infix}{self.suffix}"

    def database(self) -> Path:
        return self.directory / f"{self.stem}{self.suffix}"

    def run(self) -> Task:
        for number in itertools.count(first_number):
            if self.access == "database":
                yield from self.transact(path := self.database())
            else:
                if self.recreates_after and number % self.recreates_after == 0:
                    remove(Path(self.directory.parts[0]))
                path = self.path(number)
                yield from self.change(staged := Path(f"{path}{self.staging_suffix or ''}"))
                if staged != path:
                    rename(staged, path)
                    if rng.random() < self.sync_chance:
                        sync(path)
                if self.keeps and self.numbered:
                    old = self.path(number - self.keeps)
                    remove(old.parent if self.numbered == "directory" else old)
            pointer, target = self.directory / f"last_{self.stem}", str(rng.choice(roots) / path)
            if self.pointer:
                (put if self.pointer == "text" else link)(pointer, target)
            yield self.pause

    def change(self, path: Path) -> Task:
        file = File(path, truncate=self.access == "rewrite")
        # Only a file that lasts is large, which bounds the directory's growth.
        is_replaced = self.numbered or self.staging_suffix or self.recreates_after or self.access == "rewrite"
        size = self.initial_bytes if self.writes_per_open == sys.maxsize or not is_replaced else 0
        if is_in_place := self.access in ("update", "map"):
            size = max(size, 2 * self.write_bytes)
        if file.size() < size:
            if self.access == "map":
                file.extend(size)
            else:
                file.write(file.size(), noise(size - file.size()))
        if self.access == "map":
            file.map()
        for count in range(self.writes_per_open):
            if count:
                yield self.pause
            file.write(rng.randrange(size - self.write_bytes) if is_in_place else file.size(), noise(self.write_bytes))
            if rng.random() < self.sync_chance:
                sync(path)
        file.close()

    def transact(self, path: Path) -> Task:
        """Each transaction replaces rows, counts itself, and updates the checksum of all rows."""
        make_directory(path.parent)
        is_durable = self.sync_chance > 0
        with closing(sqlite3.connect(root / path, isolation_level=None)) as database:
            # Without any fsync, SQLite itself allows a power cut to corrupt a database.
            database.execute(f"pragma synchronous = {'extra' if is_durable else 'normal'}")
            database.execute(f"pragma journal_mode = {'delete' if is_durable and self.keeps is None else 'wal'}")
            for count in range(self.writes_per_open):
                if count:
                    yield self.pause
                database.execute("begin")
                database.execute("create table if not exists rows (id integer primary key, data blob)")
                database.execute("create table if not exists totals as select 0 as commits, 0 as checksum")
                commits, checksum = database.execute("select * from totals").fetchone()
                for _ in range(1 + (self.write_bytes if commits else self.initial_bytes) // 3000):
                    key, data = rng.randrange(2000), rng.randbytes(3000)
                    for (old,) in database.execute("select data from rows where id = ?", [key]):
                        checksum ^= zlib.crc32(old)
                    database.execute("replace into rows values (?, ?)", [key, data])
                    checksum ^= zlib.crc32(data)
                database.execute("update totals set commits = ?, checksum = ?", [commits + 1, checksum])
                record("commit", path, commits=commits + 1)
                database.execute("commit")
                if is_durable:
                    record("sync", path)


def plant_side_files() -> None:
    """Replaces the previous attempt's odd files, which never change."""
    for old in list(root.glob("side-*")):
        remove(Path(old.name))
    top = Path(f"side-{attempt}")
    for name in rng.sample(["run.sh", "a b", "数据", ".hidden", "deep/er/x", "vocab.json", "-n"], 4):
        put(top / name, noise(STEP_FILE_BYTES))
        record("chmod", top / name, mode=(mode := rng.choice([0o755, 0o640, 0o444])))
        (root / top / name).chmod(mode)
        record("chown", top / name, owner=(owner := rng.choice([0, 1234])))
        os.chown(root / top / name, owner, 0)
    make_directory(top / "empty", rng.choice([0o700, 0o755]))
    link(top / "link", rng.choice(["/etc", "..", "missing", "empty"]))


@contextmanager
def saving(*paths: str, whole: object = None) -> Iterator[None]:
    """Brackets a save of these paths. `whole` has the contents of the files that are useless without each other."""
    global is_saving
    record("begin", paths=paths, whole=whole or {})
    is_saving = True
    yield
    is_saving = False
    record("saved")


def save_steps(pause: float) -> Task:
    for step in itertools.count(first_number):
        first, second = noise(STEP_FILE_BYTES), noise(STEP_FILE_BYTES)
        if style == "renamed":
            with saving("last.pt.tmp", "last.pt"):
                put(Path("last.pt.tmp"), first)
                rename(Path("last.pt.tmp"), Path("last.pt"))
        elif style == "pair":
            pair = {"model.pt": first, "optim.pt": second}
            with saving(*pair, whole=pair if (root / "optim.pt").exists() else None):
                put(Path("model.pt"), first)
                yield pause / 8
                put(Path("optim.pt"), second)
        elif style == "linked":
            with saving(f"step_{step}.pt"):
                put(Path(f"step_{step}.pt"), first)
            with saving("latest.tmp", "latest.pt"):
                link(Path("latest.tmp"), f"step_{step}.pt")
                rename(Path("latest.tmp"), Path("latest.pt"))
        else:
            top = f"checkpoint-{step}"
            names = [f"{top}/{name}" for name in ("training_args.bin", "optimizer.pt", "trainer_state.json")]
            with saving(top, *names, whole=dict(zip(names, [first, second, "{}"], strict=True))):
                put(Path(names[0]), first)
                yield pause / 2
                put(Path(names[1]), second)
                put(Path(names[2]), "{}")
            if style == "rotated":
                remove(Path(f"checkpoint-{step - 2}"))
        yield pause


def record_start(writers: list[Writer]) -> None:
    (found := records / "found" / attempt).mkdir()
    subprocess.run(["cp", "--archive", f"{roots[0]}/.", found], check=True)
    starts = [path.read_text().partition("\n") for path in earlier_attempts]
    saved = {path for line, end, _ in starts if end for path in json.loads(line)["roots"]}
    record(
        "found",
        attempt=attempt,
        node=os.environ["HOLDFAST_NODE"],
        roots=[*map(str, roots)],
        dangling=[path for path in saved if not (Path(path).exists() and roots[0].samefile(path))],
        databases=[str(writer.database()) for writer in writers if writer.access == "database"],
        writers=[*map(repr, writers)],
    )


def main() -> None:
    os.umask(0o022)
    shared = Path(random_name())
    writers = [Writer.generate(shared) for _ in range(design.randint(style == "none", 3))]
    # A launch script that starts afresh.
    if design.random() < 0.3 and not any(roots[0].iterdir()):
        subprocess.run("rm -rf out 2>/dev/null; mkdir -p out", shell=True, check=True)
    # SIGTERM kills the job wherever it is, or makes it exit with this code between two saves.
    if (exit_code := design.choice([None, 0, 1])) is not None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    has_side_files, lull_chance = design.random() < 0.6, design.choice([0, 0.1])
    record_start(writers)
    if has_side_files:
        plant_side_files()
    tasks = [writer.run() for writer in writers] + [save_steps(design.choice([1, 1.5, 2]))] * (style != "none")
    queue, clock = [(0.0, index) for index in range(len(tasks))], 0.0
    while True:
        due, index = heapq.heappop(queue)
        record("idle")
        # In a lull, all files settle.
        has_lull = not is_saving and rng.random() < lull_chance * (due - clock)
        time.sleep(due - clock + 4 * has_lull)
        if (records / "fail").exists():
            (records / "fail").unlink()
            if rng.random() < 0.5:
                os.kill(os.getpid(), signal.SIGKILL)
            os._exit(3)
        if exit_code is not None and not is_saving and signal.SIGTERM in signal.sigpending():
            os._exit(exit_code)
        clock = due
        heapq.heappush(queue, (clock + next(tasks[index]), index))


main()
