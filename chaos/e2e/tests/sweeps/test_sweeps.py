"""Arrays and dependencies through the CLI, on one node."""

import json
import os
import pty
import shlex
import signal
import subprocess
import termios
import time
import uuid
from contextlib import suppress

import pytest

from cluster import TIMEOUT, Cluster, lease_args, wait
from tenancy import Tenant

RUN = "run 1xh100 --for 1h --yes"


class User(Tenant):
    def do(self, line, script=None, code=0):
        """Returns stdout and then stderr of a command that must exit with `code`."""
        done = self.cli(*shlex.split(line), *(["--", "sh", "-c", script] if script else []))
        text = (done.stdout + done.stderr).decode()
        assert done.returncode == code, text
        return text

    def data(self, line, script=None, code=0):
        return json.loads(self.do(f"--json {line}", script, code).splitlines()[-1])

    def files(self, directory):
        root = self.project / directory
        return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add("--simulate", "8xh100")
        yield cluster


@pytest.fixture
def user(cluster):
    yield User(cluster, f"t{uuid.uuid4().hex[:8]}", "--trusted", "--devices", 4)
    cluster.reset()


def test_a_dependent_job_and_cp_see_the_outputs_of_all_tasks(user):
    script = "mkdir out; printf $HOLDFAST_ARRAY_INDEX | tee out/n"
    output = user.do(f"{RUN} -d --name lr --array 0-10:5%2 --output out", script)
    array = output.split()[0]
    assert "3 tasks, each on 1xh100" in output
    assert sorted(user.do("logs -f lr").splitlines()) == ["[0] 0", "[10] 10", "[5] 5"]
    (user.project / "best").symlink_to("runs/5/n")
    output = user.do(f"{RUN} --after lr --input lr:out:runs --input lr_10:out/n", "cat runs/0/n best n")
    assert output.startswith("0510") and "warning" not in output
    for source, to in [("out", "a"), ("out", "a"), ("out/n", "b")]:
        user.do(f"cp lr:{source} {to}")
        assert user.files(to) == {"0/n": "0", "5/n": "5", "10/n": "10"}
    user.do("cp lr:out c --task 5")
    assert user.files("c") == {"n": "5"}
    for task in ["lr_5", "lr[5]", f"{array}_5", "lr --task 5"]:
        assert user.do(f"logs {task}") == "5"
    assert user.data("logs lr")["task"] == 10
    assert "no task 4" in user.do("show lr_4", code=65)
    assert "is an array" in user.do("exec lr", "true", code=65)
    assert "is an array" in user.do("checkpoints lr", code=65)
    assert "name one of its tasks" in user.do(f"{RUN} --resume-from lr", "true", code=65)
    total, *parts = [user.data(f"bill lr{task}")["total_micros"] for task in ["", "_0", "_5", "_10"]]
    assert total == sum(parts) > 0
    assert [len(user.data(f"leases --ended {flag}")["leases"]) for flag in ["", "--tasks"]] == [2, 4]
    assert "0  ###\n" in user.do("show lr")
    user.do("storage delete lr")
    assert "3 of 3 succeeded" in user.do("show lr")


def test_a_failure_ends_dependents_and_only_failed_tasks_are_rerun(user):
    code = user.project / "job.sh"
    code.write_text("[ $X = bad ] && exit 3; mkdir out; printf old > out/v")
    output = user.do(f"{RUN} --name lr --matrix X=good,bad --output out", "sh job.sh", code=1)
    for text in [output, user.do("show lr"), user.do("why lr")]:
        assert "Task 1 failed (exit code 3) X=bad" in text and "holdfast lease rerun" in text
    assert "lacks task 1" in user.do("cp lr:out runs", code=69)
    assert user.files("runs") == {"0/v": "old", "0/.matrix.json": '{"X":"good"}\n'}
    assert not (user.project / "runs/1").exists()
    user.do("wait lr_0 lr_1", code=3)
    output = user.do(f"{RUN} --name next --after lr", "true", code=66)
    for text in [output, user.do("wait next", code=66), *map(user.do, ["show next", "why next", "leases --ended"])]:
        assert "its dependency lr" in text and "deadline" not in text
    assert "lr" in user.data("wait next", code=66)["ended_because"]
    user.do(f"{RUN} --after-any lr,next", "true")
    assert "cannot start, because its dependency lr" in user.do(f"{RUN} -d --name all --array 0 --after lr", "true")
    assert "rerun it first" in user.do("wait all", code=66)
    assert f"`holdfast lease rerun {user.data('show lr')['id']}` first" in user.do("rerun all --yes", code=65)
    user.do(f"{RUN} --name never --array 0 --after next", "true", code=66)
    assert "submit both again" in user.do("rerun never --yes", code=65)
    assert "also in --after-any" in user.do(f"{RUN} -d --input lr:out", "true")
    assert "cannot start" not in user.do(f"{RUN} --input lr:out --after-any lr", "true")
    earlier = user.data("show lr_1")["id"]
    code.write_text("mkdir out; printf $V > out/v")
    assert "--yes" in user.do("rerun lr", code=64)
    assert "1 task, each" in user.do("rerun lr --yes --upload --for 5m --memory 1G --limit 1 -e V=new --fresh")
    assert user.data("show lr_1")["earlier"] == [earlier] and "earlier leases" in user.do("show lr_1")
    user.do("rerun all --yes")
    user.do("cp lr:out runs")
    values = {"0/.matrix.json": '{"X":"good"}\n', "1/.matrix.json": '{"X":"bad"}\n'}
    assert user.files("runs") == {"0/v": "old", "1/v": "new", **values}
    assert "has succeeded" in user.do("rerun lr --yes", code=65)


def test_values_stay_as_typed(user):
    user.do(f"{RUN} -d --name hold", "sleep 600")

    def array(text, flags=""):
        (user.project / "job.toml").write_text(f"after = 'hold'\nwait_for_quota = true\n{text}")
        shown = user.data("show " + user.data(f"{RUN} -d --no-upload -f job.toml {flags}", "true")["lease"])["array"]
        return shown["indexes"], [(axis["name"], axis["values"]) for axis in shown["matrix"]]

    assert array("array = '%2'\n[matrix]\nZ = [1e-3, 0.10, 007, 1_000, True]\nA = ['a, \"b\"', [1,2]]") == (
        "0-9%2",
        [("Z", ["1e-3", "0.10", "007", "1_000", "True"]), ("A", ['a, "b"', "[1,2]"])],
    )
    flags = r"""--matrix 'B=a b, "1,2",[3,4],5\,6,""' --matrix B=7"""
    values = ["a b", "1,2", "[3,4]", "5,6", "", "7"]
    assert array("matrix = ['A=1,2', 'B=0']", flags)[1] == [("A", ["1", "2"]), ("B", values)]
    axes = (
        "--matrix A=range(1,4) --matrix B=choice(a,b) --matrix C=1..3 --matrix D=../x --matrix CUDA_VISIBLE_DEVICES=0"
    )
    output = user.do(f"{RUN} -d --after hold {axes}", "echo $SLURM_ARRAY_TASK_ID")
    assert output.count("is not expanded") == 3 and "overrides CUDA" in output and "use HOLDFAST_ARRAY_INDEX" in output
    for written in ["'0-20:5'", "0-20:5", "[0, 5, 10, 15, 20]"]:
        assert array(f"array = {written}") == ("0-20:5", [])
    for wrong in ["array = 1,3", "array =", *(f"[matrix]\nA = {a}" for a in ["[1 2]", "[]", "[1,,2]", "[1", "1\nA=2"])]:
        (user.project / "job.toml").write_text(wrong)
        assert "job.toml: line" in user.do(f"{RUN} -d -f job.toml", "true", code=64)


def test_mistakes_are_rejected_before_the_upload(user):
    (user.project / "code").write_text("x")
    foreign = user.cluster.lease("true", "--name", "foreign")
    for flags, error, code in [
        ("--array 5-1", "empty", 64),
        ("--array 0-100000", "at most 100000", 64),
        ("--array 0-9%0", "at least 1", 64),
        ("--array 0-9 --matrix A=1,2", "numbers its own", 64),
        ("--array 0-9 --kind session", "batch jobs", 64),
        ("--matrix A=", "missing", 64),
        ("--matrix A=[1,2]", "brackets", 64),
        ("--input lr:../out", "relative", 64),
        ("--after foreign", "no lease named foreign", 65),
    ]:
        output = user.do(f"{RUN} {flags}", "true", code=code)
        assert error in output and "Uploaded" not in output
    assert foreign in user.do(f"{RUN} --after {foreign}", "true", code=65)
    assert "does not apply" in user.do("service create web 1xh100 --yes --array 0-1", "true", code=64)


def test_an_operator_names_dependencies_within_the_paying_tenant(user, cluster):
    tenants = [[], ["--tenant", user.name]]
    first = [cluster.lease("sleep 600", "--name", "same", *flags) for flags in tenants]
    for lease, flags in zip(first, tenants, strict=True):
        assert cluster.json("show", cluster.lease("true", "--after", "same", *flags))["after"] == [lease]


def test_waiting_for_quota_and_tasks_that_have_not_started(user):
    user.do("run 4xh100 --for 1h -y -d --name hold", "sleep 600")
    assert "--wait-for-quota" in user.do(RUN, "true", code=65)
    output = user.do("run 8xh100 --for 1h -y", "true", code=65)
    assert "the entire quota is 4" in output and "release a lease" not in output
    output = user.do("run 8xh100 --for 1h -y --wait-for-quota", "true", code=65)
    assert "request less" in output and "release a lease" not in output
    user.do(f"{RUN} -d --name one --wait-for-quota", "true")
    user.do(f"{RUN} -d --name big --array 0-99999", "true")
    assert user.data("show big_99999")["status"] == "waiting"
    assert "has not started" in user.do("logs big_7", code=65)
    user.do("release big_7 big[8]")
    assert "cancelled" in user.do("wait big --task 7", code=66)
    user.do("wait big --timeout 1s", code=124)
    # A timeout can pass before the first status arrives.
    user.cluster.spawn("wait", "big", env=user.env).expect("quota")
    assert ".......--." in user.do("show big")
    user.do("release big hold")
    user.do("wait one")
    user.do("wait one big", code=66)


def test_an_exhausted_cap_is_named(user):
    output = user.do(f"{RUN} --array 0-9 --cap 0.001", "sleep 600", code=66)
    assert "reached its cost cap" in output and "--cap AMOUNT" in output


def test_exhausted_funds_are_named(user, cluster):
    cluster.ok("credit", "limit", user.name, "prepaid")
    cluster.ok("credit", "add", user.name, "0.01", "--reference", user.name)
    output = user.do("run 4xh100 --for 1h -y --name lr --array 0", "sleep 600", code=1)
    assert "has only 0.01 USD left" in output
    for text in [output, user.do("show lr"), user.do("why lr")]:
        assert "Task 0 failed (spending limit): the tenant's funds are insufficient" in text


def test_a_terminal_gets_a_quote_and_a_progress_bar(user):
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 50))
    drawn = user.cluster.root / "drawn"
    script = f"for _ in $(seq {TIMEOUT:.0f}); do [ -e {drawn} ] && break; sleep 1; done"
    argv = user.argv("run", "1xh100", "--for", "1h", "--array", "0-1", "--", "sh", "-c", script)
    process = subprocess.Popen(argv, env=user.env, cwd=user.project, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    screen = b""
    with os.fdopen(ours, "r+b", buffering=0) as terminal, suppress(OSError):
        terminal.write(b"y\n")
        while data := terminal.read(4096):
            screen += data
            if b" ] lease-" in screen:
                drawn.touch()
    assert process.wait(TIMEOUT) == 0
    assert all(text in screen for text in [b"2 tasks", b"[y/N]", b" ] lease-", b"2 of 2 succeeded"]), screen
    assert all(part.index(b"\x1b[?7h") <= 50 for part in screen.split(b"\x1b[?7l")[1:]), screen


def test_ctrl_c_releases_nothing_and_wait_survives_a_restart(cluster):
    go = cluster.root / "go"
    script = f"until [ -e {go} ]; do sleep 0.2; done"
    for args in [lease_args(script, "--name", "long", "--array", "0-1"), ["wait", "long"]]:
        client = cluster.spawn(*args)
        client.expect("0 of 2")
        client.process.send_signal(signal.SIGINT)
        assert client.process.wait(TIMEOUT) == 130
    client = cluster.spawn("wait", "long")
    client.expect("0 of 2")
    cluster.nodes[0].stop(signal.SIGKILL)
    client.expect("Retrying")
    cluster.nodes[0].start()
    go.touch()
    assert client.process.wait(TIMEOUT) == 0, client.output()


def statuses(user, name):
    return "".join(task["status"][0] for task in user.data(f"show {name}")["tasks"])


def test_ranges_are_released_and_a_rerun_spares_what_was_cancelled(user):
    user.do(
        f"{RUN} -d --name lr --array 0-7%2",
        "[ $FIXED ] || { [ $HOLDFAST_ARRAY_INDEX -lt 2 ] && exit 1; exec sleep 600; }",
    )
    wait(lambda: statuses(user, "lr") == "ffrrwwww", "two failures")
    assert "3 jobs released" in user.do("release 'lr[1,3,5-6]'")
    assert "3 jobs released" in user.do("release lr --task 0-99")
    user.do("wait lr", code=66)
    assert "1 task," in user.do("lease rerun lr_1 --yes -e FIXED=1")
    assert statuses(user, "lr") == "fscccccc"
    assert "1 task," in user.do("lease rerun lr --failed --yes")
    assert "2 tasks," in user.do("lease rerun 'lr_[1-3]' --yes")
    assert statuses(user, "lr") == "sssscccc"


def test_all_of_ones_own_jobs_are_released_and_nothing_else(cluster, user):
    others = cluster.lease("sleep 600")
    user.do("workspace create dev 1xh100 --yes")
    user.do(f"{RUN} -d", "sleep 600")
    user.do(f"{RUN} -d --array 0-9", "sleep 600")
    assert user.data("release --all") == {"released": 11}
    wait(lambda: [lease["label"] for lease in user.data("ps")["leases"]] == ["dev"], "the jobs to end")
    assert cluster.json("show", others)["status"] == "active"


def test_a_job_begins_late_is_warned_shows_its_usage_and_runs_again(user):
    allocate = "python3 -c 'import time; x = b\"1\" * (200 << 20); time.sleep(2)'"
    script = f"date +%s; {allocate}; trap 'exit 7' USR1; sleep 99 & wait"
    for flags in ("--begin '2020-01-01 10:00'", "--begin 2h --start-by 1h"):
        user.do(f"{RUN} {flags}", "true", code=64)
    before = time.time()
    output = user.do("run 1xh100 --for 20s --yes --name late --begin 3s --signal USR1@14", script, code=7)
    assert int(output.split()[0]) >= int(before) + 3
    shown = user.data("show late")
    assert 5_000 <= shown["elapsed_ms"] < 20_000
    assert 200 <= shown["peak_memory_mib"] < 400
    assert "PEAK MEMORY" in user.do("ps --ended")
    user.do("lease rerun late --yes", code=7)


def test_patterns_select_outputs_which_come_with_their_matrix_values(user):
    script = "mkdir -p out/deep; touch out/a.pt out/b.txt out/deep/c.pt"
    user.do(f"{RUN} --name lr --matrix LR=0.1,0.2 --output 'out/*.pt'", script)
    listed = user.do(f"{RUN} -q --input lr:out:runs", "find runs/1 -type f | sort; cat runs/1/.matrix.json")
    assert listed.split() == ["runs/1/.matrix.json", "runs/1/a.pt", '{"LR":"0.2"}']
    user.do("cp lr:out/a.pt copied")
    assert user.files("copied/0") == {"a.pt": "", ".matrix.json": '{"LR":"0.1"}\n'}


def test_run_warns_of_directives_and_a_workload_submits_only_if_allowed(cluster, user):
    (user.project / "job.sh").write_text("#!/bin/sh\n#SBATCH --nodes=2\n")
    assert "ignores the #SBATCH lines of job.sh" in user.do(f"{RUN} -- sh job.sh")
    inner = f"{cluster.binary} lease create 1xh100 --for 1m --yes -q -- echo inner"
    user.do(RUN, inner, code=78)
    assert user.do(f"{RUN} -q --allow-submit", inner) == "inner\n"
