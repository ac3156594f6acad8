"""Checkpoints on three real nodes in three zones. Workloads are shell scripts."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time

import pytest

from cluster import Cluster, read, wait

CD = 'cd "$HOLDFAST_CHECKPOINT_DIR"; '
IDLE = "while :; do sleep 0.1; done"
COMMIT = f"{os.environ['HOLDFAST']} checkpoint commit"
# Each rank counts its stops in a file of its own, and rank 1 is the slower.
SAVES_ON_STOP = f"""{CD} save() {{ sleep $HOLDFAST_RANK; echo $HOLDFAST_EPOCH >rank$HOLDFAST_RANK; exit 0; }}
trap save TERM; echo "epoch $HOLDFAST_EPOCH rank $HOLDFAST_RANK found" $(cat rank* 2>/dev/null).; {IDLE}"""

# Overwrites one byte of `state` through a mapping whose descriptors are closed, and never finishes.
STALLS_IN_A_MAPPING = """import mmap, os, time
state = mmap.mmap(os.open("state", os.O_RDWR), 0); os.closerange(3, 64); state[0] = 110; time.sleep(600)"""


@pytest.fixture(scope="module")
def nodes():
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "2xh100")
        yield cluster


@pytest.fixture
def cluster(nodes):
    yield nodes
    nodes.reset()


def download(cluster, lease, *flags):
    directory = cluster.root / "download"
    shutil.rmtree(directory, ignore_errors=True)
    cluster.ok("checkpoint", "download", lease, directory, *flags)
    files = (path for path in directory.rglob("[!.]*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_text().strip() for path in files}


def warning(cluster, lease):
    return cluster.json("show", lease).get("failover", {}).get("warning")


def packs_with(cluster, text):
    return [pack for pack in cluster.root.glob("n?/checkpoints/chunks/*/*.pack") if text in read(pack)]


def test_a_gang_survives_a_node_with_all_shards_and_its_replicas_are_rebuilt(cluster):
    gone = cluster.root / "peer-gone"
    script = f"""{CD} [ $HOLDFAST_EPOCH = 1 ] || {{ echo rank $HOLDFAST_RANK found $(cat step_5/*); exit; }}
    mkdir step_5; echo s$HOLDFAST_RANK >step_5/shard$HOLDFAST_RANK; {COMMIT} step_5
    until [ -e {gone} ]; do sleep 0.05; done; exit 1"""
    lease = cluster.lease(script, "--checkpoints", "--nodes", 2, "--retries", 1, "--failover-after=0", gpus="2xh100")
    wait(lambda: cluster.cli("logs", lease).stdout.count("step_5 committed") == 2, "both commits")
    assert "of work and resume from step_5\n" in cluster.ok("show", lease)
    assert "QUIC" in cluster.ok("transfers", lease)
    cluster.node_of(lease, rank=1).power_off()
    gone.touch()
    ended = cluster.reaches(lease, "ended")
    assert (ended["end_reason"], ended["failover"]["retries_used"]) == ("completed", 0)
    cluster.prints(lease, "rank 0 found s0 s1", "rank 1 found s0 s1")
    wait(lambda: cluster.checkpoints(lease)[0]["zones"] == 2, "a new replica")


def test_the_last_checkpoint_survives_migrate_drain_resize_and_release(cluster):
    lease = cluster.lease(SAVES_ON_STOP, "--checkpoints", gpus="2-4xh100")
    cluster.prints(lease, "epoch 1 rank 0 found .", "epoch 1 rank 1 found .")
    left = cluster.node_of(lease)
    cluster.ok("migrate", lease, "--from", left.name)
    cluster.prints(lease, "epoch 2 rank 0 found 1 1.", "epoch 2 rank 1 found 1 1.")
    assert left not in (cluster.node_of(lease), cluster.node_of(lease, rank=1))
    cluster.ok("node", "drain", cluster.node_of(lease).name, "--deadline", "5m", "-m", "test")
    cluster.prints(lease, "epoch 3 rank 0 found 2 2.", "epoch 3 rank 1 found 2 2.")
    cluster.ok("resize", lease, 2)
    cluster.prints(lease, "epoch 4 rank 0 found 3 3.")
    assert cluster.cli("checkpoint", "delete", lease).returncode == 65
    cluster.ok("release", lease)
    cluster.reaches(lease, "ended")
    assert download(cluster, lease) == {"rank0": "4", "rank1": "3"}


def test_the_last_checkpoint_survives_expiry_cap_and_preemption(cluster):
    def submit(*flags):
        flags = ["--yes", "--detach", "--checkpoints", *flags]
        return cluster.ok("lease", "2xh100", *flags, "--", "sh", "-c", SAVES_ON_STOP).strip()

    cluster.ok("price", "set", "h100", "3.60")
    spot = submit("--for=1h", "--plan=spot", "--zone=a")
    cluster.prints(spot, "epoch 1 rank 0 found .")
    for reason, lease in {"expired": submit("--for=5s"), "capped": submit("--for=1h", "--cap=0.01")}.items():
        assert cluster.reaches(lease, "ended")["end_reason"] == reason
        assert download(cluster, lease) == {"rank0": "1"}
    cluster.lease("true", "--zone=a")
    cluster.prints(spot, "epoch 2 rank 0 found 1.")


def test_a_job_that_expires_without_its_daemon_keeps_only_a_finished_save():
    with Cluster() as cluster:
        node = cluster.add("--simulate", "4xh100")
        down = cluster.root / "down"

        def submit(save):
            script = f"{CD} echo old >state; until [ -e {down} ]; do sleep 0.05; done; {save}; {IDLE}"
            flags = ["--yes", "--detach", "--checkpoints", "--for=20s"]
            return cluster.ok("lease", "1xh100", *flags, "--", "sh", "-c", script).strip()

        finished, interrupted = submit("echo new >state"), submit("exec 3>state; printf n >&3")
        mapped = submit(f"{sys.executable} -c '{STALLS_IN_A_MAPPING}'")
        wait(lambda: all(map(cluster.checkpoints, [finished, interrupted, mapped])), "the first checkpoints")
        node.stop()
        down.touch()
        wait(lambda: not node.workload_pids(), "the expiry")
        node.start()
        for lease, state in [(finished, "new"), (interrupted, "old"), (mapped, "nld")]:
            cluster.reaches(lease, "ended")
            assert download(cluster, lease) == {"state": state}
        assert "state is not protected: it is truncated" in warning(cluster, interrupted)


def test_a_late_interruption_notice_moves_a_lease_at_once(cluster):
    assert cluster.cli("node", "drain", "unknown", "--terminates-at", "20s").returncode == 65
    lease = cluster.lease(SAVES_ON_STOP, "--checkpoints")
    cluster.prints(lease, "epoch 1 rank 0 found .")
    for epoch, when, side in [(1, "20s", "s before"), (2, "2020-01-01T00:00:00Z", "after")]:
        node = cluster.node_of(lease).name
        cluster.ok("node", "drain", node, "--terminates-at", when)
        assert f"{side} the termination time" in cluster.view()[node]["cordoned"]
        cluster.prints(lease, f"epoch {epoch + 1} rank 0 found {epoch}.")


def test_retries_resume_and_run_out(cluster):
    result = cluster.run(CD + "printf x >>tries; cat tries; echo; exit 3", "--checkpoints", "--retries", 2)
    assert (result.returncode, result.stdout) == (3, "x\nxx\nxxx\n")
    assert "starting retry 2" in result.stderr


def test_any_name_comes_back_and_a_restored_file_outlives_its_unfinished_rewrite(cluster):
    script = rf"""{CD} odd=$(printf 'caf\351'); case $HOLDFAST_ATTEMPT in
        1) mkdir $odd; echo kept >$odd/$odd; ln -s $odd/$odd link; echo finished >state; exit 1;;
        2) exec 3>state; echo torn >&3; sleep 3; kill -9 $$;;
        3) cat $odd/$odd link state;;
    esac"""
    assert cluster.run(script, "--checkpoints", "--retries", 2).stdout == "kept\nkept\nfinished\n"


def test_checkpoints_outlive_the_lease_until_deleted_or_expired(cluster):
    first = cluster.lease("echo kept-result >out/model.pt", "--checkpoint-dir", "out", "--name", "first")
    ended = cluster.reaches(first, "ended")
    assert cluster.json("checkpoints", first)["expires_ms"] == ended["since_ms"] + 7 * 86_400_000
    assert cluster.cli("checkpoint", "download", first, cluster.root).returncode == 64

    cluster.ok("tenant", "set", "stranger", "--devices", 8)
    token = cluster.token("tenant", "--tenant", "stranger")
    for method, path in [("GET", ""), ("GET", "/archive"), ("DELETE", "")]:
        assert cluster.http(method, f"/v1/leases/{first}/checkpoints{path}", token=token)[0] == 404
    assert json.loads(cluster.http("GET", "/v1/transfers", token=token)[1]) == {"transfers": [], "total": 0}
    assert cluster.run("true", "--tenant", "stranger", "--resume-from", first).returncode == 65

    second = cluster.lease(f"{CD} cat model.pt; {IDLE}", "--resume-from", "first", "--keep-checkpoints", "1s")
    cluster.ok("checkpoint", "delete", first)
    assert cluster.checkpoints(first) == []
    cluster.prints(second, "kept-result")
    packs = packs_with(cluster, b"kept-result")
    assert len(packs) == 2
    cluster.ok("release", second)
    wait(lambda: not any(pack.exists() for pack in packs), "the data to be deleted")


def test_a_resumed_program_finds_its_checkpoint_where_it_saved(cluster):
    script = "echo step >>out/state; echo steps=$(wc -l <out/state)"
    lease = cluster.lease(script, "--checkpoint-dir", "out")
    for steps in (2, 3):
        cluster.reaches(lease, "ended")
        lease = cluster.lease(script, "--resume-from", lease)
        cluster.prints(lease, f"steps={steps}")
    cluster.reaches(lease, "ended")

    flags = ["--for=1m", "--yes", "--no-upload", f"--resume-from={lease}"]
    other = cluster.cli("run", "1xany", *flags, "--", "sh", "-c", "sleep 1; test ! -e out")
    assert other.returncode == 0 and "add --checkpoint-dir out" in other.stderr, other.stderr


def test_checkpoint_dir_gives_each_run_its_own_view_of_the_path(cluster):
    project = cluster.root / "project"
    (project / "out").mkdir(parents=True)
    (project / "out/earlier").write_text("untouched")
    script = f"echo found $(ls out).; mkdir -p out/a; echo 1 >out/a/w; {COMMIT} out/a; [ $HOLDFAST_ATTEMPT = 2 ]"
    result = cluster.run(script, "--folder", project, "--checkpoint-dir", "out", "--retries", 1)
    assert result.returncode == 0, result.stdout
    assert all(text in result.stdout for text in ("hides the files already in", "found .", "found a."))
    assert [path.name for path in (project / "out").iterdir()] == ["earlier"]
    for path in (".", "out/earlier"):
        result = cluster.run("true", "--folder", project, "--checkpoint-dir", path)
        assert (result.returncode, f"cannot use {path} as --checkpoint-dir" in result.stdout) == (126, True)
        assert "may not be executed" not in result.stdout
    lease = cluster.lease("echo 1 >here", "--checkpoint-dir", ".")
    cluster.reaches(lease, "ended")
    assert download(cluster, lease) == {"here": "1"}


def test_a_mistyped_checkpoint_dir_produces_a_warning(cluster):
    result = cluster.run("mkdir out; echo 1 >out/model.pt", "--checkpoint-dir", "otu")
    assert result.returncode == 0 and "nothing has been written to --checkpoint-dir" in result.stderr, result.stderr


def test_a_download_may_take_longer_than_a_request(cluster):
    lease = cluster.lease(CD + "truncate -s 128M w", "--checkpoints")
    cluster.reaches(lease, "ended")
    job = cluster.spawn("checkpoint", "download", lease)
    while job.alive() and not any(cluster.root.glob(f"{lease}/.partial-*/w")):
        time.sleep(0.005)
    # Longer than a node has for the first try of a request.
    job.process.send_signal(signal.SIGSTOP)
    time.sleep(4.5)
    job.process.send_signal(signal.SIGCONT)
    job.expect("downloaded")
    assert (cluster.root / lease / "w").stat().st_size == 128 << 20


def test_a_checkpoint_that_is_corrupt_everywhere_gives_way_to_the_one_before(cluster):
    script = f"""[ $HOLDFAST_EPOCH = 1 ] || {{ {CD} echo found $(cat */w).; exit; }}
    for n in 1 2; do mkdir step$n; echo weights-$n >step$n/w; {COMMIT} step$n; done; {IDLE}"""
    lease = cluster.lease(script, "--checkpoints")
    cluster.prints(lease, "step2 committed")
    for pack in packs_with(cluster, b"weights-2"):
        pack.write_bytes(pack.read_bytes().replace(b"weights-2", b"weights-X"))
    cluster.ok("migrate", lease)
    cluster.prints(lease, "found weights-1.")
    assert "checkpoint #2 NOT saved: every replica of one shard is corrupt" in cluster.ok("why", lease)
    assert {node["launch_failures"] for node in cluster.view().values()} == {0}


def test_a_padded_manifest_commits_and_one_that_lies_is_reported(cluster):
    blake3_of_0 = "4d067153ac729a4a7e8220c97935ffba67487860d58298ceeb23864369867d9f"
    script = CD
    for step, content in [(1, 0), (2, 9)]:
        manifest = json.dumps({"step": step, "files": [{"name": "w", "bytes": 1, "blake3": blake3_of_0}]})
        script += f"mkdir a.tmp; printf {content} >a.tmp/w; echo '{manifest}' >a.tmp/manifest.json; "
        script += f"mv a.tmp step-00{step}; "
    lease = cluster.lease(script)
    assert cluster.reaches(lease, "ended")["checkpoint_step"] == 1
    assert warning(cluster, lease) == "step-002 is not protected: w does not match its digest in the manifest"


@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs root")
def test_a_full_receiver_is_reported_and_keeps_the_previous_checkpoint(cluster):
    cluster.ok("tenant", "set", "full", "--devices", 8, "--trusted")
    disks = [node.data / "checkpoints/chunks/full" for node in cluster.nodes[1:]]
    try:
        for disk in disks:
            disk.mkdir(parents=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", disk], check=True)
        script = f"{CD} echo small >w; {COMMIT} .; head -c 4M /dev/urandom >w; {COMMIT} . --no-wait"
        lease = cluster.lease(script, "--checkpoints", "--zone=a", "--tenant=full")
        assert cluster.reaches(lease, "ended")["end_reason"] == "completed"
        assert "not enough disk space: 4 MiB needed, 1 MiB available" in warning(cluster, lease)
        assert download(cluster, lease) == {"w": "small"}
    finally:
        subprocess.run(["umount", "--lazy", *disks], check=False)


@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs root")
def test_a_full_writer_warns_between_overwrites_and_saves_to_nodes_with_room(cluster):
    cluster.ok("tenant", "set", "direct", "--devices", 8, "--trusted")
    disks = [node.data / "checkpoints/chunks/direct" for node in cluster.nodes]
    stop = cluster.root / "stop-overwriting"
    try:
        for disk in disks:
            disk.mkdir(parents=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", disk], check=True)
        # Each save is overwritten before five rounds can fail in a row.
        script = f"{CD} until [ -e {stop} ]; do seq 90000 >w; date >>w; sleep 5; done; seq 100000 >w"
        lease = cluster.lease(script, "--checkpoints", "--zone=a", "--tenant=direct")
        wait(lambda: "not enough disk space" in (warning(cluster, lease) or ""), "the warning")
        subprocess.run(["mount", "-o", "remount,size=32m", disks[1]], check=True)
        wait(lambda: "has one replica" in (warning(cluster, lease) or ""), "a commit on one peer")
        assert download(cluster, lease)["w"].startswith("1\n2\n")
        subprocess.run(["mount", "-o", "remount,size=32m", disks[2]], check=True)
        wait(lambda: not warning(cluster, lease), "a commit")
        assert download(cluster, lease)["w"].startswith("1\n2\n")
        stop.touch()
        assert cluster.reaches(lease, "ended")["end_reason"] == "completed"
        assert download(cluster, lease)["w"].split() == [str(line) for line in range(1, 100001)]
        assert [any(disk.glob("*.pack")) for disk in disks] == [False, True, True]
    finally:
        subprocess.run(["umount", "--lazy", *disks], check=False)
