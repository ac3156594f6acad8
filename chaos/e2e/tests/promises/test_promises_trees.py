"""The Neighbours oracle for trees: whatever a tree's shape and its way in, it is counted, and hurts nobody else.

Each way in has a tenant of its own, with a small quota. One member sends the trees, beside a colleague.
"""

import json
import os
import random
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import trees
from cluster import wait
from neighbourhood import SCRATCH_MIB, neighbourhood
from tenancy import Tenant, member
from test_promises import SEEDS

QUOTA_MIB, MEMORY_MIB_MAX = 8, 512
# What a tenant may keep uncounted: its first entries, and the node's records of its leases and snapshots.
SLACK_BYTES = 2 << 20
INODE_BYTES = 4096
CLEAR_MESSAGE = re.compile(r"storage quota|scratch limit|limited to|more than \d+|too deep|too long|exceeds")
WAYS = ("workspace", "list", "upload", "cp", "volume", "output", "checkpoint")
# The ways in which the daemon writes the tree, and so can stop before it is over a limit.
SENT = ("list", "upload", "cp", "volume")
RUN = ("run", "1xh100", "--for=1h", "--yes")


class Sender:
    """Each way in is a method. It returns whether the tree was taken, and what the tenant was told."""

    def __init__(self, testbed, way):
        self.cluster, self.data, self.way = testbed.cluster, testbed.node.data, way
        self.admin = Tenant(self.cluster, way, "--storage", f"{QUOTA_MIB}MiB")
        self.user, self.colleague = member(self.admin, "sender"), member(self.admin, "colleague")
        self.colleague.ok("volume", "create", "shelf")
        self.own_job = self.colleague.start("id -u; sleep 3600")
        self.uid = int(wait(lambda: self.colleague.cli("logs", self.own_job).stdout, "the colleague's job"))

    def cli(self, *args):
        done = self.user.cli(*args)
        return done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")

    def send(self, name, seed, size, shapes):
        is_local = self.way in SENT and self.way != "list"
        self.name, self.tree = name, (seed, size, int(name == "large" and not is_local))
        self.shapes, self.local = shapes, self.cluster.root / f"{self.way}-{name}"
        self.program = ["/usr/bin/python3", "-Sc", Path(trees.__file__).read_text(), "out/tree", *self.tree, *shapes]
        if is_local:
            trees.create(self.local, *self.tree, shapes)
        return getattr(self, self.way)()

    def list(self):
        """An upload through the API, which lists neither directories nor data."""
        entries = [
            {"path": "/".join([shape, *parents, name]), "mode": 0o644, "link": target if kind == "symlink" else None}
            for shape in self.shapes
            for parents, name, kind, target in trees.generate(shape, *self.tree)
        ]

        def stage():
            status, text = self.cluster.http("POST", "/v1/uploads", {"entries": entries}, token=self.user.token)
            return (status != 200 or json.loads(text)["upload"]) and (status, text)

        status, text = wait(stage, "the upload")
        if status == 200:
            job = {"upload": json.loads(text)["upload"]}
            order = {"devices": 1, "duration_ms": 60_000, "command": ["true"], "job": job}
            status, text = self.cluster.http("POST", "/v1/leases", order, token=self.user.token)
        return self.outcome(json.loads(text)["lease"]) if status == 201 else (False, text)

    def upload(self):
        done = self.cluster.cli(*RUN, "--", "true", env=self.user.env, cwd=self.local)
        return done.returncode == 0, done.stderr

    def cp(self):
        self.cluster.reaches(lease := self.user.start("sleep 3600"), "active")
        outcome = self.cli("cp", self.local, f"{lease}:tree")
        blocks, inodes = self.footprint(*self.data.glob(f"executor/lease-*-{lease.removeprefix('lease-')}-*/work"))
        # The scratch limit is the same share of the disk's inodes as of its blocks.
        assert blocks <= (SCRATCH_MIB << 20) + SLACK_BYTES, f"{blocks} bytes of scratch"
        disk = os.statvfs(self.data)
        assert inodes <= disk.f_files * (SCRATCH_MIB << 20) / (disk.f_blocks * disk.f_frsize) + 16, (
            f"{inodes} inodes of scratch"
        )
        self.user.cli("release", lease)
        return outcome

    def volume(self):
        self.user.ok("volume", "create", self.name)
        return self.cli("cp", self.local, f"{self.name}:")

    def output(self):
        return self.outcome(self.user.ok(*RUN, "--detach", "--output=out", "--", *self.program).strip())

    def checkpoint(self):
        commit = ["sh", "-c", '"$@" && holdfast checkpoint commit out/tree', "sh", *self.program]
        return self.outcome(self.user.ok(*RUN, "--detach", "--checkpoint-dir=out", "--", *commit).strip())

    def workspace(self):
        self.user.ok("workspace", "create", self.name, "1xh100", "--yes")
        made = self.cli("exec", self.name, "--", *self.program)
        stopped = self.cli("workspace", "stop", self.name)
        shown = json.loads(self.user.ok("--json", "workspace", "show", self.name))
        return made[0] and stopped[0] and not shown["unsaved"], f"{made[1]}{stopped[1]}{shown['unsaved']}"

    def outcome(self, lease):
        ended = self.cluster.reaches(lease, "ended")
        assert (ended["epoch"], ended["attempt"]) == (1, 1), "the lease was placed again"
        return ended["exit_code"] == 0, self.cli("logs", lease)[1] + self.cli("why", lease)[1]

    def footprint(self, *paths, only=()):
        """The bytes of the blocks below some paths, and the number of inodes."""
        find = ["find", *paths, *only, "-printf", r"%i %b\n"]
        listed = subprocess.run(find, capture_output=True, check=False).stdout if paths else b""
        blocks = dict(map(bytes.split, listed.splitlines()))
        return sum(map(int, blocks.values())) * 512, len(blocks)

    def check_storage(self, is_taken):
        """Compares the tenant's files on the disk with its quota. Returns whether it is within that."""
        stored, _ = self.footprint(self.data / "checkpoints/chunks" / self.way)
        used = json.loads(self.admin.ok("--json", "storage", "show"))["used_bytes"]
        # The node may evict scratch space and saved working copies, but no others.
        blocks, inodes = self.footprint(self.data / "executor/volumes", only=("-uid", str(self.uid)))
        kept = max(stored, 0 if is_taken else max(blocks, inodes * INODE_BYTES))
        print(f"{self.way}: {used=} {stored=} {blocks=} {inodes=}")
        assert kept <= used + SLACK_BYTES, f"{kept} bytes on the disk count as {used}"
        if self.way in SENT:
            assert stored <= (QUOTA_MIB << 20) + SLACK_BYTES, f"{stored} bytes are stored"
        if is_taken and self.way != "cp":
            directories = {tuple(entry[0][:end]) for entry in self.entries() for end in range(len(entry[0]) + 1)}
            inodes = len(directories) + sum(kind != "link" for _, _, kind, _ in self.entries())
            assert inodes * INODE_BYTES <= used + SLACK_BYTES, f"a tree of {inodes} inodes counts as {used} bytes"
            assert self.way not in SENT or used <= QUOTA_MIB << 20, f"it was taken, and the tenant uses {used} bytes"
        return used < (QUOTA_MIB << 20) - SLACK_BYTES

    def entries(self):
        return (entry for shape in self.shapes for entry in trees.generate(shape, *self.tree))

    def check(self, seed, size, shape):
        is_taken, message = self.send("small", seed, 20, trees.SHAPES)
        assert is_taken, f"a small tree of every shape: {message}"
        is_taken, message = self.send("large", seed, size, [shape])
        print(f"{self.way}, {shape}, {size}: {is_taken} {CLEAR_MESSAGE.findall(message)}")
        assert is_taken or CLEAR_MESSAGE.search(message), message
        has_room = self.check_storage(is_taken)
        # Colleagues share the quota, and nothing else.
        self.colleague.ok("exec", self.own_job, "true")
        if has_room:
            self.colleague.ok("workspace", "create", "own", "1xh100", "--yes")
        else:
            (self.colleague.project / "more").write_bytes(random.Random(seed).randbytes(2 * SLACK_BYTES))
            assert "storage quota" in self.colleague.fails("cp", "more", "shelf:")[1]


@pytest.mark.parametrize("seed", SEEDS)
def test_trees(seed):
    rng, findings = random.Random(seed), []
    with neighbourhood(MEMORY_MIB_MAX) as testbed, ThreadPoolExecutor(3) as pool:

        def check(way, *tree):
            Sender(testbed, way).check(*tree)

        # Any five consecutive seeds send every shape by every way.
        shapes = {way: trees.SHAPES[(seed + 2 - index) % len(trees.SHAPES)] for index, way in enumerate(WAYS)}
        checks = {way: pool.submit(check, way, seed, rng.randint(3000, 6000), shapes[way]) for way in WAYS}
        for way, done in checks.items():
            if not done.done():
                testbed.check_others_are_served()
            if error := done.exception():
                print(finding := f"{way}, {shapes[way]}: {error!r:.1000}")
                findings.append(finding)
        assert not findings
