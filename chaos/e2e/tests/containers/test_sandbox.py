"""What a sandbox isolates, and that supervision is the same for processes, sandboxes and images."""

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

import services
from cluster import Cluster, processes, wait
from services import listens
from tenancy import SCRATCH_MIB, Tenant, await_sandboxes, configure, run_args

TICK = "trap 'echo saved; exit 0' TERM; echo >>ticks; echo up; while :; do echo >>ticks; sleep 0.05; done"


@pytest.fixture(params=["process", "sandbox", "image"])
def mode(request, tenant, rental, image):
    """The flags of each way to run a workload."""
    rental.ok("tenant", "set", tenant.name, f"--trusted={request.param == 'process'}")
    return ["--image", image] if request.param == "image" else []


def directory_of(cluster, lease):
    return max(cluster.node_of(lease).data.glob(f"executor/lease-0-{lease.removeprefix('lease-')}-*"))


def ticking(ticks):
    before = ticks.stat().st_size
    time.sleep(0.5)
    return ticks.stat().st_size > before


def test_freeze_thaw_reattach_and_graceful_stop(tenant, rental, mode):
    lease = tenant.start(TICK, *mode, "--grace", "1h")
    rental.prints(lease, "up")
    node, directory = rental.node_of(lease), directory_of(rental, lease)
    # `seats` maps each cgroup controller to the workload's cgroup.
    cgroups = json.loads((directory / "supervisor.json").read_text())["group"]["seats"].values()
    node.stop()
    wait(lambda: ticking(directory / "work/ticks"), "a tick without the daemon")
    node.start()
    wait(lambda: rental.view()[node.name]["status"] == "ready", "the node to be ready")
    assert tenant.ok("exec", lease, "echo", "attached") == "attached\n"

    # Until the daemon has ended its restart grace period, the workload would run on for two minutes.
    time.sleep(2)
    # Without a quorum the node lease expires, but nobody can move the workload.
    for each in rental.nodes:
        each.daemon.process.send_signal(signal.SIGSTOP)
    try:
        wait(lambda: not ticking(directory / "work/ticks"), "the freeze", timeout=150)
    finally:
        for each in rental.nodes:
            each.daemon.process.send_signal(signal.SIGCONT)
    wait(lambda: ticking(directory / "work/ticks"), "the thaw")
    tenant.ok("release", lease)
    shown = rental.reaches(lease, "ended")
    assert (shown["epoch"], shown["attempt"], tenant.ok("logs", lease).split()[-1]) == (1, 1, "saved")
    assert not [cgroup for cgroup in cgroups if Path(cgroup["dir"]).exists()]
    # A supervisor records the exit, which ends the lease, before it exits itself.
    wait(lambda: not node.workload_pids(), "the supervisor to exit")
    assert str(directory) not in Path("/proc/self/mountinfo").read_text()


def test_the_deadline_holds_without_the_daemon(tenant, rental, mode):
    lease = tenant.start(f"setsid sleep 3603 & {TICK}", *mode, "--isolation", "stop")
    rental.prints(lease, "up")
    node = rental.node_of(lease)
    wait(lambda: any("3603" in processes().get(pid, (0, []))[1] for pid in node.workload_pids()), "the detached child")
    pids = node.workload_pids()
    node.stop(signal.SIGKILL)
    wait(lambda: processes().keys().isdisjoint(pids), "the deadline")


def test_exit_codes_and_the_memory_limit(tenant, mode):
    assert tenant.fails(*run_args("kill -TERM $$", *mode))[0] == 143
    code, error = tenant.fails(*run_args("true", *mode)[:-3], "no-such-program")
    assert code == 127 and "command not found: no-such-program" in error
    plain_file = "/marker" if "--image" in mode else "/etc/passwd"
    code, error = tenant.fails(*run_args("true", *mode)[:-3], plain_file)
    assert code == 126 and f"command {plain_file}" in error
    code, error = tenant.fails(*run_args("exec dd if=/dev/zero of=/dev/null bs=200M count=1", "--memory=64MiB", *mode))
    assert code == 137 and "limit 64 MiB" in error


@pytest.mark.parametrize("with_image", [False, True])
def test_a_sandbox_is_root_only_inside_and_has_only_its_own_gpus(tenant, rental, image, with_image):
    script = """
        id -u
        xargs </proc/self/uid_map
        grep -E '^(CapEff|CapBnd|NoNewPrivs|Seccomp):' /proc/self/status | cut -f2 | xargs
        unshare -U true 2>/dev/null || echo no-namespace
        touch /etc/x /x 2>/dev/null && echo writable || echo read-only
        for attempt in 'mknod /tmp/zero c 1 5' 'mount -t tmpfs none /tmp' 'busybox ip link set lo down' \\
            'cat /etc/shadow' 'chmod 666 /dev/null' 'touch /holdfast/x' 'kill -0 1'
        do $attempt 2>/dev/null && echo $attempt; done
        echo reopened >/dev/stdout
        ls -A /tmp /dev/shm | grep -cv -e : -e '^$'
        df -m /dev/shm | awk 'NR == 2 { print $2 }'
        ls /dev/gpu* | wc -l
        for node in /nodes/*; do cat $node 2>&1 | sed 's/.*: //'; done | sort | uniq -c | xargs
        echo $FROM_CDI
        touch /tmp/left /dev/shm/left
    """
    flags = ["--volume", f"{rental.root}/nodes:/nodes", "--memory", "2GiB", *(["--image", image] if with_image else [])]
    uid, ids, *rest = tenant.run(script, *flags, gpus="2xh100").splitlines()
    devices = "2 No such device or address 6 Operation not permitted"
    privileges, root = ("0", "writable") if with_image else ("1", "read-only")
    status = f"{0xA80C25FB if with_image else 0x80000:016x} 00000000a80c25fb {privileges} 2"
    assert rest == [status, "no-namespace", root, "reopened", "0", "4096", "2", devices, "yes"]
    (own,) = map(int, tenant.run("id -u; ls -A /tmp").split())
    assert own >= 1_900_000_000 and int(uid) == (0 if with_image else own)
    base = 2**31 + (own - 1_900_000_000) * 65536
    assert ids == (f"0 {own} 1 1 {base + 1} 65535" if with_image else f"0 {base} 65536 {own} {own} 1")
    assert int(Tenant(rental, f"{tenant.name}-other").run("id -u")) != own


SYSTEM_CALLS = """
import ctypes, errno, os, socket, subprocess, threading
libc = ctypes.CDLL(None, use_errno=True)
def outcome(result):
    return errno.errorcode[ctypes.get_errno()] if result < 0 else "ok"
thread = threading.Thread(target=subprocess.check_call, args=[["true"]])
thread.start()
thread.join()
GET_MEMPOLICY, FANOTIFY_INIT = {"x86_64": (239, 300), "aarch64": (236, 262)}[os.uname().machine]
IO_URING_SETUP, CLONE3, PIDFD_GETFD, QUOTACTL_FD, FAN_REPORT_FID = 425, 435, 438, 443, 0x200
print(outcome(libc.syscall(GET_MEMPOLICY, 0, 0, 0, 0, 0)).replace("ENOSYS", "ok"))
print(outcome(libc.syscall(PIDFD_GETFD, os.pidfd_open(os.getpid()), 1, 0)))
print(*(outcome(libc.syscall(number, 0, 0)) for number in (IO_URING_SETUP, CLONE3)))
print(outcome(libc.syscall(FANOTIFY_INIT, FAN_REPORT_FID, 0)), outcome(libc.syscall(QUOTACTL_FD, -1, 0, 0, 0)))
families = (socket.AF_INET, socket.AF_NETLINK, socket.AF_ALG, socket.AF_VSOCK, socket.AF_TIPC, socket.AF_CAN)
print(*(outcome(libc.socket(family, socket.SOCK_DGRAM, 0)) for family in families))
NEWER_THAN_THE_LIST = 1000
print(outcome(libc.syscall(NEWER_THAN_THE_LIST)))
"""


def test_only_listed_system_calls_work(tenant):
    (tenant.project / "calls.py").write_text(SYSTEM_CALLS)
    expected = ["ok", "ok", "ENOSYS ENOSYS", "EPERM EPERM", "ok ok EPERM EPERM EPERM EPERM", "ENOSYS"]
    assert tenant.run("/usr/bin/python3 calls.py").splitlines() == expected


def test_the_data_directory_and_homes_are_hidden():
    with Cluster() as cluster:
        # /tmp is private anyway.
        outside = Path("/srv") / cluster.root.name
        outside.mkdir(mode=0o755)
        try:
            cluster.root, inside = outside, cluster.root
            node = cluster.add(*configure(cluster))
            await_sandboxes(cluster)
            node.data.chmod(0o755)
            (outside / "reference/private").touch()
            listed = f"ls -A {node.data} {outside}/reference /home /root 2>/dev/null; ls {outside}/holdfast.toml"
            stranger = Tenant(cluster, "stranger")
            seen = stranger.run(listed).split()
            assert sorted(seen) == [f"{outside}/holdfast.toml", f"{node.data}:", f"{outside}/reference:"]
            below = f"{outside}/shared:{outside}/reference/mine"
            assert stranger.run(f"ls {outside}/reference", "--volume", below) == "mine\n"
        finally:
            shutil.rmtree(inside)


def test_a_tenant_cannot_steer_what_runc_does_as_root(tenant, rental, image, public, tmp_path):
    code, error = tenant.fails(*run_args("true", "--folder", f"/proc/1/root{tmp_path}/made"))
    assert code == 65 and "cannot use --folder" in error
    assert "without `..`" in tenant.fails(*run_args("true", "--checkpoint-dir", "/tmp/../dev"))[1]
    hook = tenant.run("cat /hook.env", "--image", image, "-e", "FROM_TENANT=1")
    assert "PATH=" in hook and "FROM_TENANT" not in hook
    layout = services.build_image(tmp_path, "link")
    (tmp_path / "extra").mkdir()
    (tmp_path / "extra/workspace").symlink_to(f"/proc/1/root{tmp_path}")
    services.call("umoci", "insert", "--image", layout, tmp_path / "extra", "/")
    assert tenant.run("pwd -P; ls", "--image", public.push(layout, "team/link:1")) == "/workspace\n"


def test_loopback_ports_are_private_and_gangs_reach_each_other(tenant, rental):
    port = next(rental.ports)
    serve = f"exec /usr/bin/python3 -m http.server --bind 127.0.0.1 {port}"
    rental.prints(tenant.start(serve, "--zone", "a"), "Serving HTTP")
    assert not listens(port)
    other = Tenant(rental, f"{tenant.name}-other")
    api = rental.nodes[0].ports["--port"]
    # The gateway's address is where slirp4netns would otherwise offer the host's loopback.
    targets = [("127.0.0.1", port), ("127.0.0.1", api), ("198.19.255.2", api)]
    probe = f"import socket; print([socket.socket().connect_ex(to) != 0 for to in {targets}])"
    assert other.run(f'/usr/bin/python3 -c "{probe}"', "--zone", "a") == "[True, True, True]\n"
    routes = other.run("busybox ip route")
    assert "default via 198.19.255.2" in routes and "unreachable 169.254.0.0/16" in routes

    # The client reads a file: it exits at the server's EOF, even if a pipe has delivered nothing yet.
    gang = """
        if [ $NODE_RANK = 0 ]; then busybox nc -l -p $MASTER_PORT
        else echo hello >message; until busybox nc $MASTER_ADDR $MASTER_PORT <message; do sleep 0.1; done; fi
    """
    assert "hello" in other.run(gang, "--nodes", 2, gpus="2xh100")


def test_volumes_come_from_the_allow_list(tenant, rental, image):
    shared, reference = rental.root / "shared", rental.root / "reference"
    tenant.run("echo hi >/data/note", "--volume", f"{shared}:/data")
    assert (shared / "note").read_text() == "hi\n"
    (shared / "note").chmod(0o600)
    assert 1_900_000_000 <= (shared / "note").stat().st_uid < 2**31
    assert tenant.run("stat -c %u /d/note; cat /d/note", "-v", f"{shared}:/d", "--image", image) == "0\nhi\n"
    assert "denied" in Tenant(rental, f"{tenant.name}-other").fails(*run_args("cat /d/note", "-v", f"{shared}:/d"))[1]
    (shared / "closed").mkdir(mode=0o755)
    assert tenant.fails(*run_args("true", "-v", f"{shared}:/data", "--checkpoint-dir", "/data/closed/new"))[0] == 126
    assert not list((shared / "closed").iterdir())
    assert "Read-only" in tenant.fails(*run_args("touch /data/x", "--volume", f"{shared}:/data:ro"))[1]
    for volume in ["/etc:/data", f"{shared}/../n0:/data", f"{reference}:/data", f"{rental.root}/nodes:/data:rw"]:
        code, error = tenant.fails(*run_args("true", "--volume", volume))
        assert code == 65 and "does not share" in error
    Tenant(rental, "insider").run("ls /data", "--volume", f"{reference}:/data")


def test_checkpoints_follow_no_symlink_and_can_be_committed_from_inside(tenant, rental):
    keys = rental.nodes[0].data / "identity"
    script = f"mkdir s; echo 1 >s/w; holdfast checkpoint commit s; cd $HOLDFAST_CHECKPOINT_DIR; ln -s {keys} keys"
    lease = tenant.start(f"{script}; mkdir step-2; ln -s {keys}/ca.key step-2/model.pt", "--checkpoints")
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    tenant.ok("checkpoint", "download", lease, "got")
    files = [path for path in (tenant.project / "got").rglob("*") if path.is_file() and not path.is_symlink()]
    assert tenant.project / "got/s/w" in files
    assert (tenant.project / "got/step-2/model.pt").readlink() == keys / "ca.key"
    assert not [path for path in files if b"KEY" in path.read_bytes()]


def test_the_cache_is_kept_between_jobs_and_not_shared(tenant, rental):
    tenant.run("echo model >$XDG_CACHE_HOME/weights", "--zone", "b")
    assert tenant.run("cat $HOLDFAST_CACHE_DIR/weights", "--zone", "b") == "model\n"
    assert Tenant(rental, f"{tenant.name}-other").run("ls $XDG_CACHE_HOME", "--zone", "b") == ""


@pytest.mark.parametrize("target", ["big", "/tmp/big", "/dev/fd/3"])
def test_scratch_space_has_a_limit(tenant, target):
    fill = f"exec 3>gone; rm gone; head -c {SCRATCH_MIB + 100}M /dev/zero >{target}; sleep 100"
    code, error = tenant.fails(*run_args(fill))
    assert code == 137 and f"scratch limit is {SCRATCH_MIB} MiB" in error


def test_a_full_disk_evicts_old_files_and_stops_only_the_writer(image):
    with Cluster() as cluster:
        disk = cluster.root / "n0"
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g,nr_inodes=20k,mode=700", "tmpfs", disk], check=True)
        try:
            flags = configure(cluster)
            config = cluster.root / "holdfast.toml"
            config.write_text(config.read_text().replace(f"scratch_mib = {SCRATCH_MIB}", "scratch_mib = 10000"))
            node = cluster.add(*flags)
            await_sandboxes(cluster)
            tenant = Tenant(cluster, "stranger")
            keep = cluster.root / "shared/keep"
            keep.touch()
            old = tenant.start(f"ln -s {keep.parent} link; head -c 50M /dev/zero >result", "--image", image)
            cluster.reaches(old, "ended")
            bystander = tenant.start("head -c 20M /dev/zero >data; echo up; exec sleep 3600")
            cluster.prints(bystander, "up")
            flood = "for i in $(seq 1000); do head -c 4M /dev/zero >$i; sleep 0.02; done"
            code, error = tenant.fails(*run_args(flood))
            assert code == 137 and "disk is nearly full" in error
            code, error = tenant.fails(*run_args("for i in $(seq 1000); do touch $(seq -f $i-%g 50); sleep 0.01; done"))
            assert code == 137 and "was filling it" in error
            assert "deleted to free disk space" in tenant.fails("cp", f"{old}:result", ".")[1]
            assert not list(disk.glob("executor/images/*")) and keep.exists()
            assert tenant.ok("exec", bystander, "wc", "-c", "data") == f"{20 << 20} data\n"
            assert tenant.run("cat /marker", "--image", image) == "base"
            assert node.daemon.alive() and cluster.view()["n0"]["launch_failures"] == 0
        finally:
            subprocess.run(["umount", "--lazy", disk], check=True)


def test_a_node_that_cannot_sandbox_gets_no_such_lease():
    with Cluster() as cluster:
        broken = cluster.root / "bin/runc"
        broken.parent.mkdir()
        broken.write_text("#!/bin/sh\necho no namespaces here >&2; exit 1")
        broken.chmod(0o755)
        cluster.add("--simulate", "1xh100", env={"PATH": f"{broken.parent}:{os.environ['PATH']}"})
        tenant = Tenant(cluster, "stranger")
        lease = tenant.start("id -u")
        wait(lambda: "n0 cannot sandbox workloads" in tenant.ok("why", lease), "the reason")
        assert "no namespaces here" in tenant.ok("why", lease)
        modes = {one["tenant"]: one["trusted"] for one in cluster.json("tenant", "list")["tenants"]}
        assert modes == {"default": True, "stranger": False}
        cluster.ok("tenant", "set", "stranger", "--trusted")
        cluster.prints(lease, "0\n")
