"""Sends the same steady load to llama-server under each scaling policy, and prints one line of JSON for each.

usage: HOLDFAST=target/release/holdfast MODEL=small.gguf \\
    chaos/e2e/python.sh chaos/e2e/bench/bench_autoscale.py [SECONDS]

Requires llama-server and httpx2, which the `serving` suite installs. Each policy runs for SECONDS (40).
An instance has one thread. The rate is calibrated to need two instances, so the machine must have two idle cores.
"""

import json
import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

import httpx2

from cluster import wait
from serving import Service, ServingCluster

# The default of --latency-goal.
GOAL_S = 2.0
# The load, as a multiple of the throughput of one instance.
LOAD = 1.3
SLOTS = 4
CALIBRATION_S = 8
BODY = {"prompt": "Once", "max_tokens": 4, "ignore_eos": True, "stream": True}
# The delay is shortened with the run, so that a policy can shrink within it.
RANGE = ["--instances=1-4", "--scale-down-after=15s"]
POLICIES = {
    "default": RANGE,
    "target-concurrency 8": [*RANGE, "--target-concurrency=8"],
    "fixed 1": ["--instances=1"],
    "fixed 2": ["--instances=2"],
}


@contextmanager
def llama(cluster: ServingCluster, flags: list[str]) -> Iterator[Service]:
    server = f'exec llama-server -m "$MODEL" --port $PORT -t 1 -c 1024 -np {SLOTS} --offline'
    env = [f"--env=PATH={os.environ['PATH']}", f"--env=MODEL={Path(os.environ['MODEL']).resolve()}"]
    service = Service(cluster, "llama")
    service.create(*flags, *env, "--health=/health", command=["sh", "-c", server])
    service.until(lambda shown: all(one["status"] == "ready" for one in shown["instances"]))
    with service.http:
        complete(service)
        yield service
    service.ok("delete")
    wait(lambda: not cluster.json("service", "list")["services"], "the service to be deleted")


def complete(service: Service) -> None:
    service.http.post(f"{service.urls[0]}/v1/completions", json=BODY).raise_for_status()


def throughput(service: Service) -> float:
    """Returns the requests per second with every slot busy."""

    def client(_: int) -> float:
        started, count = time.monotonic(), 0
        while (elapsed := time.monotonic() - started) < CALIBRATION_S:
            complete(service)
            count += 1
        return count / elapsed

    with ThreadPoolExecutor(SLOTS) as pool:
        return sum(pool.map(client, range(SLOTS)))


def request(service: Service, due: float, deadline: float) -> str:
    """Streams a completion at `due`, and returns `met`, `late` or `failed`. Gives up around `deadline`."""
    time.sleep(max(0, due - time.monotonic()))
    outcome, url = "late", f"{service.urls[0]}/v1/completions"
    try:
        with service.http.stream("POST", url, json=BODY, timeout=deadline - due) as response:
            for line in response.raise_for_status().iter_lines():
                if '"choices"' in line and time.monotonic() <= due + GOAL_S:
                    outcome = "met"
                if time.monotonic() > deadline:
                    break
    except httpx2.TimeoutException:
        return outcome
    except httpx2.HTTPError:
        return "failed"
    return outcome


def measure(service: Service, rate: float, seconds: float) -> dict[str, float]:
    """Sends evenly spaced requests without waiting for responses, and counts the instances every second."""
    count, sizes = max(1, round(rate * seconds)), []
    start = time.monotonic()
    with ThreadPoolExecutor(count) as pool:
        results = pool.map(lambda i: request(service, start + i / rate, start + seconds + GOAL_S), range(count))
        while time.monotonic() < start + seconds:
            sizes.append(len(service.show()["instances"]))
            time.sleep(max(0, start + len(sizes) - time.monotonic()))
        outcomes = list(results)
    later = outcomes[count // 2 :]
    return {
        "requests": count,
        "failed": outcomes.count("failed"),
        "met_percent": round(100 * outcomes.count("met") / count, 1),
        "met_percent_second_half": round(100 * later.count("met") / len(later), 1),
        "instance_seconds": round(seconds * sum(sizes) / len(sizes)),
        "instances_max": max(sizes),
        "instances_last": sizes[-1],
    }


def main() -> None:
    seconds, out = float(sys.argv[1]) if len(sys.argv) > 1 else 40, sys.stdout
    # The cluster prints its nodes' logs when it closes.
    with redirect_stdout(sys.stderr), ServingCluster() as cluster:
        config = cluster.root / "holdfast.toml"
        config.write_text(f"[gateway]\nport = {next(cluster.ports)}\n")
        cluster.add("--simulate", "8xh100", "--config", config)
        with llama(cluster, POLICIES["fixed 1"]) as service:
            rate = LOAD * throughput(service)
        for policy, flags in POLICIES.items():
            with llama(cluster, flags) as service:
                result = measure(service, rate, seconds)
            print(json.dumps({"policy": policy, "per_second": round(rate, 2), **result}), file=out, flush=True)


if __name__ == "__main__":
    main()
