"""What a restart writes, and what the job then reads. n0 is the only voter and runs nothing."""

import hashlib
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, wait
from tenancy import Tenant, await_sandboxes, configure

MIB = 1 << 20
SIZE = 5 * MIB + 123


def content(tag, size=SIZE):
    return "".join(f"{tag}-{line}\n" for line in range(1, size // 6)).encode()[:size]


def write(path, tag, size=SIZE):
    return f"mkdir -p $(dirname {path}); seq -f {tag}-%.0f {size} | head -c {size} >{path}"


def digest(tag, size=SIZE):
    return hashlib.sha256(content(tag, size)).hexdigest()


def is_stored(path):
    return path.stat().st_blocks * 512 >= path.stat().st_size


class Job:
    """An idle job whose ranks run commands in their checkpoint directory."""

    def __init__(self, cluster, ranks, *tenant_flags):
        self.flags = configure(cluster, settings="storage = { segment_mib = 8, reserve_mib = 0 }")
        for _ in range(ranks + 3):
            cluster.add(*self.flags, role="worker").serve_flags = self.flags
        await_sandboxes(cluster)
        cluster.ok("node", "drain", "n0")
        self.cluster, self.ranks, self.tenant = cluster, ranks, Tenant(cluster, "blue", *tenant_flags)
        flags = ["--checkpoint-dir", "out", "--nodes", ranks, "--failover-after=0", *["--spread"] * (ranks > 1)]
        self.lease = self.tenant.start("sleep 3600", *flags, gpus=f"{ranks}xh100")
        cluster.reaches(self.lease, "active")

    def sh(self, script, rank=0):
        return self.tenant.ok("exec", self.lease, "--rank", rank, "--", "sh", "-ec", f"cd out; {script}")

    def digest(self, path, rank=0):
        return self.sh(f"sha256sum {path}", rank).split()[0]

    def save(self, directory, tag, size=SIZE):
        for rank in range(self.ranks):
            self.sh(write(f"$OLDPWD/staged/{rank}.bin", f"{tag}{rank}", size), rank)
        script = f"mkdir -p {directory}; mv $OLDPWD/staged/* {directory}; holdfast checkpoint commit {directory}"
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda rank: self.sh(script, rank), range(self.ranks)))

    def node(self, rank=0):
        return self.cluster.node_of(self.lease, rank)

    def on_node(self, path, rank=0):
        return max(self.node(rank).data.glob("executor/lease-*")) / "checkpoints" / path

    def fail_over(self, rank=0):
        (lost := self.node(rank)).power_off()
        self.await_restart(lost)

    def await_restart(self, lost):
        def is_back():
            shown = self.cluster.json("show", self.lease)
            return shown["status"] == "active" and lost.name not in [member["label"] for member in shown["members"]]

        wait(is_back, "the restart")


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


def test_a_rank_stores_only_what_it_reads_through_two_failovers(cluster):
    job = Job(cluster, 2)
    job.save("step-1", "a")
    job.save("step-2", "b")
    survivor, inode = job.node(), job.on_node("step-2/0.bin").stat().st_ino
    job.fail_over(1)
    assert (job.node(), job.on_node("step-2/0.bin").stat().st_ino) == (survivor, inode)
    paths = [f"step-{step}/{rank}.bin" for step in (1, 2) for rank in (0, 1)]
    for rank in (0, 1):
        assert [path for path in paths if is_stored(job.on_node(path, rank))] == [f"step-2/{rank}.bin"]
    listed = job.sh("stat -c '%s %y %a %u' step-2/1.bin")
    assert job.digest("step-2/1.bin") == digest("b1")
    assert job.sh("stat -c '%s %y %a %u' step-2/1.bin") == listed
    for step in (3, 4, 5):
        job.save(f"step-{step}", f"c{step}")
    assert not is_stored(job.on_node("step-1/0.bin"))
    assert job.digest("step-1/0.bin", 1) == digest("a0")
    job.fail_over(0)
    assert [job.digest(path) for path in paths] == [digest(tag) for tag in ("a0", "a1", "b0", "b1")]
    job.tenant.ok("release", job.lease)
    cluster.reaches(job.lease, "ended")
    job.tenant.ok("cp", f"{job.lease}:out", "copy")
    for rank in (0, 1):
        assert (job.tenant.project / f"copy/step-3/{rank}.bin").read_bytes() == content(f"c3{rank}")


def test_an_unread_copy_follows_its_writer(cluster):
    job = Job(cluster, 2)
    job.save("deleted", "a")
    job.save("last", "b")
    job.fail_over(1)
    job.sh("rm deleted/1.bin", 1)
    for tag in "cde":
        job.save("last", tag, SIZE + 7)
    wait(lambda: not job.on_node("deleted/1.bin").exists(), "the deletion")
    assert job.digest("last/1.bin") == digest("e1", SIZE + 7)


def test_older_steps_can_be_changed_like_any_file(cluster):
    job = Job(cluster, 1, "--trusted")
    for step, tag in enumerate("abcdef", 1):
        job.save(f"step-{step}", tag)
    job.fail_over()
    assert not any(is_stored(job.on_node(f"step-{step}/0.bin")) for step in range(1, 6))
    job.sh("mv step-1 best; echo more >>step-2/0.bin; echo new >step-3/0.bin; perl -e 'truncate q(step-4/0.bin), 99'")
    job.save("step-7", "g")
    expected = {"best": content("a0"), "step-2": content("b0") + b"more\n", "step-3": b"new\n"}
    expected["step-4"] = content("d0")[:99]
    job.sh(f"mv step-5/0.bin {cluster.root}/moved")
    job.tenant.ok("release", job.lease)
    cluster.reaches(job.lease, "ended")
    assert (cluster.root / "moved").read_bytes() == content("e0")
    job.tenant.ok("checkpoint", "download", "--all", job.lease, "all")
    assert [
        name for name, data in expected.items() if (job.tenant.project / "all" / name / "0.bin").read_bytes() != data
    ] == []


@pytest.fixture
def job(cluster):
    """One rank whose older step is a placeholder."""
    job = Job(cluster, 1)
    job.save("step-1", "a")
    job.save("step-2", "b")
    job.fail_over()
    return job


def test_an_open_waits_for_a_restarting_daemon(job):
    node, path = job.node(), job.on_node("step-1/0.bin")
    node.stop()
    reader = subprocess.Popen(["sha256sum", path], stdout=subprocess.PIPE, text=True)
    wait(lambda: list(path.parents[2].glob("placeholders/requests/*")), "the request")
    node.start()
    assert reader.communicate(timeout=60)[0].split()[0] == digest("a0")


def test_a_survivor_keeps_no_file_that_differs_from_the_checkpoint(cluster):
    job = Job(cluster, 2)
    job.save("step-1", "a")
    # While it is open, no checkpoint has the change.
    with job.on_node("step-1/0.bin").open("r+b", buffering=0) as file:
        file.write(b"torn")
        job.fail_over(1)
    assert job.digest("step-1/0.bin") == digest("a0")


def test_a_failed_fetch_moves_the_lease_and_uses_no_retry(job):
    node, path = job.node(), job.on_node("step-1/0.bin")
    (path.parents[2] / f"placeholders/{path.stat().st_ino}.chunks").unlink()
    assert job.tenant.cli("exec", job.lease, "--", "cat", "out/step-1/0.bin").stdout == b""
    job.await_restart(node)
    assert job.digest("step-1/0.bin") == digest("a0")


@pytest.fixture
def xfs(tmp_path, monkeypatch):
    image, mount = tmp_path / "xfs.img", tempfile.mkdtemp()
    subprocess.run(f"truncate -s 4G {image} && mkfs.xfs -q {image} && mount {image} {mount}", shell=True, check=True)
    monkeypatch.setattr(tempfile, "tempdir", mount)
    yield mount
    subprocess.run(f"umount -l {mount} && rmdir {mount} && rm {image}", shell=True, check=True)


def test_xfs_stores_a_checkpoint_once_on_each_node(xfs):
    def used_mib():
        subprocess.run(["sync", "-f", xfs], check=True)
        return shutil.disk_usage(xfs).used // MIB

    with Cluster() as cluster:
        job = Job(cluster, 1)
        before = used_mib()
        # The header puts the tensors at an offset that is no multiple of a block.
        header = b'{"w":{"dtype":"U8","shape":[%d],"data_offsets":[0,%d]}}' % (120 * MIB, 120 * MIB)
        start = "".join(f"\\{byte:o}" for byte in len(header).to_bytes(8, "little") + header)
        job.sh(f"mkdir s; (printf '{start}'; head -c 120M /dev/urandom) >s/m.safetensors; holdfast checkpoint commit s")
        saved = job.digest("s/m.safetensors")
        assert 240 <= used_mib() - before < 330
        for node in cluster.nodes[1:]:
            if not list(node.data.glob("checkpoints/chunks/blue/*.pack")):
                cluster.ok("node", "drain", node.name)
        job.fail_over()
        assert job.digest("s/m.safetensors") == saved
        assert used_mib() - before < 330
