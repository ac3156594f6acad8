"""`holdfast cp` with volumes and stopped workspaces."""

import json
import os
import stat
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import Cluster, wait
from tenancy import Tenant, await_sandboxes, configure, run_args
from workspace import Workspace


@pytest.fixture(scope="module")
def cluster():
    """One voter and two workers, which may hold a volume but cannot commit for a tenant."""
    with Cluster() as cluster:
        flags = configure(cluster)
        for role in ("replica", "worker", "worker"):
            cluster.add(*flags, role=role)
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def tenant(cluster):
    tenant = Tenant(cluster, f"t{uuid.uuid4().hex[:8]}")
    tenant.ok("volume", "create", "data")
    return tenant


def show(tenant, name="data", kind="volume"):
    return json.loads(tenant.ok("--json", kind, "show", name))


def write(root, files):
    for name, content in files.items():
        (path := root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def listing(root):
    def describe(path):
        found = path.lstat()
        if stat.S_ISREG(found.st_mode):
            return found.st_mode, int(found.st_mtime), path.read_bytes()
        return str(path.readlink()) if path.is_symlink() else found.st_mode

    return {str(path.relative_to(root)): describe(path) for path in root.rglob("*")}


def fetch(tenant, source, *flags):
    tenant.ok("cp", *flags, source, target := tenant.project.parent / uuid.uuid4().hex)
    return target


def test_paths_mean_what_they_do_for_a_lease(tenant):
    assert listing(fetch(tenant, "data:")) == {}
    tenant.cluster.reaches(lease := tenant.start("exec sleep 600", "--no-upload"), "active")
    odd = os.fsdecode(b"caf\xe9\n" + b"x" * 200)
    write(root := tenant.project / "d", {"a": b"1", "a-b": b"", odd: b"2", "sub/big": os.urandom(3_000_001)})
    (root / "empty").mkdir(0o700)
    (root / "link").symlink_to("sub")
    (root / "a").chmod(0o751)
    copies = [("d", ""), ("d", "new"), ("d", "new"), ("d/.", "flat"), ("d/a", "x/y/"), ("d/a-b", "d/a"), ("d/.", "")]
    for name in (lease, "data"):
        for source, path in copies:
            tenant.ok("cp", source, f"{name}:{path}")
        assert "symlinks are not followed" in tenant.fails("cp", "d/a", f"{name}:link/a")[1]
    for path in ("", "new/d", "link/", "~/flat/../x"):
        assert listing(fetch(tenant, f"data:{path}")) == listing(fetch(tenant, f"{lease}:{path}")) != {}
    assert listing(fetch(tenant, "data:/flat")) == listing(root)
    assert "no such file in volume data" in tenant.fails("cp", "data:absent", ".")[1]
    assert "no volume or workspace" in Tenant(tenant.cluster, "other").fails("cp", "@data:", ".")[1]


def test_a_writers_latest_files_are_read_with_links_and_holes(tenant):
    script = """
        cd /data; mkdir d; echo old >a; ln a d/b; ln a d/c; mkfifo d/pipe
        truncate -s 50M d/sparse; echo middle >>d/sparse; truncate -s 99M d/sparse; echo ready; exec sleep 600
    """
    tenant.cluster.prints(lease := tenant.start(script, "--volume", "data:/data", "--name", "data"), "ready")
    copy = fetch(tenant, "@data:d")
    assert (copy / "b").read_text() == "old\n" and (copy / "b").samefile(copy / "c")
    assert (copy / "sparse").read_bytes() == (bytes(50 << 20) + b"middle\n").ljust(99 << 20, b"\0")
    assert (copy / "sparse").stat().st_blocks < 4096

    write(tenant.project, {"a": b"new\n"})
    assert f"copy them to {lease}:/data/" in tenant.fails("cp", "a", "@data:")[1]
    tenant.ok("cp", "a", "data:/data/through-lease")
    tenant.ok("release", lease)
    wait(lambda: show(tenant)["state"] == "available", "the final snapshot")
    before = show(tenant)["snapshot"]["id"]
    tenant.ok("cp", "a", "data:")
    tenant.ok("cp", copy / "sparse", "data:")
    assert show(tenant)["bytes"] < 3 << 20
    script = "cd /data; cat a d/c through-lease; stat -c %h a d/b; cmp sparse d/sparse"
    assert tenant.run(script, "--volume", "data:/data").split() == ["new", "old", "new", "1", "2"]
    assert fetch(tenant, "data:a", "--snapshot", before).read_text() == "old\n"
    assert "no snapshot 1" in tenant.fails("cp", "--snapshot=1", "data:a", ".")[1]


def test_concurrent_copies_through_any_node_are_merged_on_a_holder(tenant, cluster):
    def on_workers():
        tenant.ok("volume", "create", name := f"v{uuid.uuid4().hex[:8]}")
        tenant.run("echo 1 >/data/first", "--volume", f"{name}:/data", "--zone", "b")
        return "n0" not in show(tenant, name)["snapshot"]["replicas"] and name

    def copy(number):
        env = {"HOLDFAST_TOKEN": tenant.token, "HOLDFAST_ADDRESS": cluster.nodes[number % 3].address}
        cluster.ok("cp", tenant.project / str(number), f"{name}:all/", env=env)

    name = wait(on_workers, "a volume that only workers hold")
    write(tenant.project, {str(number): os.urandom(2 << 20) for number in range(4)})
    copy(0)
    assert "n0" not in show(tenant, name)["snapshot"]["replicas"]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(copy, range(1, 4)))
    assert listing(fetch(tenant, f"{name}:all")) == listing(tenant.project)
    assert fetch(tenant, f"{name}:first").read_text() == "1\n"


def test_a_copy_that_fails_changes_nothing(tenant, cluster):
    write(tenant.project, {"old/z/keep": b"1", "new/a": b"2", "new/z": b"3", "big/a": os.urandom(40 << 20)})
    tenant.ok("cp", "old/.", "data:")
    before = show(tenant)["snapshot"]["id"]
    assert "z: a file cannot replace a directory" in tenant.fails("cp", "new/.", "data:")[1]

    with (tenant.project / "big/endless").open("wb") as endless:
        endless.truncate(1 << 40)
        argv = tenant.argv("cp", tenant.project / "big", "data:")
        with subprocess.Popen(argv, env=tenant.env, stderr=subprocess.PIPE) as copy:
            try:
                wait(lambda: bytes_read(copy.pid) > 50 << 20, "the first file to be sent")
            finally:
                endless.truncate(0)
            assert b"cut short" in copy.communicate()[1]

    cluster.ok("tenant", "set", tenant.name, "--storage", "10MiB")
    assert "storage quota" in tenant.fails("cp", "big", "data:")[1]
    assert show(tenant)["snapshot"]["id"] == before


def bytes_read(pid):
    with Path(f"/proc/{pid}/io").open() as counters:
        return int(counters.readline().split()[1])


def test_a_stopped_workspace_has_its_home_tmp_and_layer(tenant, image_archive):
    tenant.ok("workspace", "create", "dev", "1xh100", "--image", image_archive, "--volume=data:/data", "--yes")
    script = "mkdir /opt; chown 7:8 /opt; echo 1 >one; echo 2 >/tmp/two; echo 3 >/opt/three; rm /bin/vi"
    tenant.ok("exec", "dev", "--", "sh", "-ec", script)
    assert fetch(tenant, "dev:/marker").read_text() == "base"
    tenant.ok("workspace", "stop", "dev")
    assert [int(fetch(tenant, f"dev:{path}").read_text()) for path in ("one", "/tmp/two", "/opt/three")] == [1, 2, 3]
    assert "without its image" in tenant.fails("cp", "dev:/marker", ".")[1]
    assert b"without its image" in tenant.cli("cp", "dev:/bin", ".").stderr
    assert listing(tenant.project / "bin") == {}

    write(tenant.project, {"new": b"4\n"})
    for path in ("", "/tmp", "/opt", "/bin/vi"):
        tenant.ok("cp", "new", f"dev:{path}")
    assert "is the volume data" in tenant.fails("cp", "new", "dev:/data/")[1]
    assert "--no-gpu" in tenant.fails("cp", "new", "dev:/marker/")[1]
    tenant.ok("workspace", "start", "dev", "--yes")
    seen = tenant.ok("exec", "dev", "--", "sh", "-ec", "cat one new /tmp/new /opt/new /bin/vi; stat -c %u:%g /opt/new")
    assert seen.split() == ["1", "4", "4", "4", "4", "7:8"]


def test_a_queued_workspace_can_be_copied_and_a_job_is_told_of_its_volumes(tenant):
    tenant.ok("workspace", "create", "dev", "1xh100", "--yes", "--volume=data:/data")
    tenant.ok("exec", "dev", "--", "sh", "-c", "echo kept >note")
    assert b"pass --volume data:/data" in tenant.cli(*run_args("true", "--from=dev")).stderr
    assert b"--reset volume" in tenant.cli("workspace", "fork", "dev", "copy").stderr
    zone = "abc"[tenant.cluster.nodes.index(tenant.cluster.node_of(show(tenant, "dev", "workspace")["last_lease"]))]
    gpus = len(tenant.cluster.json("gpus")["gpus"]) // 3
    tenant.ok("workspace", "start", "copy", f"{gpus}xh100", "--zone", zone, "--reset=volume", "--yes", "--detach")
    tenant.ok("cp", "copy:note", ".")
    assert (show(tenant, "copy", "workspace")["state"], (tenant.project / "note").read_text()) == ("queued", "kept\n")


def copy_through_workspace_path(user, name):
    """Downloads first, so that a wrong mapping fails before it writes to the host."""
    file = uuid.uuid4().hex
    user.ok("exec", name, "--", "sh", "-c", f"echo down >{file}")
    user.ok("cp", f"{name}:/workspace/{file}", ".")
    assert (user.project / file).read_text() == "down\n"
    (user.project / file).write_text("up")
    user.ok("cp", file, f"{name}:/workspace/")
    assert user.ok("exec", name, "--", "cat", file) == "up"
    assert not Path("/workspace", file).exists()
    return file


def test_a_plain_workspace_has_the_same_paths_running_and_stopped(cluster):
    dev = Workspace(user := Tenant(cluster, "plain-workspace", "--trusted"))
    dev.do("create", "1xh100")
    file = copy_through_workspace_path(user, "dev")
    assert "holdfast workspace stop dev" in user.fails("workspace", "delete", "dev")[1]
    dev.do("stop")
    user.ok("cp", f"dev:/workspace/{file}", "saved")
    assert (user.project / "saved").read_text() == "up"


@pytest.mark.skipif(Path("/workspace").exists(), reason="a job's /workspace is the host's own")
def test_the_workspace_path_of_a_plain_job_is_its_working_directory(cluster):
    user = Tenant(cluster, "plain-job", "--trusted")
    lease = user.start("sleep 600")
    wait(lambda: user.cli("exec", lease, "--", "true").returncode == 0, "the job to start")
    copy_through_workspace_path(user, lease)
    user.ok("release", lease)


def test_an_upload_sends_and_writes_no_holes(tenant):
    def traffic():
        return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())

    tenant.cluster.prints(lease := tenant.start("echo ready; exec sleep 600"), "ready")
    with (tenant.project / "map").open("wb") as file:
        file.seek(1 << 29)
        file.write(b"middle")
        file.truncate(1 << 30)
    before = traffic()
    for place in ("@data", lease):
        tenant.ok("cp", "map", f"{place}:")
        copy = fetch(tenant, f"{place}:map")
        subprocess.run(["cmp", copy, tenant.project / "map"], check=True)
    assert traffic() - before < 256 << 20
    assert int(tenant.ok("exec", lease, "--", "du", "-k", "map").split()[0]) < 1024


def test_a_copy_goes_from_any_lease_workspace_or_volume_to_any_other(tenant):
    write(tenant.project, {"out/模型/weights": os.urandom(3 << 20), "out/empty": b""})
    (tenant.project / "out/latest").symlink_to("模型")
    job, expected = tenant.start("sleep 600", "--name=train"), listing(tenant.project / "out")
    (dev := Workspace(tenant)).do("create", "1xh100")
    tenant.ok("cp", "train:out", "dev:")
    tenant.ok("cp", "dev:out", "data:first")
    for place in ("dev:/workspace/out/again", "dev:", f"{dev.view()['last_lease']}:~/"):
        assert "into itself" in tenant.fails("cp", "dev:out", place)[1]
    dev.do("stop")
    tenant.ok("cp", "data:first/.", "dev:second")
    tenant.ok("cp", "dev:second", f"{job}:third")
    tenant.ok("cp", "dev:second", "dev:fourth")
    for path in ("dev:out", "data:first", "dev:second", "train:third", "dev:fourth"):
        assert listing(fetch(tenant, path)) == expected, path
    before = show(tenant)["snapshot"]["id"]
    assert "missing" in tenant.fails("cp", "train:missing", "data:")[1]
    assert "missing" in tenant.fails("cp", "data:missing", "train:")[1]
    assert show(tenant)["snapshot"]["id"] == before
