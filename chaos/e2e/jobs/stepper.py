"""Imitates a GPU-bound training loop for SECONDS, and prints its number of steps.

usage: stepper.py SECONDS WRITES

Each step waits 10 ms and appends to two logs, and weights of 128 MiB are saved every 30 s. If WRITES is `updates`,
each step also changes a mapped array of 64 MiB, and every tenth commits to SQLite.
"""

import mmap
import os
import random
import sqlite3
import sys
import time
from pathlib import Path

STEP_SECONDS, SAVE_SECONDS = 0.01, 30
out, has_updates = Path("out"), sys.argv[2] == "updates"
out.mkdir(exist_ok=True)
weights = bytearray(os.urandom(128 << 20))
logs = [(out / name).open("ab", buffering=0) for name in ("train.log", "events.tfevents")]
if has_updates:
    (out / "replay").write_bytes(weights[: 64 << 20])
    replay = mmap.mmap(os.open(out / "replay", os.O_RDWR), 0)
    study = sqlite3.connect(out / "study.db", isolation_level=None)
    study.executescript("pragma journal_mode = wal; pragma synchronous = normal; create table losses (loss)")

steps, saves, began = 0, 0, time.monotonic()
while (elapsed := time.monotonic() - began) < float(sys.argv[1]):
    time.sleep(STEP_SECONDS)
    steps += 1
    for log in logs:
        log.write(b"step %d\n" % steps)
    if has_updates:
        replay[random.randrange(len(replay))] = steps % 256
        if steps % 10 == 0:
            study.execute("insert into losses values (?)", [random.random()])
    if elapsed > SAVE_SECONDS * (saves + 0.5):
        saves += 1
        # Dense training changes every chunk.
        weights[::4096] = os.urandom(len(weights) // 4096)
        (out / "last.pt.tmp").write_bytes(weights)
        (out / "last.pt.tmp").rename(out / "last.pt")
print(steps)
