"""Writes the archives that node/src/boot/storage/tests.rs opens.

Each holds a data directory without its keys, a backup, and the API responses at the backup's log index.
"""

import argparse
import json
import subprocess
from pathlib import Path
from typing import Any

from cluster import Cluster, Node, wait
from scenario import config_flags, populate, reject_requests, released_cluster, webhook_receiver

COLLECTIONS = ["state", "tariff", "tokens", "queue", "reservations", "subscriptions", "webhooks"]
# These describe the running daemon and are not stored.
VOLATILE = {"leader", "term", "leader_heard_ms_ago", "served_by", "drills", "disk"}


def capture(cluster: Cluster, token: str) -> dict[str, Any] | None:
    """Takes a backup and reads the API. Returns None if the log advanced meanwhile."""

    def get(path: str) -> Any:
        status, text = cluster.http("GET", path, token=token)
        if status != 200:
            return None
        return json.loads(text, object_pairs_hook=lambda pairs: {k: v for k, v in pairs if k not in VOLATILE})

    file = cluster.nodes[0].data / "backup"
    file.unlink(missing_ok=True)
    backup = cluster.json("cluster", "backup", file)
    index = backup["index"]
    paths = [f"/v1/{name}?at={index}" for name in COLLECTIONS]
    paths += [f"/v1/leases/{lease['id']}/bill?at={index}" for lease in get("/v1/state")["leases"]]
    paths += ["/v1/events?from=start&limit=1000&consistency=stale"]
    responses = {path: get(path) for path in paths}
    if get("/v1/cluster")["applied"] != index or not all(responses.values()):
        return None
    for webhook in responses[f"/v1/webhooks?at={index}"]["webhooks"]:
        # Derived from the CA key, which is not archived.
        del webhook["status"]
    return {"index": index, "state_hash": backup["state_hash"], "responses": responses}


def write(cluster: Cluster, tenant: str, webhook_url: str, archive: Path) -> None:
    """Adds a second node, runs the scenario and archives the first node."""
    cluster.add("--simulate", "4xh100", "--label", "cooling=liquid", *config_flags(cluster))
    token = cluster.token("operator")
    populate(cluster, tenant, webhook_url)
    reject_requests(cluster, tenant, token)
    cluster.ok("cordon", "n1", "--reason", "fan")
    expected = wait(lambda: capture(cluster, token), "an idle log")
    for node in cluster.nodes:
        node.stop()
    data = cluster.nodes[0].data
    (data / "expected.json").write_text(json.dumps(expected, indent=1))
    for segment in data.glob("*/*.seg"):
        # Segments are preallocated and mostly zeros.
        subprocess.run(["fallocate", "--dig-holes", segment], check=True)
    members = ["node.toml", "raft", "events", "snapshots", "backup", "expected.json"]
    subprocess.run(["tar", "--sparse", "--owner=0", "--group=0", "-czf", archive, "-C", data, *members], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the released holdfast")
    parser.add_argument("directory", type=Path, help="where to write the archives")
    args = parser.parse_args()
    args.directory.mkdir(parents=True, exist_ok=True)
    binary = args.binary.resolve()
    with webhook_receiver() as (url, _), released_cluster(binary) as first, released_cluster(binary) as second:
        backup = first.add("--simulate", "4xh100", *config_flags(first)).data / "backup"
        write(first, "blue", url, args.directory / "log.tar.gz")

        # A restore is the only way to get a snapshot without waiting six hours or writing 400,000 entries.
        node = Node(second, "n0", {})
        second.nodes.append(node)
        node.start("cluster", "restore", backup, "--name", node.name, "--simulate", "4xh100", *config_flags(second))
        write(second, "green", url, args.directory / "snapshot.tar.gz")


if __name__ == "__main__":
    main()
