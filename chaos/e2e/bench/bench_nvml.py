"""Measures GPU monitoring on three nodes with eight fake GPUs each, and prints one line of JSON.

usage: HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_nvml.py

Latencies run from the injection of a fault on a follower until a subscriber has the committed event.
"""

import json
import os
import statistics
import time
from pathlib import Path

from cluster import TIMEOUT, Background, Cluster, processes, wait
from fake_driver import FakeDriver

GPUS = 8
IDLE_SECONDS = 60


def cpu_seconds(stats: list[Path]) -> float:
    ticks = (int(field) for stat in stats for field in stat.read_text().rsplit(")", 1)[1].split()[11:13])
    return sum(ticks) / os.sysconf("SC_CLK_TCK")


def idle_cpu(daemon: int) -> dict[str, float]:
    probe = [Path(f"/proc/{pid}/stat") for pid, (parent, _) in processes().items() if parent == daemon]
    threads = [stat for stat in Path(f"/proc/{daemon}/task").glob("*/stat") if "(devices)" in stat.read_text()]
    parts = {"sampling": probe + threads, "whole_node": [*probe, Path(f"/proc/{daemon}/stat")]}
    before = {name: cpu_seconds(stats) for name, stats in parts.items()}
    time.sleep(IDLE_SECONDS)
    return {name: round((cpu_seconds(stats) - before[name]) / IDLE_SECONDS * 100, 2) for name, stats in parts.items()}


def latency_ms(events: Background, driver: FakeDriver, fault: str, expected: str) -> float:
    seen, started = len(events.output()), time.monotonic()
    driver.inject(fault)
    while expected not in events.output()[seen:]:
        if time.monotonic() - started > TIMEOUT:
            raise TimeoutError(f"no event after {fault!r}")
        time.sleep(0.001)
    return (time.monotonic() - started) * 1000


def summary(values: list[float]) -> dict[str, int]:
    return {"p50": round(statistics.median(values)), "max": round(max(values))}


def main() -> None:
    with Cluster() as cluster:
        drivers = [FakeDriver(cluster.root / f"driver{index}", GPUS, "-O2") for index in range(3)]
        nodes = [cluster.add(env=driver.env) for driver in drivers]
        wait(lambda: all(node["voter"] for node in cluster.view().values()), "three voters")
        events = cluster.spawn("events", "--follow")
        cpu = idle_cpu(nodes[1].daemon.process.pid)
        hangs = []
        for fifth in range(5):
            # Vary the phase within the sampling period.
            time.sleep(1 + fifth / 5)
            hangs.append(latency_ms(events, drivers[1], "driver fault hang", "not responding"))
            drivers[1].inject("driver fault ok")
            wait(lambda: cluster.view()["n1"]["devices_free"] == GPUS, "recovery")
        xids = [
            latency_ms(events, driver, f"gpu{gpu} xid 48", "quarantined")
            for driver in drivers[1:]
            for gpu in range(GPUS)
        ]
    print(json.dumps({"core_percent": cpu, "xid_to_event_ms": summary(xids), "hang_to_event_ms": summary(hangs)}))


if __name__ == "__main__":
    main()
