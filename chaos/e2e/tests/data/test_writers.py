"""Programs that are no training framework go through a power cut, a node loss and a drain, and end correctly."""

import os
import random
import re
import runpy
import signal
import sqlite3
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from cluster import LARGE_DISK_MIB, Cluster, Node, read, wait

JOBS = Path(__file__).parents[2] / "jobs"
FAULTS = ("power", "loss", "drain")
# Seconds between snapshots: "about once a minute". A debug build needs minutes more for a large database.
SNAPSHOT_DELAY_MAX, LARGE_TIMEOUT = 75, 400
DATABASE_MIB = 1024
TOPOLOGY = """#include "oplsaa.ff/forcefield.itp"
#include "oplsaa.ff/spce.itp"
[ system ]
water
[ molecules ]
"""
FRAME_STEPS = 50
PARAMETERS = f"""nsteps = -1
dt = 0.002
nstxout-compressed = {FRAME_STEPS}
nstenergy = {FRAME_STEPS}
nstcalcenergy = {FRAME_STEPS}
rcoulomb = 0.9
rvdw = 0.9
gen-vel = yes
gen-seed = 1
"""


@pytest.fixture
def cluster():
    with Cluster(disk_mib=LARGE_DISK_MIB) as cluster:
        cluster.add_voters("--simulate", "1xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        yield cluster


def start(cluster, job, *args):
    return cluster.lease(["/usr/bin/python3", JOBS / job, cluster.root, *args], "--checkpoint-dir=out")


def await_snapshot(cluster, lease, after, timeout=SNAPSHOT_DELAY_MAX):
    """Waits for a snapshot that was captured after a time, and returns when."""

    def captured():
        assert cluster.json("show", lease)["status"] != "ended", cluster.cli("logs", lease).stdout
        newest = max((one["contents"]["captured"] / 1000 for one in cluster.checkpoints(lease)), default=0)
        return newest > after and newest

    return wait(captured, "a snapshot", timeout)


def overstated_loss(cluster, lease, timeout=SNAPSHOT_DELAY_MAX):
    """By how many seconds `show` overstates the loss of a job that would continue from its next snapshot."""
    captured = await_snapshot(cluster, lease, time.time(), timeout)
    return cluster.json("show", lease)["failover"]["would_lose_ms"] / 1000 - (time.time() - captured)


def inject(cluster, lease, fault, progress, timeout=SNAPSHOT_DELAY_MAX):
    """Injects a fault once the attempt has a snapshot, and waits for the next attempt.

    `progress` returns the job's own records: (epoch, attempt), a position and a time. Returns the last position that
    had to survive, the last that was reached, the first of the next attempt, and whether that runs on the same node.
    """

    def await_progress(after):
        def is_past():
            assert cluster.json("show", lease)["status"] != "ended", cluster.cli("logs", lease).stdout
            return [record for record in progress() if record[0] > after]

        return wait(is_past, f"progress after {fault}", timeout + 60)[0]

    shown = cluster.reaches(lease, "active")
    attempt, _, began = await_progress((shown["epoch"], shown["attempt"] - 1))
    node = cluster.node_of(lease)
    recovery_point = await_snapshot(cluster, lease, began + 2, timeout)
    time.sleep(random.uniform(1, 4))
    if fault == "drain":
        cluster.spawn("node", "drain", node.name)
    else:
        node.power_off()
    if fault == "power":
        node.start()
    resumed = await_progress(attempt)[1]
    is_same_node = cluster.node_of(lease) == node
    if fault == "loss":
        node.start()
    cluster.ok("uncordon", node.name)
    wait(lambda: all(seen["status"] == "ready" and seen["voter"] for seen in cluster.view().values()), "all nodes")
    before = [(position, at) for run, position, at in progress() if run == attempt]
    protected = max(position for position, at in before if at < recovery_point or fault == "drain")
    print(f"{fault}: reached {before[-1][0]}, protected {protected}, resumed at {resumed}, same node: {is_same_node}")
    return protected, before[-1][0], resumed, is_same_node


def records_in(path):
    lines = (line.split() for line in read(path).split(b"\n")[:-1])
    return [((int(epoch), int(attempt)), int(position), float(at)) for epoch, attempt, position, at in lines]


def results(cluster, lease, timeout=SNAPSHOT_DELAY_MAX):
    wait(lambda: cluster.json("show", lease)["status"] == "ended", "the end", timeout)
    assert cluster.json("show", lease)["exit_code"] == 0, cluster.cli("logs", lease).stdout
    download = cluster.cli("checkpoint", "download", lease, target := cluster.root / "results", timeout=timeout)
    assert download.returncode == 0, download.stderr
    return target


def gmx(directory, *args):
    done = subprocess.run(["gmx", "-quiet", *map(str, args)], cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_gromacs_continues_to_the_same_trajectory(cluster):
    (inputs := cluster.root / "inputs").mkdir()
    (inputs / "topol.top").write_text(TOPOLOGY)
    (inputs / "grompp.mdp").write_text(PARAMETERS)
    gmx(inputs, "solvate", "-cs", "spc216", "-box", 2.4, "-o", "conf.gro", "-p", "topol.top")
    gmx(inputs, "grompp", "-maxwarn", 1)
    mdrun = ["mdrun", "-nt", "1", "-reprod", "-notunepme", "-s", str(inputs / "topol.tpr"), "-deffnm", "md"]
    # The run has no end, until its lease is released. SIGTERM makes it save and exit with 1.
    script = f"""exec 2>>{cluster.root}/stderr; echo attempt $HOLDFAST_EPOCH $HOLDFAST_ATTEMPT >&2
        cd out
        exec gmx -quiet {" ".join(mdrun)} -cpt 0.1 -cpi md.cpt"""
    lease, seen = cluster.lease(script, "--checkpoint-dir=out"), {}

    def progress():
        """The step at which each attempt began. GROMACS itself checks its files against the checkpoint's digests."""
        for attempt in read(cluster.root / "stderr").decode().split("attempt ")[1:]:
            if began := re.search(r"steps, infinite ps(?: \(continuing from step (\d+))?", attempt):
                seen.setdefault(tuple(map(int, attempt.split()[:2])), (int(began[1] or 0), time.time()))
        return [(attempt, *start) for attempt, start in seen.items()]

    for fault in FAULTS:
        _, began, resumed, _ = inject(cluster, lease, fault, progress)
        assert resumed > began
    await_snapshot(cluster, lease, time.time())
    cluster.ok("release", lease)
    cluster.reaches(lease, "ended")
    cluster.ok("checkpoint", "download", lease, result := cluster.root / "results")

    last_step = int(re.findall(r"Writing checkpoint, step (\d+)", (result / "md.log").read_text())[-1])
    assert last_step > resumed
    gmx(inputs, *mdrun, "-nsteps", last_step)
    for name in ("md.xtc", "md.edr"):
        assert (result / name).read_bytes() == (inputs / name).read_bytes()


def test_a_batch_job_keeps_its_images(cluster):
    lease, written = start(cluster, "images.py"), cluster.root / "written"
    for fault in FAULTS:
        protected, _, resumed, _ = inject(cluster, lease, fault, lambda: records_in(written))
        assert resumed > protected
    (cluster.root / "count.tmp").write_text(str(count := max(number for _, number, _ in records_in(written)) + 50))
    (cluster.root / "count.tmp").rename(cluster.root / "count")
    render = runpy.run_path(JOBS / "images.py")["render"]
    images = sorted(results(cluster, lease).iterdir())
    assert [image.name for image in images] == [f"{number:05}.png" for number in range(count)]
    assert [image.name for image in images if image.read_bytes() != render(int(image.stem))] == []


def test_a_busy_database_stays_consistent(cluster):
    lease, transfers = start(cluster, "bank.py", DATABASE_MIB), cluster.root / "transfers"
    for fault in FAULTS:
        protected, reached, resumed, is_same_node = inject(
            cluster, lease, fault, lambda: records_in(transfers), LARGE_TIMEOUT
        )
        # Each commit is synced. The last one may be missing from the job's records.
        assert (reached if is_same_node else protected) <= resumed <= reached + 1
    overstated = overstated_loss(cluster, lease, LARGE_TIMEOUT)
    (cluster.root / "finish").touch()
    path = results(cluster, lease, LARGE_TIMEOUT) / "bank.db"
    assert path.stat().st_size >= DATABASE_MIB << 20
    with closing(sqlite3.connect(path)) as database:
        assert runpy.run_path(JOBS / "bank.py")["audit"](database) == records_in(transfers)[-1][1]
    assert overstated < 5


def test_a_job_that_appends_is_never_frozen(cluster):
    lease, freezes = start(cluster, "appender.py"), cluster.root / "freezes"
    wait(freezes.exists, "the start")
    for _ in range(2):
        await_snapshot(cluster, lease, time.time())
    assert read(freezes) == b""
    # The job does notice a pause. It is its supervisor's last descendant.
    pid = cluster.node_of(lease).workload_pids()[-1]
    os.kill(pid, signal.SIGSTOP)
    wait(lambda: "State:\tT" in Path(f"/proc/{pid}/status").read_text(), "the stop")
    os.kill(pid, signal.SIGCONT)
    wait(lambda: read(freezes), "the job to report its stop", 10)


# Updates a large file in place, which a checkpoint must pause, and records its longest pause.
BESIDE_A_MAP = """
import mmap, os, pathlib, random, sys, time
records, longest = pathlib.Path(sys.argv[1]), 0
with open("out/map", "w+b") as file:
    file.write(os.urandom(200 << 20))
    mapped = mmap.mmap(file.fileno(), 0)
while True:
    last = time.monotonic()
    mapped[random.randrange(len(mapped))] ^= 1
    time.sleep(0.005)
    if time.monotonic() - last > longest:
        (records / "pause").write_text(str(longest := time.monotonic() - last))
    for order in records.glob("*.pt"):
        pathlib.Path("out", order.name).write_bytes(os.urandom(1000))
        order.unlink()
"""


def test_a_save_does_not_wait_as_long_after_a_pause_as_other_changes(cluster):
    lease = cluster.lease(["/usr/bin/python3", "-c", BESIDE_A_MAP, cluster.root], "--checkpoint-dir=out")
    captured = []
    for step in (1, 2):
        (cluster.root / f"step_{step}.pt").touch()
        captured.append(await_snapshot(cluster, lease, time.time(), LARGE_TIMEOUT))
    # Other changes wait for 100 times the pause, and a save for 20 times.
    assert captured[1] - captured[0] < 40 * float(read(cluster.root / "pause")) + 10


# Nothing is synced, so a power cut keeps the renames and deletions, and loses the data that they rely on.
UNSYNCED = """
cd out; git init -q; git config user.name test; git config user.email test@example.com
n=$(cat count || echo 0)
[ $n = 0 ] || { [ "$(cat restart.$n)" = $n ] && git log --patch >/dev/null && echo resumed || echo damaged; }
while :; do
    echo $((n + 1)) >restart.$((n + 1)); echo $((n + 1)) >count.new; mv count.new count; rm -f restart.$n
    git add .; git commit -qm $((n += 1)); echo step $n; sleep 0.5; until [ ! -e $0/hold ]; do sleep 0.1; done
done
"""


def test_a_power_cut_keeps_nothing_that_relies_on_lost_data(cluster):
    lease = cluster.lease(["sh", "-c", UNSYNCED, cluster.root], "--checkpoint-dir=out")
    await_snapshot(cluster, lease, 0)
    (hold := cluster.root / "hold").touch()
    time.sleep(5)
    steps, node = cluster.ok("logs", lease).count("step"), cluster.node_of(lease)
    hold.unlink()
    cluster.prints(lease, f"step {steps + 1}")
    subprocess.run(["sync", node.data / "node.toml", node.data], check=True)
    node.power_off()
    node.start()
    wait(lambda: re.search("resumed|damaged", cluster.ok("logs", lease)), "the restart")
    assert "damaged" not in cluster.ok("logs", lease)


def test_holes_take_no_space_and_no_time(cluster):
    script = "truncate -s 1T out/map; head -c 5 out/map; echo; printf found 1<>out/map; sleep 600"
    lease = cluster.lease(script, "--checkpoint-dir=out")
    await_snapshot(cluster, lease, 0)
    assert cluster.checkpoints(lease)[-1]["contents"]["total_bytes"] < 1 << 20
    cluster.node_of(lease).power_off()
    cluster.prints(lease, "found")
    wait(lambda: all(one["replicas"] == 2 for one in cluster.checkpoints(lease)), "the rebuilt replicas")
    assert all(one["contents"]["total_bytes"] <= 1 << 20 for one in cluster.checkpoints(lease))


def test_a_file_of_zeros_does_not_offset_new_data(cluster):
    save = "head -c 6000000 /dev/urandom >out/state"
    lease = cluster.lease(
        f"head -c 32M /dev/zero >out/pad; {save}; until [ -e {cluster.root}/again ]; do sleep 0.1; done; {save}",
        "--checkpoint-dir=out",
    )
    await_snapshot(cluster, lease, 0)
    (cluster.root / "again").touch()
    cluster.reaches(lease, "ended")
    contents = cluster.checkpoints(lease)[-1]["contents"]
    assert (contents["total_bytes"], contents["added_bytes"], contents["shared_bytes"]) == (6000000, [6000000], 0)


# Only rank 0 writes. A new file that is never synced precedes a shorter state and an empty marker.
SYNCED = """
cd out; [ $HOLDFAST_RANK = 0 ] || exec sleep 600
[ ! -e state ] || { echo found $(wc -c <state) $(ls); exec sleep 600; }
head -c 200000 /dev/urandom >state; until [ -e $0/again ]; do sleep 0.1; done
exec 3>lost; echo data >&3
head -c 100000 /dev/urandom >new; sync new; mv new state; : >DONE; sync DONE .; sleep 1; touch $0/saved; sleep 600
"""


@pytest.mark.parametrize("nodes", [1, 2])
def test_synced_files_win_after_the_whole_cluster_loses_power(cluster, nodes):
    flags = ["--checkpoint-dir=out", f"--nodes={nodes}", "--failover-after=1m"]
    lease = cluster.lease(["sh", "-c", SYNCED, cluster.root], *flags, gpus=f"{nodes}xh100")
    await_snapshot(cluster, lease, 0)
    (cluster.root / "again").touch()
    wait((cluster.root / "saved").exists, "the save")
    # The other two have a quorum without the last rank's node.
    late = cluster.node_of(lease, nodes - 1)
    with ThreadPoolExecutor() as pool:
        list(pool.map(Node.power_off, cluster.nodes))
        list(pool.map(Node.start, [node for node in cluster.nodes if node != late]))
    cluster.reaches(lease, "frozen")
    late.start()
    cluster.prints(lease, "found")
    assert "found 100000 DONE" in cluster.ok("logs", lease)
