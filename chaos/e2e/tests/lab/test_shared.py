"""Shared volumes on a real MooseFS, with each node in its own network and mount namespace."""

import json
import signal
import uuid

import pytest

from cluster import wait
from moosefs import HOST_PATH, MOUNT, await_offers, shared_cluster
from tenancy import Tenant, member, run_args

DATA = ("--volume", "data:/data")


@pytest.fixture(scope="module")
def site():
    with shared_cluster() as (cluster, files):
        yield cluster, files


@pytest.fixture
def cluster(site):
    site[0].reset()
    await_offers(site[0], 3)
    yield site[0]
    assert site[1].written_beneath() == []


@pytest.fixture
def files(site):
    return site[1]


def new_tenant(cluster, *flags):
    tenant = Tenant(cluster, f"t{uuid.uuid4().hex[:8]}", *flags)
    tenant.ok("volume", "create", "data", "--shared")
    return tenant


@pytest.fixture
def tenant(cluster):
    return new_tenant(cluster)


def shown(tenant, name="data"):
    return json.loads(tenant.ok("--json", "volume", "show", name))


def warnings(cluster):
    return " ".join(warning["message"] for warning in cluster.json("cluster", "status")["warnings"])


def appender(name):
    """Appends a numbered line five times a second, and prints each number once it is on the server."""
    file = f"/data/{name}-$HOLDFAST_EPOCH.$HOLDFAST_ATTEMPT"
    step = f"echo $n | dd of={file} oflag=append conv=notrunc,fsync status=none && echo {file} $n"
    return f"n=0; until [ -e /data/stop ]; do n=$((n + 1)); {step} || exit 1; sleep 0.2; done"


def test_a_gang_an_array_and_a_workspace_write_one_directory_through_every_fault(cluster, files, tenant):
    gang = tenant.start(appender("rank-$HOLDFAST_RANK"), *DATA, "--nodes", 2, gpus="4xh100")
    array = tenant.start(appender("task-$HOLDFAST_ARRAY_INDEX"), *DATA, "--array", "0-2")
    tenant.ok("workspace", "create", "dev", "1xh100", "--yes", *DATA, "--failover-after", "0s")
    tasks = [task["lease"] for task in wait(lambda: started_tasks(cluster, array), "the tasks")]
    printed = {}

    def all_write():
        for lease in [gang, *tasks]:
            before = cluster.cli("logs", lease).stdout
            wait(lambda: cluster.cli("logs", lease).stdout.count("/data/") > before.count("/data/") + 3, lease)  # noqa: B023
            for line in cluster.cli("logs", lease).stdout.splitlines():
                if "/data/" in line and line.split()[-1].isdigit():
                    printed[line.split()[-2].removeprefix("/data/")] = int(line.split()[-1])
        mark = uuid.uuid4().hex
        wait(lambda: not tenant.cli("exec", "dev", "sh", "-c", f"touch /data/{mark}").returncode, "the workspace")
        return mark

    marks = [all_write()]

    lost = next(node for node in (cluster.node_of(gang, 1), cluster.node_of(gang)) if node is not cluster.nodes[0])
    lost.power_off()
    wait(lambda: cluster.json("show", gang)["epoch"] > 1, "the gang to fail over")
    marks.append(all_write())
    lost.start()
    await_offers(cluster, 3)

    unmounted = cluster.node_of(gang)
    files.kill_client(unmounted.machine)
    files.unmount(unmounted.machine)
    wait(lambda: f"is not mounted on {unmounted.name}" in warnings(cluster), "the warning")
    wait(lambda: unmounted not in (cluster.node_of(gang), cluster.node_of(gang, 1)), "the gang to move")
    marks.append(all_write())
    files.mount(unmounted.machine)

    with files.paused(files.master):
        await_offers(cluster, 0)
        assert f"cannot use shared root lab at {MOUNT}, which does not respond" in tenant.ok("why", gang)
    await_offers(cluster, 3)
    marks.append(all_write())

    tenant.ok("exec", "dev", "touch", "/data/stop")
    for lease in (gang, array):
        assert cluster.reaches(lease, "ended")["end_reason"] == "completed"
    tenant.ok("cp", "data:", "copy")
    copy = tenant.project / "copy"
    assert all((copy / mark).exists() for mark in marks)
    assert {name[:6].replace("-", "") for name in printed} == {"rank0", "rank1", "task0", "task1", "task2"}
    for name, last in printed.items():
        assert (copy / name).read_text().split()[:last] == [str(number + 1) for number in range(last)], name


def started_tasks(cluster, array):
    tasks = json.loads(cluster.http("GET", f"/v1/leases/{array}/tasks", token=cluster.token("operator"))[1])["tasks"]
    return all(task.get("lease") for task in tasks) and tasks


def test_nothing_is_written_beneath_an_empty_mount_point_even_after_a_restart(cluster, files, tenant):
    for node in cluster.nodes:
        files.unmount(node.machine)
    # The first requests come before any node has noticed.
    leases = [tenant.start("touch /data/early", "--volume", f"{source}:/data") for source in ("data", HOST_PATH)]
    cluster.nodes[2].stop()
    cluster.nodes[2].start()
    await_offers(cluster, 0)
    for lease, what in zip(leases, (f"shared root lab at {MOUNT}", f"host path {HOST_PATH}"), strict=True):
        wait(lambda: f"cannot use {what}, which is not mounted" in tenant.ok("why", lease), what)  # noqa: B023
        wait(lambda: f"{what} is not mounted on n0, n1, n2" in warnings(cluster), what)  # noqa: B023
    leases += [tenant.start("touch /data/late", "--volume", f"{source}:/data") for source in ("data", HOST_PATH)]
    (tenant.project / "file").write_text("text")
    assert "is not mounted" in tenant.fails("cp", "file", "data:")[1]
    assert f"lacks {HOST_PATH}/holdfast-" in cluster.cli("shared-root", "create", "lab", HOST_PATH).stderr
    assert "is on a local disk" in cluster.cli("shared-root", "create", "second", MOUNT).stderr
    assert tenant.run("echo unaffected") == "unaffected\n"

    files.mount(cluster.nodes[2].machine)
    for lease in leases:
        ended = cluster.reaches(lease, "ended")
        assert (ended["end_reason"], ended["members"][0]["label"]) == ("completed", "n2")
    # The request's node lacks the mount, and passes the copies on.
    tenant.ok("cp", "file", "data:")
    tenant.ok("cp", "data:file", "back")
    assert (tenant.project / "back").read_text() == "text"
    for node in cluster.nodes[:2]:
        files.mount(node.machine)


def test_a_hung_server_delays_only_its_workloads_and_no_daemon(cluster, files, tenant):
    reader = tenant.start("exec 3>/data/held; echo open; while cat /data/held; do sleep 0.2; done", *DATA)
    cluster.prints(reader, "open")
    with files.paused(files.master):
        other = Tenant(cluster, f"t{uuid.uuid4().hex[:8]}")
        assert other.run("echo at once") == "at once\n"
        waiting = tenant.start("echo late", *DATA)
        wait(lambda: "which does not respond" in tenant.ok("why", waiting), "the reason")
        assert f"shared root lab at {MOUNT} does not respond on n" in warnings(cluster)
        node = cluster.node_of(reader)
        node.stop(signal.SIGTERM)
        node.start()
        assert other.run("echo again", "--zone", cluster.view()[node.name]["zone"]) == "again\n"
    assert cluster.reaches(waiting, "ended")["end_reason"] == "completed"
    assert cluster.json("show", reader)["status"] == "active"


def test_no_tenant_reaches_anothers_directory(cluster, files, tenant, image_archive):
    tenant.run("echo secret >/data/secret; chmod -R a+rwx /data", *DATA)
    machine, other = cluster.nodes[0].machine, new_tenant(cluster)
    victim = files.sh(machine, f"ls -d {MOUNT}/holdfast-*/{tenant.name}/*").stdout.strip()
    # MooseFS lets anyone pass a directory that a node has just measured, and a host path may lead there.
    assert len(victim.rpartition("-")[2]) > 8
    relative = "../../" + "/".join(victim.split("/")[-2:])
    script = f"""
        ln -s {victim} /data/absolute; ln -s {relative} /data/relative; ln -s / /data/top
        cat {victim}/secret /data/*/secret /data/{relative}/secret /data/top{victim}/secret
        ln {victim}/secret /data/hard; ls {MOUNT}/holdfast-*/; echo done
    """
    assert "done\n" == other.run(script, *DATA) == other.run(script, *DATA, "--image", f"oci-archive:{image_archive}")
    (other.project / "planted").write_text("planted")
    for path in ("absolute/", "relative/", f"{relative}/", f"top{victim}/", "top/etc/"):
        other.cli("cp", f"data:{path}secret", "stolen")
        other.cli("cp", "planted", f"data:{path}")
    assert not (other.project / "stolen").exists()
    assert files.sh(machine, f"ls {victim}; ls /etc/planted").stdout == "secret\n"
    assert other.fails(*run_args("true", "--volume", f"{victim}:/data"))[0]


def test_a_member_has_one_home_in_jobs_and_workspaces_and_colleagues_do_not(cluster, tenant, image_archive):
    ann, bob = member(tenant, "ann"), member(tenant, "bob")
    ann.ok("volume", "create", "ann", "--home")
    assert "second home directory" in ann.fails("volume", "create", "other", "--home")[1]
    assert ann.run("echo hello >~/note; echo $HOME") == "/home/ann\n"
    assert ann.run("cat ~/note", "--image", f"oci-archive:{image_archive}") == "hello\n"
    ann.ok("workspace", "create", "dev", "1xh100", "--yes")
    assert ann.ok("exec", "dev", "sh", "-c", "cat ~/note") == "hello\n"
    (ann.project / "sent").write_text("sent")
    assert "give `holdfast cp` the path @ann:new" in ann.fails("cp", "sent", "dev:~/new")[1]
    ann.ok("cp", "sent", "@ann:new")
    assert ann.ok("exec", "dev", "cat", "/home/ann/new") == "sent"

    ann.ok("volume", "create", "plain")
    assert ann.run("touch ~/inner/file; cat ~/note", "--volume", "plain:/home/ann/inner") == "hello\n"
    ann.ok("cp", "plain:file", ".")

    assert bob.run("ls /home/ann; echo $HOME") == "/workspace\n"
    assert "ann" in bob.fails(*run_args("true", "--volume", "ann:/data"))[1]
    assert bob.fails("cp", "ann:note", ".")[0]
    assert "must be stopped first" in ann.fails("share", "workspace", "dev")[1]
    ann.ok("workspace", "stop", "dev")
    ann.ok("share", "workspace", "dev")
    bob.ok("workspace", "start", "dev", "--yes")
    assert bob.cli("exec", "dev", "cat", "/home/ann/note").returncode


def test_a_service_writes_and_a_read_only_mount_does_not(cluster, tenant):
    serve = "echo $HOLDFAST_LEASE >/data/$HOLDFAST_LEASE; cd /data; exec python3 -m http.server $PORT"
    tenant.ok("service", "create", "web", "1xh100", "--yes", "--instances", 2, *DATA, "--", "sh", "-c", serve)
    wait(lambda: len(tenant.run("ls /data", "--volume", "data:/data:ro").split()) == 2, "both instances")
    assert tenant.fails(*run_args("touch /data/x", "--volume", "data:/data:ro"))[0] == 1
    assert "in use" in tenant.fails("volume", "delete", "data", "--yes")[1]
    assert "no snapshots" in tenant.fails("volume", "restore", "data", 1, "--yes")[1]
    tenant.ok("service", "delete", "web", "--yes")


def test_a_copy_from_a_lease_says_that_it_lacks_a_shared_volume(cluster, tenant):
    below = ("--volume", "data:/workspace/results")
    assert "which keeps it" in tenant.fails(*run_args("true", *below, "--output", "results/model"))[1]
    lease = tenant.start("touch own results/model; echo written; sleep 600", *below)
    cluster.prints(lease, "written")
    assert b"the copy lacks /workspace/results" in tenant.cli("cp", f"{lease}:.", "copy").stderr
    assert (tenant.project / "copy/own").exists()


def test_usage_is_measured_limited_and_freed(cluster, files):
    tenant = new_tenant(cluster, "--storage", "32MiB")
    tenant.run("head -c 8M /dev/urandom >/data/one; mkdir -p /data/a/b; ln /data/one /data/a/b", *DATA)
    wait(lambda: 8 << 20 <= shown(tenant)["billed_bytes"] < 9 << 20, "the size")
    assert json.loads(tenant.ok("--json", "storage", "show"))["volume_bytes"] == shown(tenant)["bytes"]
    (tenant.project / "large").write_bytes(b"x" * (30 << 20))
    assert "quota" in tenant.fails("cp", "large", "data:")[1]
    (tenant.project / "large").unlink()

    greedy = tenant.start("while head -c 16M /dev/urandom >>/data/large; do sleep 0.5; done", *DATA)
    assert cluster.reaches(greedy, "ended")["end_reason"] == "capped"
    assert "quota" in tenant.fails(*run_args("true", *DATA))[1]
    tenant.ok("run", "--no-gpu", "--for", "1h", "--yes", *DATA, "--", "rm", "/data/large")
    wait(lambda: shown(tenant)["bytes"] < 9 << 20, "the space to be freed")

    tenant.ok("volume", "delete", "data", "--yes")
    listing = f"ls {MOUNT}/holdfast-*/{tenant.name}"
    wait(lambda: files.sh(cluster.nodes[0].machine, listing).stdout == "", "the files to be removed")


def test_the_file_systems_own_quota_stops_a_writer_and_gives_the_size(cluster, files):
    cluster.ok("shared-root", "create", "lab", MOUNT, "--quota-command", files.quota_command)
    try:
        tenant = new_tenant(cluster, "--storage", "16MiB")
        fill = "for n in $(seq 40); do dd if=/dev/zero of=/data/$n bs=1M count=1 conv=fsync status=none || exit; done"
        assert "quota exceeded" in tenant.fails(*run_args(fill, *DATA))[1]
        wait(lambda: shown(tenant)["bytes"] == 16 << 20, "the size from the command")
        cluster.ok("shared-root", "create", "lab", MOUNT, "--quota-command", "/bin/false")
        wait(lambda: "its quota command failed" in " ".join(shown(tenant)["warnings"]), "the warning")
        assert shown(tenant)["bytes"] >= 16 << 20
    finally:
        cluster.ok("shared-root", "create", "lab", MOUNT)
