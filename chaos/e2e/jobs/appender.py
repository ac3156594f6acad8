"""Appends to several files without rest, and adds a line to RECORDS/freezes whenever it is frozen or stopped.

usage: appender.py RECORDS
"""

import ctypes
import os
import select
import sys
import threading
import time
from pathlib import Path

records = Path(sys.argv[1])


def watch() -> None:
    """A freezer or SIGSTOP interrupts epoll_wait, however briefly, and load does not. Python would retry the call."""
    libc, event = ctypes.CDLL(None), ctypes.create_string_buffer(16)
    with select.epoll() as idle, (records / "freezes").open("a", buffering=1) as freezes:
        while libc.epoll_wait(idle.fileno(), event, 1, -1):
            freezes.write(f"{time.time()}\n")


threading.Thread(target=watch, daemon=True).start()
sizes = {"train.log": 80, "metrics.jsonl": 200, "traj.xtc": 5000, "samples.bin": 5000, "events": 300}
files = {os.open(f"out/{name}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644): size for name, size in sizes.items()}
while True:
    for file, size in files.items():
        os.write(file, os.urandom(size))
    # Loggers also open their file for each line.
    with Path("out/progress.csv").open("a") as progress:
        progress.write(f"{time.time()}\n")
    time.sleep(0.005)
