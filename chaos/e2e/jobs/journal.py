"""A workload that records when it runs, in a journal file for money_model.py.

usage: env --block-signal=TERM python3 journal.py DIRECTORY RUNTIME STOP_DELAY

Rank 0 exits after RUNTIME seconds, or STOP_DELAY seconds after SIGTERM, and each further rank a second later. The delay
ends early once DIRECTORY/hurry exists. Each line is an event, the boot clock, and the time spent waiting for a CPU, in
seconds.
"""

import os
import signal
import socket
import sys
import time
from pathlib import Path

directory, rank = Path(sys.argv[1]), int(os.environ["HOLDFAST_RANK"])
runtime_s, stop_delay_s = (float(seconds) + rank for seconds in sys.argv[2:])
name = "_".join(os.environ[f"HOLDFAST_{part}"] for part in ("LEASE", "EPOCH", "ATTEMPT", "NODE"))
journal = (directory / f"{name}.run").open("a", buffering=1)


def record(event: str) -> float:
    now = time.clock_gettime(time.CLOCK_BOOTTIME)
    journal.write(f"{event} {now} {int(Path('/proc/self/schedstat').read_text().split()[1]) / 1e9}\n")
    return now


forked = int(Path("/proc/self/stat").read_text().split()[21]) / os.sysconf("SC_CLK_TCK")
journal.write(f"fork {forked} 0\n")
if array := os.environ.get("HOLDFAST_ARRAY"):
    (directory / f"{array}_{os.environ['HOLDFAST_ARRAY_INDEX']}_{os.environ['HOLDFAST_LEASE']}.task").touch()
if port := os.environ.get("PORT"):
    server = socket.create_server(("127.0.0.1", int(port)), backlog=4096)
end, stopping = forked + runtime_s, False
while record("run") < end and not (stopping and (directory / "hurry").exists()):
    time.sleep(0.05)
    if not stopping and signal.SIGTERM in signal.sigpending():
        end, stopping = record("term") + stop_delay_s, True
record("exit")
os._exit(0)
