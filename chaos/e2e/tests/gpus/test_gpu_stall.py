"""Stalled jobs and goodput, on real nodes with simulated GPUs."""

import json
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import Cluster, wait
from fake_driver import FakeDriver
from scenario import config_flags, webhook_receiver
from tenancy import run_args

# Each step takes half a second. It saves after steps 6 and 30, and hangs once after step 44.
TRAINER = """cd "$HOLDFAST_CHECKPOINT_DIR"; n=$(ls | sed -n 's/^step-//p' | sort -n | tail -1); n=${n:-0}
note() { echo "$1 $n $(date +%s.%N)" | tee -a "$JOURNAL"; }
trap 'note stop; exit 0' TERM
note start
while [ $n -lt 48 ]; do
    sleep 0.5; n=$((n + 1)); note step
    case $n in 6 | 30) mkdir step-$n; echo $n >step-$n/weights; ln -sfn step-$n latest ;; esac
    if [ $n = 44 ] && ! grep -q stop "$JOURNAL"; then sleep 600 & wait; fi
done"""


@pytest.fixture
def cluster():
    """Leased H100s look stuck, except on n2, where they sit at 0 %. A100s draw steady, high power."""
    with Cluster() as cluster:
        config = config_flags(cluster, "storage.segment_mib = 8\ngateway.port = 0\n")
        for action in ["stall", "stall", "idle"]:
            script = cluster.root / action
            script.write_text("".join(f"0s gpu{slot} {action}\n" for slot in range(6)))
            flags = ["--simulate", "6xh100,1xa100", "--simulate-script", script, *config]
            cluster.add(*flags).serve_flags = flags
        wait(lambda: all(node["voter"] for node in cluster.view().values()), "three voters")
        yield cluster


@pytest.fixture
def delivered(cluster):
    with webhook_receiver() as (url, events):
        cluster.ok("webhook", "add", "--name", "alerts", f"{url}#version=19", "--type", "health-warned")
        yield events


def stalls(cluster):
    lines = cluster.ok("--json", "events", "--type", "health-warned").splitlines()
    return [data["lease"] for line in lines if (data := json.loads(line)["data"])["kind"] == "stalled-job"]


def test_a_stuck_gang_restarts_and_then_fails_while_working_jobs_continue(cluster, delivered):
    limit = ["--stall", "6s"]
    saving = "while :; do head -c {} /dev/zero; sleep 1; done >{}/model.tmp"
    working = [
        cluster.lease("sleep 600", *limit, gpus="1xa100"),
        cluster.lease("while sleep 2; do [ $NODE_RANK = 1 ] && echo >&2; done", *limit, "--nodes", 3, gpus="3xh100"),
        cluster.lease(saving.format(9, "$HOLDFAST_CHECKPOINT_DIR"), *limit, "--checkpoints", "--zone", "a"),
        cluster.lease(saving.format("1M", cluster.root), *limit, "--zone", "b"),
        cluster.lease("sleep 600", *limit, "--zone", "a", gpus="1xh100:25%"),
    ]
    script = """cd "$HOLDFAST_CHECKPOINT_DIR"; cat state$NODE_RANK || echo resumed >state$NODE_RANK; cd
        mkdir -p out; echo kept >out/result$NODE_RANK; trap 'exit 0' TERM; while sleep 1; do date >>tracker; done"""
    job = {"gpus": "3xh100", "nodes": 3, "for": "1h", "stall": "6s", "retries": 1, "checkpoints": True}
    job |= {"output": "out", "command": ["sh", "-c", script]}
    (cluster.root / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in job.items()))
    result = cluster.cli("run", "--yes", "--no-upload", "-f", "job.toml")
    print(result.stderr)
    assert (result.returncode, result.stdout.count("resumed")) == (124, 3)
    assert "it will be restarted" in result.stderr and "it has no retries left" in result.stderr
    lease, again = stalls(cluster)
    shown = cluster.json("show", lease)
    assert (again, shown["end_reason"], shown["epoch"]) == (lease, "failed", 2)
    assert "stalled" in cluster.ok("show", lease) and cluster.ok("why", lease).count("the job has stalled") == 2
    assert cluster.json("bill", lease)["is_final"] and cluster.checkpoints(lease)
    cluster.ok("cp", f"{lease}:out", "copy")
    assert next((cluster.root / "copy").rglob("result0")).read_text() == "kept\n"
    assert [cluster.json("show", one)["status"] for one in working] == ["active"] * len(working)
    assert wait(lambda: delivered, "the webhook")[0]["data"]["kind"] == "stalled-job"

    released = Path(os.environ["HOLDFAST_RELEASED"])
    assert "lease-ended" in cluster.ok("--json", "events", binary=released)
    for command in [("events", "--type", "health-warned"), ("why", lease), ("show", lease), ("utilization",)]:
        cluster.ok(*command, binary=released)

    for flags in [("--stall", "0s"), (*limit, "--kind", "session"), (*limit, "--kind", "service")]:
        rejected = cluster.run("true", *flags)
        assert rejected.returncode == 65 and "stall timeout" in rejected.stderr


@pytest.mark.parametrize(("fault", "saved"), [("true", 2), ("[ $NODE_RANK = 1 ] || exit 1", 1)])
def test_a_retry_keeps_every_ranks_outputs_and_a_stalled_jobs_last_save(cluster, fault, saved):
    script = f"""mkdir -p out; state=$HOLDFAST_CHECKPOINT_DIR/step$NODE_RANK
        [ -e $state ] && exec cp $state out/second$NODE_RANK
        echo 1 | tee $state >out/first$NODE_RANK; trap 'echo 2 >$state; exit 0' TERM
        until [ -e {cluster.root}/committed ]; do echo waiting; sleep 0.5; done
        {fault}; sleep 600 & wait"""
    flags = ["--no-upload", "--nodes=2", "--checkpoints", "--output=out", "--stall=9s", "--retries=1"]
    with ThreadPoolExecutor() as pool:
        job = pool.submit(cluster.ok, *run_args(script, *flags, gpus="2xh100"))
        (lease,) = wait(lambda: cluster.json("leases")["leases"], "the lease")
        wait(lambda: cluster.checkpoints(lease["id"]), "the first checkpoint")
        (cluster.root / "committed").touch()
        job.result()
    cluster.ok("cp", f"{lease['id']}:out", "copy")
    found = {file.name: int(file.read_text()) for file in (cluster.root / "copy").iterdir()}
    assert found == {"first0": 1, "first1": 1, "second0": saved, "second1": saved}
    assert re.findall(r'"outages": ?(\d+)', cluster.ok("--json", "sla", lease["id"])) == ["0"]


def test_a_job_without_checkpoints_restarts_in_place(cluster):
    script = "mkdir out; touch out/$HOLDFAST_ATTEMPT; [ $HOLDFAST_ATTEMPT = 2 ] || sleep 600"
    cluster.ok(*run_args(script, "--no-upload", "--output=out", "--stall=5s", "--retries=1"))
    cluster.ok("cp", f"{stalls(cluster)[0]}:out", "copy")
    assert sorted(file.name for file in (cluster.root / "copy").iterdir()) == ["1", "2"]


def test_neither_a_freeze_nor_a_daemon_restart_is_a_stall(cluster):
    hang = cluster.root / "hang"
    lease = cluster.lease(f"while sleep 1; do [ -e {hang} ] || echo; done", "--stall", "5s", "--zone", "a")
    cluster.reaches(lease, "active")
    # Without a quorum the workload is frozen, while its node still sees an active lease.
    for number, seconds in [(signal.SIGSTOP, 16), (signal.SIGCONT, 8)]:
        for node in cluster.nodes[1:]:
            node.daemon.process.send_signal(number)
        time.sleep(seconds)
    cluster.nodes[0].stop()
    time.sleep(6)
    cluster.nodes[0].start()
    time.sleep(7)
    shown = cluster.json("show", lease)
    assert (stalls(cluster), shown["status"], shown["epoch"], shown["attempt"]) == ([], "active", 1, 1)
    assert 11_000 < shown["goodput"]["failover_gpu_ms"] < 22_000
    hang.touch()
    assert cluster.reaches(lease, "ended")["exit_code"] == 124


def test_goodput_matches_the_journal_through_a_failover_and_a_stall(cluster):
    journal = cluster.root / "journal"
    flags = ["--checkpoints", "--stall", "8s", "--retries", 1, "--env", f"JOURNAL={journal}"]
    submitted = time.time()
    lease = cluster.lease(TRAINER, *flags, "--nodes", 1, gpus="2xh100")
    wait(lambda: cluster.checkpoints(lease) and "step 22 " in journal.read_text(), "work after the checkpoint")
    cluster.node_of(lease).power_off()
    cluster.prints(lease, "step 30 ")
    live = [cluster.json("show", lease)["goodput"], cluster.json("utilization")["total"]["goodput"]]
    assert live[0]["recomputation_gpu_ms"] == live[1]["recomputation_gpu_ms"] > 0
    shown = cluster.reaches(lease, "ended")

    lines = [line.split() for line in journal.read_text().splitlines()]
    assert [step for word, step, _ in lines if word == "start"] == ["0", "6", "30"]
    seconds = dict.fromkeys(["productive", "startup", "failover", "recomputation", "stall"], 0.0)
    before = submitted
    for index, (word, step, at) in enumerate(lines):
        repeated = any(later[:2] == [word, step] for later in lines[index + 1 :])
        work = "recomputation" if repeated else "productive"
        seconds[{"start": "failover" if index else "startup", "stop": "stall", "step": work}[word]] += (
            float(at) - before
        )
        before = float(at)
    goodput = shown["goodput"]
    reported = {part: goodput[f"{part}_gpu_ms"] / 2_000 for part in seconds}
    print(seconds, reported, cluster.ok("show", lease), cluster.ok("utilization"), sep="\n")
    assert reported == pytest.approx(seconds, abs=3)
    assert goodput["share_ppm"] / 1e6 == pytest.approx(seconds["productive"] / (before - submitted), abs=0.06)
    report = cluster.json("utilization")
    rows = {row["name"]: row.get("goodput") for row in [report["total"], *report["models"], *report["tenants"]]}
    assert rows == {"": goodput, "h100": goodput, "default": goodput, "a100": None}


def test_nvml_readings_show_a_stall_except_on_mig():
    with Cluster() as cluster:
        driver = FakeDriver(cluster.root / "driver", 2)
        memory = [f"gpu1.0 memory_{key}_mib {mib}" for key, mib in [("total", 9984), ("used", 0), ("reserved", 0)]]
        driver.inject("gpu1 mig 1", "gpu1.0 name NVIDIA H100 80GB HBM3 MIG 1g.10gb", *memory)
        cluster.add(env=driver.env)
        instance = cluster.lease("sleep 600", "--stall", "5s", gpus="1xh100:1g.10gb")
        assert cluster.reaches(instance, "active")["stall"]["undetectable"]
        whole = cluster.lease("sleep 3; echo; sleep 600", "--stall", "5s")
        cluster.reaches(whole, "active")
        driver.inject("gpu0 utilization 100", "gpu0 power_mw 152000")
        assert cluster.reaches(whole, "ended")["exit_code"] == 124
        assert stalls(cluster) == [whole]
