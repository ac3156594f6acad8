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
draw = random.Random(f"{sys.argv[2]} {len(list(journal.iterdir()))}")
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
    new = draw.choice([Path(), *directories]) / f"{draw.choice(['a b', '数据', '-n', 'x.tmp'])}{draw.getrandbits(32)}"
    match draw.randrange(8):
        case 0 if len(directories) < 8:
            new.mkdir()
        case 1 if movable := [path for path in directories + files if path not in new.parents]:
            draw.choice(movable).rename(new)
        case 2 if files:
            new.hardlink_to(draw.choice(files))
        case 3 if files:
            draw.choice(files).chmod(draw.choice([0o4755, 0o640, 0o400]))
        case 4 if len(entries()) < 40:
            new.symlink_to("missing")
        case kind if files and (kind == 5 or len(files) > 30):
            draw.choice(files).unlink()
        case _:
            UNFINISHED.write_bytes(draw.randbytes(draw.choice([0, 10, 40_000])))
            UNFINISHED.rename(draw.choice([new, draw.choice([new, *files])]))


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
turn = os.open(journal, os.O_RDONLY)
for number in itertools.count():
    # The test takes this lock before a power cut, so that no change lacks its entry.
    fcntl.flock(turn, fcntl.LOCK_EX)
    if number:
        change()
    with (journal / start).open("a") as file:
        file.write(json.dumps({"at": time.time(), "tree": {str(path): describe(path) for path in entries()}}) + "\n")
    fcntl.flock(turn, fcntl.LOCK_UN)
    if signal.sigtimedwait([signal.SIGTERM], 0.1):
        sys.exit(143)
