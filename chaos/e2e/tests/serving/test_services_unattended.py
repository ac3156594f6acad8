"""A service stays up through releases and faults, with nobody watching."""

import pytest

from serving import ENGINE, errors, load, new_service, serving_cluster

UNCHANGED = "nothing changed; --restart replaces the instances anyway"

cluster = pytest.fixture(serving_cluster, scope="module", name="cluster")
service = pytest.fixture(new_service, name="service")


def test_a_release_that_fails_real_requests_falls_back_and_a_good_one_passes(service):
    service.create("--env=VERSION=1", "--health=/health", "--probation=3s")
    updated = service.cli("update", "--wait", "--env=BROKEN=1")
    assert updated.returncode == 0 and "revision 2 is on probation" in updated.stderr, updated.stderr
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
    assert update("--secret=A") == [UNCHANGED]
    assert update("--remove-secret=A") == ['secrets: ["A","B"] -> ["B"]', "rolling out revision 3"]
    assert 'has no secret "A"' in update("--remove-secret=A")[0]
    assert update("--probation=5m") == ["probation: 10m -> 5m"]
    assert service.show()["options"]["origins"] == ["https://app.example.com"]


def test_a_secret_replaces_a_variable_and_is_rotated_and_missed(cluster, service):
    def version():
        service.has(1)
        return service.http.post(service.urls[0] + "/v1/chat", json={}).json()["version"]

    cluster.ok("secret", "set", "VERSION=old")
    service.create("--env=VERSION=plain").ok("update", "--wait", "--secret=VERSION")
    assert version() == "old"
    assert f"service update {service.name} --restart" in cluster.cli("secret", "set", "VERSION=new").stderr
    service.ok("update", "--wait", "--restart")
    assert version() == "new"
    assert f"service {service.name} cannot start" in cluster.cli("secret", "remove", "VERSION").stderr
    assert "without secret VERSION" in service.show()["problem"]
    service.ok("update", "--wait", "--env=VERSION=plain")
    assert "holdfast secret set" in service.cli("rollback").stderr
    assert (version(), service.show()["revision"]) == ("plain", 4)
    assert "no fallback" in service.show()["problem"]
    for _ in range(3):
        crashed = service.has(1)["instances"][0]["lease"]
        service.http.post(service.urls[0] + "/exit")
        cluster.reaches(crashed, "ended")
    assert (version(), service.show()["status"]) == ("plain", "ready")


def test_a_volume_keeps_its_snapshot_until_an_update_names_it(cluster, service, tmp_path):
    def write(volume, text):
        (tmp_path / "file").write_text(text)
        cluster.ok("cp", tmp_path / "file", f"{volume}:/file")

    def after(verb, *flags):
        service.ok(verb, "--wait", *flags)
        service.has(1)
        return service.http.get(service.urls[0] + "/file").text

    for volume in ("weights", "other"):
        cluster.ok("volume", "create", volume)
        empty = service.cli("create", "1xh100", "-y", "--no-upload", f"--volume={volume}:/mnt", "--", "true")
        assert "has no files yet" in empty.stderr
        write(volume, "good")
    server = ["sh", "-c", "exec python3 -m http.server -b 127.0.0.1 -d /mnt $PORT"]
    service.create("--volume=weights:/mnt", command=server)
    assert service.cli("update", "--volume=weights:/mnt").stderr.splitlines() == [UNCHANGED]
    write("weights", "bad")
    assert after("update", "--volume=other:/srv") == "good"
    assert after("update", "--volume=weights:/mnt") == "bad"
    assert after("rollback") == "good"
    assert after("update", "--env=A=1") == "good"
    assert f"weights:/mnt (snapshot {service.show()['snapshots']['/mnt']})" in service.ok("show")


def test_instances_that_cannot_start_do_not_undo_a_release_that_has(cluster, service, tmp_path):
    (program := tmp_path / "env").symlink_to("/usr/bin/env")
    service.create().ok("update", "--wait", "--no-upload", "--", program, *ENGINE)
    program.unlink()
    service.ok("scale", "2")
    problems = {None}
    shown = service.until(lambda shown: problems.add(shown["problem"]) or len(problems) > 4)
    assert (shown["status"], shown["stable_revision"]) == ("ready", 2)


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
