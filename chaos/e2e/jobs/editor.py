"""Makes random atomic changes to a directory, and journals the whole tree after each.

usage: editor.py JOURNAL SEED DIRECTORY
"""

import fcntl
import hashlib
import itertools
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

UNFINISHED = Path("unfinished")
journal, start = Path(sys.argv[1]), str(time.time_ns())
rng = random.Random(f"{sys.argv[2]} {len(list(journal.iterdir()))}")
Path(sys.argv[3]).mkdir(exist_ok=True)
os.chdir(sys.argv[3])


def entries() -> list[Path]:
    found = (Path(parent, name) for parent, directories, files in os.walk(".") for name in directories + files)
    return sorted(path for path in found if path != UNFINISHED)


def describe(path: Path) -> str:
    if path.is_symlink():
        return f"-> {path.readlink()}"
    found = path.stat()
    content = "" if path.is_dir() else f"{found.st_mtime_ns} {hashlib.sha256(path.read_bytes()).hexdigest()[:12]}"
    return f"{found.st_mode:o} {found.st_uid} {found.st_nlink} {content}"


def change() -> None:
    directories = [path for path in entries() if path.is_dir()]
    files = [path for path in entries() if path.is_file()]
    new = rng.choice([Path(), *directories]) / f"{rng.choice(['a b', '数据', '-n', 'x.tmp'])}{rng.getrandbits(32)}"
    match rng.randrange(8):
        case 0 if len(directories) < 8:
            new.mkdir()
        case 1 if movable := [path for path in directories + files if path not in new.parents]:
            rng.choice(movable).rename(new)
        case 2 if files:
            new.hardlink_to(rng.choice(files))
        case 3 if files:
            rng.choice(files).chmod(rng.choice([0o4755, 0o640, 0o400]))
        case 4 if len(entries()) < 40:
            new.symlink_to("missing")
        case kind if files and (kind == 5 or len(files) > 30):
            rng.choice(files).unlink()
        case _:
            UNFINISHED.write_bytes(rng.randbytes(rng.choice([0, 10, 40_000])))
            UNFINISHED.rename(rng.choice([new, rng.choice([new, *files])]))


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
lock = os.open(journal, os.O_RDONLY)
for number in itertools.count():
    # The test takes this lock before a power cut, so that no change lacks its entry.
    fcntl.flock(lock, fcntl.LOCK_EX)
    if number:
        change()
    with (journal / start).open("a") as file:
        file.write(json.dumps({"at": time.time(), "tree": {str(path): describe(path) for path in entries()}}) + "\n")
    fcntl.flock(lock, fcntl.LOCK_UN)
    if signal.sigtimedwait([signal.SIGTERM], 0.1):
        sys.exit(143)
