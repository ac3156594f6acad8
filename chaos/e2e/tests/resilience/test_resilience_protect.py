"""Workloads must not inherit the daemon's OOM score or priority, and the Raft log may have a dedicated disk.

The vm suite adds memory pressure.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster import Arg, Cluster, Machine, Node, processes, wait
from tenancy import Tenant, await_sandboxes, configure

PRINT_OOM_SCORE_AND_NICE = "echo $(cat /proc/self/oom_score_adj) $(cut -d' ' -f19 /proc/self/stat)"


def oom_score_and_nice(pid: int) -> tuple[int, int]:
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text()), os.getpriority(os.PRIO_PROCESS, pid)


def doctor(node: Node) -> dict[str, dict[str, str]]:
    report = node.cluster.cli("--json", "doctor", "--data", node.data, "--timeout", "5s")
    return {check["name"]: check for check in json.loads(report.stdout)["checks"]}


def test_only_supervisors_inherit_the_daemons_oom_score(archive: Path) -> None:
    with Cluster() as cluster:
        hook = cluster.root / "hook"
        flags = configure(cluster, egress=False, settings=f'sensors.command = "{PRINT_OOM_SCORE_AND_NICE} >{hook}"')
        nice = str(-5 - os.getpriority(os.PRIO_PROCESS, 0))
        node = cluster.add(*flags, machine=Machine(enter=("nice", "-n", nice, "ionice", "-c2", "-n0")))
        await_sandboxes(cluster)
        score = oom_score_and_nice(node.daemon.process.pid)[0]
        demoted = 0 if score < 0 else score + 100
        expected = f"{demoted} 0\n"
        assert cluster.run(f"{PRINT_OOM_SCORE_AND_NICE}; ionice").stdout.startswith(f"{expected}none")
        assert wait(lambda: hook.exists() and hook.read_text(), "the hook") == expected

        tenant = Tenant(cluster, "stranger")
        lease = tenant.start(f"{PRINT_OOM_SCORE_AND_NICE}; sleep 600", "--image", f"oci-archive:{archive}")
        cluster.prints(lease, expected)
        assert tenant.ok("exec", lease, "--", "sh", "-c", PRINT_OOM_SCORE_AND_NICE) == expected
        live = processes()
        found = {Path(live[pid][1][0]).name: oom_score_and_nice(pid) for pid in node.workload_pids()}
        assert found.pop(cluster.binary.name)[0] == score
        assert "slirp4netns" in found
        assert set(found.values()) == {(demoted, 0)}

        # The node offers more memory than the host has. `seats` maps each cgroup controller to the workload's cgroup.
        record = next(node.data.glob(f"executor/lease-0-{lease.removeprefix('lease-')}-*/supervisor.json"))
        cgroup = json.loads(record.read_text())["group"]["seats"]["memory"]
        limit = Path(cgroup["dir"]).with_name("memory.max" if cgroup["version"] == "v2" else "memory.limit_in_bytes")
        assert int(limit.read_text()) == 512_000 << 20

        detail = doctor(node)["protection"]["detail"]
        assert ("OOM score" in detail) == (score >= 0)
        assert "reclaim protection" in detail
        assert "memory reserve" in detail


@contextmanager
def mounted(path: Path, mib: int) -> Iterator[Path]:
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def config(cluster: Cluster, directory: Arg) -> list[Arg]:
    file = cluster.root / f"{next(cluster.numbers)}.toml"
    file.write_text(f'storage = {{ segment_mib = 8, raft_directory = "{directory}" }}')
    return ["--config", file]


def rejected(cluster: Cluster, *args: Arg) -> str:
    ports = [f"--{name}={next(cluster.ports)}" for name in ("port", "lease-port", "bulk-port")]
    result = cluster.cli(*args, *([] if "recover" in args else ["--bind=127.0.0.1", *ports]))
    assert result.returncode in (65, 78), result.stderr
    return result.stderr


@pytest.fixture
def node() -> Iterator[Node]:
    """A node whose Raft log is on the tmpfs `disk`, and holds the tenant `remembered`."""
    with Cluster() as cluster, mounted(cluster.root / "disk", 2048) as disk:
        node = cluster.add(*config(cluster, disk), gpus=False)
        cluster.ok("tenant", "set", "remembered")
        yield node


def assert_starts_with_its_state(node: Node, *flags: Arg) -> None:
    node.start("serve", *flags)
    assert "remembered" in node.cluster.ok("tenant", "list")


def test_the_log_moves_between_disks_and_back(node: Node) -> None:
    cluster, disk, log = node.cluster, node.cluster.root / "disk", node.data / "raft"
    assert (log / "reserve").stat().st_size == 24 << 20
    assert "free for the log" in cluster.ok("cluster", "status")
    assert f"MiB free for {disk}" in doctor(node)["raft-log"]["detail"]
    (other := cluster.root / "100% 日志").mkdir()
    for setting, parent in [(None, disk), (other, other), (f"{other}/", other), (log, node.data), (disk, disk)]:
        node.stop(signal.SIGKILL)
        assert_starts_with_its_state(node, *(config(cluster, setting) if setting else []))
        assert log.resolve().parent == parent
        assert [*disk.iterdir(), *other.iterdir()] == ([log.resolve()] if log.is_symlink() else [])
        assert not os.path.lexists(node.data / "raft.moving")


def test_a_bad_destination_changes_nothing(node: Node) -> None:
    cluster, root = node.cluster, node.cluster.root
    assert "another node" in rejected(cluster, "init", "--data", root / "new", *config(cluster, root / "disk"))
    assert not (root / "new" / "node.toml").exists()
    node.stop()
    with mounted(root / "small", 1) as small:
        for directory, error in [
            ("relative", "absolute path"),
            ("", "absolute path"),
            (root / "absent", "must be an existing"),
            (node.data / "node.toml", "must be an existing"),
            (node.data / "raft" / "below", "inside the Raft log"),
            (small, "No space left"),
        ]:
            assert error in rejected(cluster, "serve", "--data", node.data, *config(cluster, directory))
        assert not any(small.iterdir())
    assert_starts_with_its_state(node)


def test_a_missing_disk_never_becomes_an_empty_log(node: Node) -> None:
    cluster, log = node.cluster, (node.data / "raft").resolve()
    node.stop()
    with mounted(log.parent, 64) as empty:
        assert doctor(node)["raft-log"]["status"] == "error"
        for prepare in (lambda: None, log.mkdir, (log / "reserve").touch):
            prepare()
            for command in (["serve"], ["serve", *config(cluster, node.data)], ["cluster", "recover"]):
                assert "mount its disk" in rejected(cluster, *command, "--data", node.data)
        assert not any(empty.rglob("*.seg"))
    assert_starts_with_its_state(node)


def test_a_full_log_disk_gives_up_its_reserve(node: Node) -> None:
    node.stop()
    disk = node.cluster.root / "disk"
    subprocess.run(["mount", "-o", f"remount,size={shutil.disk_usage(disk).used}", disk], check=True)
    assert_starts_with_its_state(node, *config(node.cluster, disk))
    assert not (node.data / "raft" / "reserve").exists()
    assert (node.data / "reserve").exists()


def test_a_copy_cannot_use_the_log_but_a_moved_directory_can(node: Node) -> None:
    cluster, copy = node.cluster, node.cluster.root / "copy"
    node.stop()
    subprocess.run(["cp", "-a", node.data, copy], check=True)
    for command in (["serve"], ["serve", *config(cluster, copy)], ["cluster", "recover"]):
        assert "is a copy" in rejected(cluster, *command, "--data", copy)
    shutil.rmtree(node.data)
    node.data = copy
    assert_starts_with_its_state(node)


def test_join_recover_and_restore_follow_the_log(node: Node) -> None:
    cluster = node.cluster
    for name in ("second", "third"):
        (cluster.root / name).mkdir()
    second = cluster.add(*config(cluster, cluster.root / "second"), gpus=False)
    cluster.ok("cluster", "backup", "backup")
    second.stop()
    node.stop()
    cluster.ok("cluster", "recover", "--yes", "--data", second.data)
    assert_starts_with_its_state(second)
    second.stop()
    cluster.env["HOLDFAST_CONFIG"] = str(cluster.root / "restored")
    third = Node(cluster, "n2", {})
    third.start("cluster", "restore", "backup", *config(cluster, cluster.root / "third"))
    assert "remembered" in cluster.ok("tenant", "list")
    assert [(each.data / "raft").resolve().parent.name for each in (second, third)] == ["second", "third"]
