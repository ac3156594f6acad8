"""Times `leases`, `queue` and `why` on one node with a long queue, and prints one line of JSON.

usage: HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_lists.py [QUEUED]

Times are those of the whole CLI command, including its start and TLS handshake. QUEUED is 50,000 by default.
"""

import json
import ssl
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stdout
from http import HTTPStatus
from http.client import HTTPSConnection

from cluster import TIMEOUT, Cluster, wait

GPUS = 8
# Enough to keep each tenant within its limits on queued leases and open requests.
TENANTS = 25
REPEATS = 11


def submit(cluster: Cluster, token: str, names: list[str]) -> None:
    """Requests a one-hour lease for each name, over one connection."""
    node = cluster.nodes[0]
    trust = ssl.create_default_context(cafile=node.data / "identity" / "ca.crt")
    with closing(HTTPSConnection(node.address, context=trust, timeout=TIMEOUT)) as connection:
        for name in names:
            lease_request = {"label": name, "devices": 1, "duration_ms": 3_600_000, "command": ["sleep", "3600"]}
            while True:
                connection.request(
                    "POST", "/v1/leases", json.dumps(lease_request), {"authorization": f"Bearer {token}"}
                )
                response = connection.getresponse()
                body = response.read()
                if response.status != HTTPStatus.TOO_MANY_REQUESTS:
                    break
                time.sleep(int(response.headers["retry-after"]))
            if response.status != HTTPStatus.CREATED:
                raise RuntimeError(body.decode())


def fill(cluster: Cluster, queued: int) -> None:
    """Occupies every GPU, then queues `queued` leases, of which `last` is the last in the queue."""
    tokens = []
    for index in range(TENANTS):
        cluster.ok("tenant", "set", f"t{index}", "--trusted")
        tokens.append(cluster.token("tenant", "--tenant", f"t{index}"))
    cluster.reaches(cluster.lease(["sleep", "3600"], "--name", "first", gpus=f"{GPUS}xh100"), "active")
    names = [f"sweep-{index}" for index in range(queued - 1)]
    with ThreadPoolExecutor(TENANTS) as pool:
        list(pool.map(lambda index: submit(cluster, tokens[index], names[index::TENANTS]), range(TENANTS)))
    cluster.lease(["sleep", "3600"], "--name", "last", "--priority", 0)
    wait(lambda: cluster.json("queue")["waiting"] == queued, "the queue")


def milliseconds(cluster: Cluster, command: str) -> dict[str, int]:
    times = []
    for _ in range(REPEATS):
        started = time.monotonic()
        cluster.ok(*command.split())
        times.append((time.monotonic() - started) * 1000)
    return {"p50": round(statistics.median(times)), "max": round(max(times))}


def main() -> None:
    queued = int(sys.argv[1]) if len(sys.argv) > 1 else 50_000
    commands = ["leases", "leases --status active", "show first", "queue", "queue --tenant default", "why last"]
    # The cluster prints its nodes' logs when it closes.
    with redirect_stdout(sys.stderr), Cluster() as cluster:
        cluster.add("--simulate", f"{GPUS}xh100")
        fill(cluster, queued)
        times = {command: milliseconds(cluster, command) for command in commands}
        print(cluster.ok("why", "last"))
    print(json.dumps({"queued": queued, "ms": times}))


if __name__ == "__main__":
    main()
