"""Measures the daemon's memory while it saves, restores and copies into a workspace of many files. Prints JSON.

usage: HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_files.py [FILES]

The default is a million files of 100 bytes, named as in ImageNet. It needs root, and 5 GiB of disk for each million.
"""

import json
import re
import sys
import time
from pathlib import Path

from cluster import Arg, Cluster, Node, wait

SECONDS_MAX = 3600
WRITER = """
import os, sys
for index in range(int(sys.argv[1])):
    label = f"n{index // 1000:08}"
    os.makedirs(f"train/{label}", exist_ok=True)
    with open(f"train/{label}/{label}_{index}.JPEG", "wb") as file:
        file.write(os.urandom(100))
"""


def peak_mib(node: Node) -> int:
    status = Path(f"/proc/{node.daemon.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) >> 10


def measure(node: Node, *commands: list[Arg]) -> dict[str, int]:
    """Runs the commands on a new daemon, whose peak resident memory is then theirs alone."""
    node.stop()
    node.start()
    wait(lambda: node.cluster.view()[node.name]["status"] == "ready", "the node")
    idle, started = peak_mib(node), time.monotonic()
    for command in commands:
        node.cluster.cli(*command, timeout=SECONDS_MAX).check_returncode()
    return {"seconds": round(time.monotonic() - started), "idle_mib": idle, "peak_mib": peak_mib(node)}


def main() -> None:
    files = int(sys.argv[1]) if sys.argv[1:] else 1_000_000
    run: list[Arg] = ["exec", "dev", "--"]
    start: list[Arg] = ["workspace", "start", "dev", "--yes"]
    stop: list[Arg] = ["workspace", "stop", "dev"]
    with Cluster() as cluster:
        node = cluster.add("--simulate", "1xh100")
        create: list[Arg] = ["workspace", "create", "dev", "1xh100", "--yes"]
        results = {"save": measure(node, create, [*run, "/usr/bin/python3", "-c", WRITER, str(files)], stop)}
        results["save_again"] = measure(node, start, [*run, "touch", "new"], stop)
        results["copy_in"] = measure(node, ["cp", __file__, "dev:"])
        # The copy has outdated the node's working copy.
        results["restore"] = measure(node, start, [*run, "sh", "-c", f"[ $(find train -type f | wc -l) = {files} ]"])
    print(json.dumps({"files": files, **results}))


if __name__ == "__main__":
    main()
