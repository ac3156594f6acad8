"""Saves a random tree in one of several ways, and journals its checkpoint directory after each finished change.

usage: saver.py JOURNAL SEED STYLE PAUSE
"""

import hashlib
import itertools
import json
import os
import random
import shutil
import signal
import sys
import time
from pathlib import Path

journal, seed, style, pause = Path(sys.argv[1]), sys.argv[2], sys.argv[3], float(sys.argv[4])
attempt = f"{os.environ['HOLDFAST_EPOCH']}-{os.environ['HOLDFAST_ATTEMPT']}"
rng = random.Random(seed + attempt)
os.chdir(os.environ["HOLDFAST_CHECKPOINT_DIR"])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def interruptible_sleep(seconds: float) -> None:
    """SIGTERM is delivered only here, also within a save, and never between a finished change and its journal entry."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    time.sleep(seconds)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def describe(path: Path) -> str:
    if path.is_symlink():
        return f"-> {path.readlink()}"
    found = path.stat()
    content = "directory" if path.is_dir() else hashlib.sha256(path.read_bytes()).hexdigest()[:12]
    return f"{found.st_mode:o} {found.st_uid} {content}"


def record(event: str) -> None:
    paths = (Path(parent, name) for parent, directories, files in os.walk(".") for name in directories + files)
    line = {"event": event, "at": time.time(), "tree": {str(path): describe(path) for path in paths}}
    with (journal / attempt).open("a") as file:
        file.write(json.dumps(line) + "\n")


def write(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(rng.randbytes(40_000))


def write_side_files(top: Path) -> None:
    """Replaces the previous attempt's side files, which lie beside the checkpoints."""
    for old in Path().glob("side-*"):
        shutil.rmtree(old)
    for name in rng.sample(["run.sh", "a b", "数据", ".hidden", "deep/er/x", "vocab.json", "-n"], 4):
        write(top / name)
        (top / name).chmod(rng.choice([0o755, 0o640, 0o444]))
        os.chown(top / name, rng.choice([0, 1234]), 0)
    (top / "empty").mkdir(rng.choice([0o700, 0o755]))
    (top / "link").symlink_to(rng.choice(["/etc", "..", "missing", "empty"]))


def save(step: int) -> None:
    if style == "renamed":
        write(Path("last.pt.tmp"))
        Path("last.pt.tmp").rename("last.pt")
    elif style == "pair":
        write(Path("model.pt"))
        interruptible_sleep(pause / 8)
        write(Path("optim.pt"))
    elif style == "linked":
        write(Path(f"step_{step}.pt"))
        record("saved")
        Path("latest.tmp").symlink_to(f"step_{step}.pt")
        Path("latest.tmp").rename("latest.pt")
    else:
        write(Path(f"checkpoint-{step}/training_args.bin"))
        interruptible_sleep(pause / 2)
        write(Path(f"checkpoint-{step}/optimizer.pt"))
        Path(f"checkpoint-{step}/trainer_state.json").write_text("{}")
        if style == "rotated":
            record("saved")
            shutil.rmtree(f"checkpoint-{step - 2}", ignore_errors=True)
    record("saved")


record("found")
write_side_files(Path(f"side-{attempt}"))
record("planted")
interruptible_sleep(4)
for number in itertools.count(1000 * len(list(journal.iterdir()))):
    save(number)
    interruptible_sleep(pause)
