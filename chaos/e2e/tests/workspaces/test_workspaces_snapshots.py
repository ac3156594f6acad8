"""A snapshot of a busy workspace is point-in-time consistent, and its pause is bounded and does not undo fencing."""

import json
import signal
import socket
import sqlite3
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cluster import Cluster, wait
from services import call
from tenancy import Tenant, await_sandboxes, configure
from workspace import Workspace

DATABASE = """
import sqlite3, sys
db = sqlite3.connect("db", isolation_level=None)
db.executescript(f"pragma journal_mode={sys.argv[1]}; create table t(k, v); create index i on t(k); begin")
db.executemany("insert into t values(random(), randomblob(1000))", [()] * 12000)
db.commit()
open("ready", "w")
while True:
    db.execute("update t set k = random() where rowid in (select abs(random()) % 12000 from t limit 20)")
"""
MAPPING = """
import itertools, mmap
file = open("map", "w+b")
file.truncate(16 << 20)
words = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
open("ready", "w")
for count in itertools.count():
    words[0] = words[-1] = count
"""
INDEXED = """
import os, sys, time
data, index = (open(name, "ab", buffering=0) for name in ("data", "index"))
data.write(os.urandom(1 << 20))
data.truncate(int(sys.argv[1]) << 20)
open("ready", "w")
while True:
    data.write(os.urandom(100))
    index.write(b"%d " % data.tell())
    time.sleep(0.001)
"""
COMMITS = """
git init -q; git config user.name test; git config user.email test@example.com; git config gc.auto 0
for n in $(seq 100000); do echo $n >$((n % 200)); git add .; git commit -qm $n; touch ready; done
"""


def start(tenant, *command):
    (dev := Workspace(tenant)).do("create", "1xh100", "--", *command)
    wait(lambda: "ready" in dev.sh("ls"), "the workload")
    return dev


def snapshots(dev):
    for count in range(6):
        dev.do("fork", f"fork{count}")
        assert not dev.view()["warnings"]
        dev.tenant.ok("cp", f"fork{count}:.", f"copy{count}")
        yield dev.tenant.project / f"copy{count}"


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_a_busy_database_is_intact_and_current(tenant, journal):
    states = set()
    for copy in snapshots(start(tenant, "/usr/bin/python3", "-c", DATABASE, journal)):
        with closing(sqlite3.connect(copy / "db")) as db:
            assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
            states.add(db.execute("select total(k) from t").fetchone())
    assert len(states) == 6


def test_a_busy_repository_is_intact(tenant):
    for copy in snapshots(start(tenant, "sh", "-ec", COMMITS)):
        call("git", "-C", copy, "fsck")


def test_a_busy_mapping_is_captured_atomically(tenant):
    for copy in snapshots(start(tenant, "/usr/bin/python3", "-c", MAPPING)):
        words = memoryview((copy / "map").read_bytes()).cast("Q")
        assert words[-1] and words[0] - words[-1] in (0, 1)


@pytest.mark.parametrize("mib", [1, 20, 600])
def test_two_growing_files_are_captured_atomically(tenant, mib):
    for copy in snapshots(start(tenant, "/usr/bin/python3", "-c", INDEXED, str(mib))):
        assert (copy / "data").stat().st_size - int((copy / "index").read_text().split()[-1]) in (0, 100)


@pytest.fixture
def logger():
    """A workspace that appends to a log, alone on its node, and the directory of its run."""
    with Cluster() as cluster:
        node = cluster.add(*configure(cluster))
        await_sandboxes(cluster)
        dev = start(Tenant(cluster, "stranger"), "sh", "-c", "touch ready; while date >>log; do sleep 0.001; done")
        yield dev, next(node.data.glob("executor/*/pause.sock")).parent


def is_frozen(run):
    # `seats` maps each cgroup controller to the run's cgroup directory.
    group = Path(json.loads((run / "supervisor.json").read_text())["group"]["seats"]["freezer"]["dir"])
    states = [path.read_text() for path in (group / "freezer.state", group / "cgroup.freeze") if path.exists()]
    return states in (["FROZEN\n"], ["1\n"])


@contextmanager
def pause(run):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(run / "pause.sock"))
        assert client.recv(1)
        wait(lambda: is_frozen(run), "the pause")
        yield client


def test_without_pausing_appends_are_consistent_and_a_torn_snapshot_has_a_warning(logger):
    dev, run = logger
    (run / "pause.sock").unlink()  # The daemon can no longer pause the workload.
    logs = [(copy / "log").read_text() for copy in snapshots(dev)]
    assert all(map(str.startswith, logs[1:], logs)) and logs[0] != logs[-1]
    dev.sh(f"rm ready; cat >mapping.py <<END{MAPPING}END\n/usr/bin/python3 mapping.py >/dev/null 2>&1 &")
    wait(lambda: "ready" in dev.sh("ls").split(), "the mapping")
    # CPU throttling can stall the writer for a whole scan of the files. That snapshot is consistent, so try again.
    for count in range(50):
        dev.do("fork", name := f"torn{count}")
        # A fork gets the last consistent snapshot, which may be older than the mapping.
        dev.tenant.ok("cp", f"{name}:.", name)
        if (dev.tenant.project / name / "ready").exists() and (dev.tenant.project / name / "map").exists():
            words = memoryview((dev.tenant.project / name / "map").read_bytes()).cast("Q")
            assert words[0] - words[-1] in (0, 1)
        if "snapshot is inconsistent" in str(dev.view()["warnings"]):
            return
    pytest.fail("no snapshot had a warning")


def test_a_pause_ends_by_itself_and_exec_waits_for_it(logger):
    dev, run = logger
    with pause(run) as client:
        assert dev.sh("echo ran") == "ran\n"
        assert client.recv(1, socket.MSG_DONTWAIT) == b""


def test_the_end_of_a_pause_does_not_thaw_a_fenced_run(tenant):
    dev = start(tenant, "sh", "-c", "touch ready; sleep 600")
    node = dev.node()
    run = max(node.data.glob("executor/*/pause.sock"), key=lambda path: path.stat().st_ctime).parent
    with pause(run) as client:
        # Killing the daemon fences the workload: its node lease expires before the pause times out.
        node.stop(signal.SIGKILL)
        assert client.recv(1) == b""
    for _ in range(20):
        assert is_frozen(run)
        time.sleep(0.05)


def test_a_restore_stops_a_running_workspace_and_evicts_no_snapshot(tenant):
    dev = start(tenant, "sh", "-c", "touch ready; sleep 600")
    dev.sh("echo 0 >note")
    chosen = dev.saved()["snapshot"]["id"]
    for count in range(1, 5):
        dev.sh(f"echo {count} >note")
        dev.saved()
    dev.do("restore", chosen)
    assert dev.view()["state"] == "stopped"
    dev.do("start")
    assert dev.sh("cat note") == "0\n"
