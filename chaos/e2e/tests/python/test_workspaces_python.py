"""Workspaces and volumes through the Python client, as a sandboxed tenant."""

import os
import re
import ssl
from decimal import Decimal
from pathlib import Path

import holdfast
import pytest

from cluster import wait


@pytest.fixture
def client(tenant, monkeypatch):
    monkeypatch.setenv("HOLDFAST_CONFIG", str(tenant.cluster.root / ".config/holdfast"))
    monkeypatch.setenv("HOLDFAST_TOKEN", tenant.token)
    monkeypatch.chdir(tenant.project)
    with holdfast.Client() as client:
        yield client


def output(client, script, **options):
    job = client.run("none", "10m", script, **options)
    text = "".join(line.text for line in client.logs(job, follow=True))
    assert client.wait(job).exit_code == 0, text
    return text


def tree(root):
    def content(path):
        return path.readlink() if path.is_symlink() else path.is_dir() or path.read_bytes()

    return {path.relative_to(root): (content(path), path.lstat().st_mode & 0o100) for path in root.rglob("*")}


def test_the_manuals_example_and_a_saved_image(client, image, capsys):
    Path("dataset").mkdir()
    Path("dataset/input").write_text("samples")
    Path("train.sh").write_text("cat /data/input >/data/model")
    manual = (Path(__file__).parents[4] / "docs/python.md").read_text()
    exec(re.search(r"## Workspaces.*?```python\n(.*?)```", manual, re.S)[1].replace("pytorch", image), {})
    assert Path("results/model").read_text() == "samples"
    assert "running 2xh100 ssh " in capsys.readouterr().out
    with pytest.raises(holdfast.RejectedError, match="in use"):
        client.volumes.delete("data")

    client.workspaces.upload("dev", "dataset", to="/opt")
    client.workspaces.save_image("dev", "tuned")
    assert [saved.name for saved in client.saved_images.list()] == ["tuned"]
    assert output(client, "cat /opt/dataset/input", image="tuned") == "samples"
    assert client.saved_images.get("tuned").state == "available"
    client.saved_images.delete("tuned")
    assert client.saved_images.list() == []


def test_a_workspace_outlives_its_node_and_is_forked_and_restored(client, tenant):
    workspaces, notes, request = client.workspaces, Path("notes"), holdfast.new_request_id()
    first = workspaces.create("实验", "1xh100", env={"A": "b"}, ports=[8000], request_id=request)
    assert (first.state, first.gpus, first.links) == ("running", "1xh100", {8000: None})
    again = workspaces.create("实验", "1xh100", env={"A": "b"}, ports=[8000], request_id=request)
    assert again.lease.id == first.lease.id
    for rejected in (workspaces.start, workspaces.delete):
        with pytest.raises(holdfast.RejectedError, match="stop it first"):
            rejected("实验")
    notes.write_text("one")
    workspaces.upload("实验", notes)
    lost = tenant.cluster.node_of(first.lease.id)
    old = workspaces.stop("实验").snapshot
    assert len(old.zones) > 1

    lost.power_off()
    wait(lambda: lost.name not in workspaces.get("实验").raw["snapshot"]["replicas"], "the loss of the node")
    wait(lambda: not workspaces.get("实验").warnings, "a new replica")
    second = workspaces.start("实验", "none")
    assert second.gpus == "none"
    assert second.lease.nodes != [lost.name]
    assert client.quote("none", "1h").offers[0].per_hour == Decimal(second.lease.raw["micros_per_hour"]) / 10**6
    assert tenant.ok("exec", "实验", "--", "sh", "-c", "cat notes; echo $A; printf two >notes") == "oneb\n"
    assert workspaces.fork("实验", "copy").state == "stopped"
    assert output(client, "cat notes", from_workspace="copy") == "two"
    assert workspaces.download("实验", "notes", "got").read_text() == "two"
    assert workspaces.download("实验", "notes", "got", snapshot=old).read_text() == "one"

    assert workspaces.stop("实验").gpus == "1xh100"
    assert old.id in [snapshot.id for snapshot in workspaces.snapshots("实验") if not snapshot.is_current]
    workspaces.restore("实验", old)
    workspaces.upload("实验", notes, to="sub")
    assert (
        tree(workspaces.download("实验", to="all")).items()
        >= {Path(path): (b"one", 0) for path in ("notes", "sub/notes")}.items()
    )
    workspaces.delete("实验")
    assert [workspace.name for workspace in workspaces.list()] == ["copy"]
    lost.start()


def test_a_volume_returns_what_was_uploaded(client, image):
    volumes, source = client.volumes, Path("set")
    (source / "empty").mkdir(parents=True)
    (source / "large").write_bytes(os.urandom(9 << 20))
    (source / ("名" * 80)).touch(0o755)
    (source / "hard").hardlink_to(source / "large")
    (source / "soft").symlink_to("large")
    assert volumes.create("data").size == 0
    volumes.upload("data", source, to="a/b")
    assert tree(volumes.download("data", "a/b/set", "got")) == tree(source)

    before = volumes.get("data").snapshot.id
    with pytest.raises(holdfast.TransferError, match="large"):
        volumes.upload("data", source, to="a/b/set/large")
    with pytest.raises(FileNotFoundError):
        volumes.upload("data", "missing")
    with pytest.raises(holdfast.NotFoundError):
        volumes.download("data", "missing")
    assert volumes.get("data").snapshot.id == before

    writer = client.run("none", "10m", "echo new >/d/new; echo ok; exec sleep 600", image=image, volumes="data:/d")
    assert any(line.text == "ok\n" for line in client.logs(writer, follow=True))
    assert volumes.download("data", "new").read_text() == "new\n"
    with pytest.raises(holdfast.RejectedError, match=writer):
        volumes.upload("data", source)


def test_a_start_that_waits_or_fails_says_so(client, image):
    workspaces = client.workspaces
    workspaces.create("all", "8xh100", zones="a")
    with pytest.raises(holdfast.WaitTimeoutError, match="still queued"):
        workspaces.create("late", "8xh100", zones="a", timeout=0.5)
    assert workspaces.stop("late").state == "stopped"
    with pytest.raises(holdfast.WorkspaceError, match="has stopped: failed"):
        workspaces.create("broken", "none", command=["/no/such/program"], image=image)


def test_bad_arguments_create_nothing(client):
    for name in ("", ".", "..", None):
        with pytest.raises(ValueError, match="invalid name"):
            client.workspaces.delete(name)
    with pytest.raises(holdfast.InvalidRequestError):
        client.workspaces.get("dev/snapshots")
    with pytest.raises(ValueError, match="NAME:/PATH"):
        client.workspaces.create("dev", "none", volumes=["data"])
    with pytest.raises(ValueError, match="invalid duration"):
        client.workspaces.create("dev", "none", timeout="soon")
    with pytest.raises(TypeError, match="unknown option 'nodes'"):
        client.workspaces.create("dev", "2xh100", nodes=2)
    assert client.workspaces.list() == []


def test_holes_are_neither_sent_nor_written(client, monkeypatch):
    traffic = []
    for name, count, call in (("send", int, ssl.SSLSocket.send), ("recv", len, ssl.SSLSocket.recv)):

        def counted(*args, call=call, count=count):
            traffic.append(count(result := call(*args)))
            return result

        monkeypatch.setattr(ssl.SSLSocket, name, counted)
    Path("map").write_bytes(content := bytes(16 << 20) + b"middle" + bytes(16 << 20))
    client.volumes.create("holes")
    client.volumes.upload("holes", "map")
    copy = client.volumes.download("holes", "map", "got")
    assert 0 < sum(traffic) < 4 << 20 and copy.stat().st_blocks < 2048
    assert copy.read_bytes() == content


def test_a_workspace_is_renamed_and_changes_its_image(client, tenant, image):
    workspaces = client.workspaces
    assert workspaces.create("old", "1xh100", on_node_loss="stop").raw["request"]["on_node_loss"] == "stop"
    workspaces.stop("old")
    assert workspaces.rename("old", "new").state == "stopped"
    with pytest.warns(UserWarning, match="its image was changed"):
        assert workspaces.start("new", image=image).image == image
    assert tenant.ok("exec", "new", "cat", "/marker") == "base"
