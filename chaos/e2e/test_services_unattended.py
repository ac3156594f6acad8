"""A service stays up through releases and faults, with nobody watching."""

import pytest

from serving import errors, load, new_service, serving_cluster

cluster = pytest.fixture(serving_cluster, scope="module", name="cluster")
service = pytest.fixture(new_service, name="service")


def test_a_release_that_fails_real_requests_falls_back_and_a_good_one_passes(service):
    service.create("--env=VERSION=1", "--health=/health", "--probation=3s")
    service.ok("update", "--wait", "--env=BROKEN=1")
    assert "returns to revision 1" in service.ok("show")
    with load(service, service.urls[:1]) as outcomes:
        shown = service.until(lambda shown: [one["revision"] for one in shown["instances"]] == [1])
        assert shown["status"] == "halted" and "requests" in shown["problem"]
    assert errors(outcomes) and outcomes[-1]["version"] == "1"
    with load(service, service.urls[:1]) as outcomes:
        service.ok("update", "--wait", "--env=VERSION=3")
        service.until(lambda shown: shown["fallback_revision"] is None)
        service.ok("rollback", "--wait")
    assert not errors(outcomes) and outcomes[-1]["version"] == "1"


def test_an_update_changes_what_it_names_and_prints_that(cluster, service):
    for name in "AB":
        cluster.ok("secret", "set", f"{name}=value")
    service.create("--secret=A", "--env=OLD=1", "--allow-origin=HTTPS://App.Example.com:443/")

    def update(*flags):
        return service.cli("update", *flags).stderr.splitlines()

    assert update("--secret=B", "--env=NEW=hunter2", "--remove-env=OLD") == [
        "environment.NEW: added",
        "environment.OLD: removed",
        'secrets: ["A"] -> ["A","B"]',
        "rolling out revision 2",
    ]
    assert update("--secret=A") == []
    assert update("--remove-secret=A") == ['secrets: ["A","B"] -> ["B"]', "rolling out revision 3"]
    assert 'has no secret "A"' in update("--remove-secret=A")[0]
    assert update("--probation=5m") == ["probation: 10m -> 5m"]
    assert service.show()["options"]["origins"] == ["https://app.example.com"]


def test_only_the_requests_on_a_killed_node_fail(cluster, service):
    service.create("--instances=3").has(3)
    cluster.ok("tenant", "set", "neighbour", "--trusted")
    job = cluster.json("lease", "24xh100", "--tenant=neighbour", "--for=1h", "-y", "--detach", "--", "sleep", "600")
    entry, drained, killed = cluster.nodes

    def spreads_over(*nodes):
        def is_spread(shown):
            places = [(one["node"], one["status"]) for one in shown["instances"]]
            return len(places) == 3 and set(places) == {(node.name, "ready") for node in nodes}

        service.until(is_spread)

    with load(service, [service.url_at(entry)], "/stream?5") as outcomes:
        assert service.cli("update", "--wait", "--no-upload", "--", "false").returncode == 66
        cluster.ok("node", "drain", drained.name)
        spreads_over(entry, killed)
        cluster.ok("uncordon", drained.name)
        spreads_over(*cluster.nodes)
        drained.daemon.process.terminate()
        drained.daemon.process.wait()
        drained.start()
        spreads_over(*cluster.nodes)
        assert not errors(outcomes)
        killed.power_off()
        spreads_over(entry, drained)
        killed.start()
        spreads_over(*cluster.nodes)
    assert len(errors(outcomes)) <= 2
    assert cluster.json("show", job["lease"])["status"] == "pending"
    cluster.ok("release", job["lease"])
