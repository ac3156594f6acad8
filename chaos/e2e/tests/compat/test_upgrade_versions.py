"""`node list` names each node's release while old and new nodes are mixed."""

import os
import re
from pathlib import Path

import pytest

from cluster import wait
from scenario import released_cluster

NEW = Path(os.environ["HOLDFAST"])


@pytest.mark.parametrize(("commit", "old"), [("5746a61", "0.1.0"), ("07fe530", "0.2.0"), ("d5b69d76", "0.3.0")])
def test_node_list_follows_an_upgrade_and_a_rollback(commit, old):
    with released_cluster(Path(os.environ["CACHE"], f"release-{commit}", "holdfast")) as cluster:
        cluster.add_voters("--simulate", "1xh100")
        worker = cluster.add("--simulate", "1xh100", role="worker")
        new = cluster.ok("--version", binary=NEW).removeprefix("holdfast ").strip()

        def listed(via):
            nodes = cluster.json("node", "list", "--address", via.address, binary=NEW)["nodes"]
            return [node["release"] + (f" ({node['commit']})" if "commit" in node else "") for node in nodes]

        def expect(*versions):
            # n0 gets the new release, and n2 never does.
            for via in (cluster.nodes[0], cluster.nodes[2]):
                wait(lambda via=via: listed(via) == list(versions), f"{versions} through {via.name}")
                table = cluster.ok("node", "list", "--address", via.address, binary=NEW)
                for node, version in zip(cluster.nodes, versions, strict=True):
                    assert re.search(rf"^ *{node.name} .* {re.escape(version)} ", table, re.MULTILINE), table
                assert worker.name in cluster.ok("nodes", "--address", via.address)

        def restart(node, binary):
            node.stop()
            node.binary = binary
            node.start()
            wait(lambda: cluster.cli("nodes", "--address", node.address).returncode == 0, "a leader")

        expect(old, old, old, old)
        restart(cluster.nodes[0], NEW)
        restart(worker, NEW)
        expect(new, old, old, new)
        worker.power_off()
        wait(lambda: cluster.view()[worker.name]["status"] != "ready", "the worker to be missed")
        expect(new, old, old, new)
        restart(worker, cluster.binary)
        expect(new, old, old, old)
        restart(cluster.nodes[0], cluster.binary)
        expect(old, old, old, old)
