"""What Holdfast's Slurm commands do that real Slurm has no counterpart for."""

import json
import shlex
import signal
from pathlib import Path
from textwrap import dedent

import pytest

from cluster import TIMEOUT, read, wait

PRELUDE = (Path(__file__).parent / "prelude.sh").read_text()


def sh(site, script, directory=None, timeout=TIMEOUT):
    """Returns the lines that a script prints after the prelude's, with its errors."""
    done = site.sh(f"exec 2>&1\n{PRELUDE}{dedent(script)}", timeout, directory)
    return done.stdout.splitlines()[1:]


def test_a_job_has_its_workspaces_files_and_needs_a_shared_directory(ours):
    lines = sh(
        ours,
        r"""
        echo installed >/workspace/package; run --wrap 'cat /workspace/package'
        cd /workspace; submit --wrap true; echo $?
        """,
    )
    assert lines[0] == "installed"
    assert "/workspace is not a shared directory; submit from /home/ann" in lines[1]
    assert "`holdfast run`" in lines[1]
    assert lines[2:] == ["1"]


def test_an_option_is_ignored_with_one_notice_or_rejected_before_any_charge(ours):
    lines = sh(
        ours,
        r"""
        submit -J unsupported --hold --wrap true; srun -J unsupported --mpi=pmix true
        sacct -n --name unsupported
        job a.sh <<<'srun --cpu-bind=v true; srun --cpu-bind=v true'
        submit -W -o out --qos=a --mail-type=END --qos=b a.sh >/dev/null
        cat out
        """,
    )
    assert lines == [
        "sbatch: error: option --hold is not supported by Holdfast",
        "srun: error: --mpi=pmix is not supported by Holdfast; start MPI programs with mpirun",
        "sbatch: ignored, because it cannot change the result: --qos, --mail-type",
        "srun: ignored, because it cannot change the result: --cpu-bind",
    ]


def test_the_script_and_the_variables_are_not_stored_in_clear(ours):
    assert sh(ours, "SECRET=$(rev <<<drowssap-a) run --wrap 'echo $SECRET; : a-script'") == ["a-password"]
    cluster = ours.cluster
    cluster.ok("cluster", "backup", backup := cluster.root / "backup")
    stored = [path for node in cluster.nodes for path in node.data.rglob("*") if path.is_file()]
    for path in [backup, *(path for path in stored if "executor" not in path.parts)]:
        assert b"a-password" not in read(path), path


def test_a_jobs_token_submits_and_ends_with_the_job(ours):
    lines = sh(
        ours,
        r"""
        run --wrap 'echo $HOLDFAST_TOKEN >token; squeue -h -j $SLURM_JOB_ID -o %T
            holdfast volume create other 2>/dev/null; echo $?; holdfast release login 2>/dev/null || echo denied'
        HOLDFAST_TOKEN=$(<token) squeue 2>/dev/null; echo $?
        job a.sh <<<$'#HOLDFAST --no-submit\nsrun echo ${HOLDFAST_TOKEN-none}; squeue'; run a.sh
        """,
    )
    assert lines[:6] == ["RUNNING", "77", "denied", "1", "sbatch exited with 1", "none"]
    assert "has no token" in lines[6]


def test_a_jobs_token_controls_only_its_own_project(ours):
    script = r"""
        other=$(submit -A one hold); await 'test -e job.ready'
        run -A two --wrap "for command in scancel 'scontrol requeue' 'scancel -s USR1'; do
            \$command $other 2>/dev/null; echo \$?; done"
        scancel --me -p '' 2>/dev/null; scontrol requeue '' 2>/dev/null
        fields $other JobState Restarts; scancel $other
    """
    assert sh(ours, script) == ["1", "1", "1", "JobState=RUNNING Restarts=0"]


def test_a_step_fails_if_its_agent_cannot_start_a_task(ours):
    script = r"""
        run --wrap 'prlimit --pid $PPID --nofile=40:40; srun -O -n30 sleep 1 2>/dev/null || echo failed'
    """
    assert sh(ours, script) == ["failed"]


def test_a_login_shell_has_the_commands_and_exported_functions(ours):
    script = r"""
        greet() { echo hello; }; export -f greet; echo 'echo sourced' >own
        printf '#!/bin/bash -l\nsrun bash -c greet' >a.sh
        run a.sh; BASH_ENV=$PWD/own run a.sh | uniq
    """
    assert sh(ours, script) == ["hello", "sourced", "hello"]


def test_a_script_that_carries_on_after_an_oom_kill_is_out_of_memory(ours):
    script = r"""
        id=$(submit --mem=200M -o out --wrap 'head -c 600M /dev/zero | tail; echo after'); ended $id
        grep -c oom-kill out; acct $id
    """
    assert sh(ours, script) == ["1", "OUT_OF_MEMORY|0:125"]


def test_a_shared_checkpoint_directory_keeps_its_files(ours):
    script = r"""
        mkdir state; echo old >state/a; job a.sh <<<$'#HOLDFAST --checkpoint-dir state\ncp state/a state/b'
        run -J kept a.sh 2>/dev/null; cat state/b; squeue -h -t all -u ann -n kept -o %T
    """
    assert sh(ours, script) == ["old", "COMPLETED"]


def test_a_job_and_its_steps_run_in_a_container_image(ours, image_archive):
    def ann(*args):
        return ours.cluster.ok(*args, env=ours.env)

    ann("workspace", "create", "small", "1xh100", "--image", f"oci-archive:{image_archive}", "--yes")
    ann("exec", "small", "sh", "-c", "echo in the image >/marker")
    ann("workspace", "stop", "small")
    ann("image", "create", "small", "marked")
    script = r"""
        run -N2 --container-image=marked --wrap 'srun -l --container-image=marked cat /marker | sort
            srun --container-image=other true; echo $?'
        srun -Q --container-image=marked --container-workdir=/bin pwd
        srun -Q --container-image=marked --container-mounts=$PWD:/code true 2>&1 | cut -d ';' -f 1
    """
    moved = "srun: error: --container-mounts cannot move a directory of a shared volume"
    assert sh(ours, script) == ["0: in the image", "1: in the image", "1", "/bin", moved]


def test_a_step_that_loses_output_runs_on_and_fails(ours):
    script = r"""
        submit -W -o out --wrap 'srun sh -c "seq 100000; touch finished" >/dev/full; echo $?
            srun -O -n2 -o /dev/full printf unfinished; echo $?' >/dev/null
        cat out; ls finished
    """
    error = "srun: error: cannot write the output: No space left on device (os error 28)"
    assert sh(ours, script) == [error, "1", error, "1", "finished"]


def test_a_terminal_opens_on_a_named_node_of_a_running_job(ours):
    script = r"""
        id=$(submit -N2 hold); await 'test -e job.ready'
        srun --jobid=$id --overlap --pty -w n2 bash -c 'test -t 0 && hostname; exit 3' </dev/null; echo $?; scancel $id
    """
    assert sh(ours, script) == ["n2", "3"]


def test_an_account_is_a_project_and_a_partition_an_alias(ours):
    ours.cluster.ok("slurm", "partition", "create", "gpu_p5", "a100,h100")
    try:
        [job] = sh(ours, "submit -W -p gpu_p5 -A six@gpu --wrap true")
        assert sh(ours, f"acct {job} Partition,Account,State") == ["gpu_p5|six-gpu|COMPLETED"]
    finally:
        ours.cluster.ok("slurm", "partition", "delete", "gpu_p5")
    assert ours.cluster.json("show", job)["project"] == "six-gpu"


def test_a_holdfast_line_protects_a_directory_through_the_loss_of_a_node(ours):
    script = r"""
        job a.sh <<'END'
        #HOLDFAST --checkpoint-dir /tmp/state -e GREETING=hello
        [[ $SLURM_RESTART_COUNT ]] && exec cat /tmp/state/model.pt
        echo $GREETING >/tmp/state/model.pt; exec ./hold
        END
        GREETING=overridden submit -o out a.sh
    """
    [job], cluster = sh(ours, script, "protected"), ours.cluster
    wait(lambda: cluster.json("show", job).get("failover", {}).get("zones", 0) > 1, "a replicated checkpoint")
    ours.lose_node(cluster.node_of(job).name)
    assert sh(ours, f"ended {job}; show out; acct {job}", "protected") == ["hello", "COMPLETED|0:0"]


def test_a_job_without_requeue_ends_with_its_node(ours):
    [job] = sh(ours, "submit -N2 --no-requeue --wrap 'srun ./hold'; await 'test -e job.ready'")
    ours.lose_node("n2")
    assert sh(ours, f"ended {job}; acct {job} State") == ["NODE_FAIL"]


def test_an_allocation_ends_with_its_client(ours):
    script = r"""
        for signal in TERM KILL STOP; do
            srun -Q "${ONE[@]}" bash -c "echo \$SLURM_JOB_ID >$signal; exec ./hold $signal" &>/dev/null & client=$!
            await "test -e $signal.ready"; disown; kill -$signal $client
        done
        # A client that is alive keeps its job, even if nothing reads its output.
        srun -Q "${ONE[@]}" head -c 20M /dev/zero | { ended $(<STOP); sleep 15; wc -c; }
        for signal in TERM KILL STOP; do acct $(<$signal) State; done; kill -KILL $client
    """
    assert sh(ours, script, timeout=300) == [str(20 << 20), "CANCELLED by <uid>", "FAILED", "FAILED"]


def test_a_step_outside_its_job_may_be_large_and_slow_to_stop(ours):
    script = r"""
        srun -Q "${ONE[@]}" sh -c 'echo $#' - $(seq -f %0100.0f 12000)
        job slow <<<'trap "sleep 18; echo saved; exit 7" TERM; echo $SLURM_JOB_ID >id; ./hold & wait'
        srun -Q "${ONE[@]}" ./slow 2>/dev/null & await 'test -e job.ready'; scancel $(<id); wait $!; echo $?
    """
    assert sh(ours, script) == ["12000", "saved", "7"]


def test_a_requeued_job_gets_its_signal_although_a_terminal_is_open(ours):
    script = r"""
        id=$(submit --signal=B:USR1@60 --wrap 'exec ./listen job'); await 'test -e job.ready'
        srun --jobid=$id --overlap --pty ./listen terminal </dev/null &>/dev/null & await 'test -e terminal.ready'
        scontrol requeue $id; await 'test -s job.signals'; head -1 job.signals; touch stop; scancel $id
    """
    assert sh(ours, script) == ["USR1"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_clients_and_exit_codes_survive_a_restart_of_every_daemon(ours, number):
    script = r"""
        job copy <<<'touch $1.ready; cat; exit 3'
        slowly() { until [[ -e stop ]]; do head -c 20000 /dev/urandom; sleep 0.1; done | tee $1.in; }
        slowly pipe | srun -Q "${ONE[@]}" ./copy pipe >pipe.out & pipe=$!
        slowly step | salloc -Q "${ONE[@]}" srun -Q ./copy step >step.out & step=$!
        { await 'test -e stop'; echo 'exit $kept'; } |
            srun -Q "${ONE[@]}" --pty env kept=4 bash -c 'touch pty.ready; exec bash' >/dev/null & pty=$!
        id=$(submit --wrap 'touch batch.ready; until test -e fail; do sleep 0.1; done; exit 5')
        for name in pipe step pty batch; do await "test -e $name.ready"; done
        touch all.ready
        for client in $pipe $step $pty; do wait $client; echo $?; done
        cmp pipe.in pipe.out; cmp step.in step.out
        ended $id; acct $id; fields $id Restarts
    """
    # The script runs apart from this connection, which a restart of the login node ends.
    directory = f"restart-{number.name}"
    text = shlex.quote(PRELUDE + dedent(script) + "touch finished")
    sh(ours, f"setsid bash -c {text} &>result </dev/null & await 'test -e all.ready'", directory)
    for node in ours.cluster.nodes:
        node.stop(number)
        node.start()
    sh(ours, "touch fail stop; await 'test -e finished'", directory)
    assert sh(ours, "show result | tail -n +2", directory) == ["3", "3", "4", "FAILED|5:0", "Restarts=0"]


def test_a_job_that_fails_while_its_daemon_is_down_has_failed(ours):
    script = r"""
        submit -w n1 --wrap 'touch job.ready; sleep 3; exit 5'; await 'test -e job.ready'
    """
    [job] = sh(ours, script)
    (node := ours.cluster.node_of(job)).stop()
    wait(lambda: not node.workload_pids(), "the job's exit")
    node.start()
    assert sh(ours, f"ended {job}; acct {job}; fields {job} Restarts") == ["FAILED|5:0", "Restarts=0"]


def test_an_interrupt_ends_a_step_whose_input_is_full(ours):
    script = r"""
        id=$(submit hold); await 'test -e job.ready'
        yes | srun --jobid=$id --overlap bash -c 'echo $$ >pid; exec ./hold step' & client=$!
        await 'test -e step.ready'; kill $client; wait $client; echo $?
        await "! srun --jobid=$id --overlap test -e /proc/$(<pid) 2>/dev/null"
        srun --jobid=$id --overlap yes | head -1; scancel $id
    """
    assert sh(ours, script) == ["143", "y"]


def test_half_of_a_large_array_is_cancelled_at_once(ours):
    script = r"""
        id=$(submit --begin=now+1hour --array=0-49999 hold)
        scancel "${id}_[1-49999:2]" "${id}_[10-49989]"; squeue -h -j $id -o %K; echo $id
    """
    left, array = sh(ours, script)
    assert left == "0,2,4,6,8,49990,49992,49994,49996,49998"
    assert ours.cluster.ok("--json", "events", "--lease", array).count("skipped") < 10
    ours.cluster.ok("release", array)


def test_links_never_hide_another_slurm(trusted):
    cluster = trusted.cluster
    (other := cluster.root / "other").mkdir()
    (other / "squeue").touch()
    for directory in (other, cluster.root / "first"):
        done = cluster.cli("slurm", "install", directory, env={"PATH": f"{cluster.root}/first:{other}"})
        assert (done.returncode, f"{other}/squeue" in done.stderr) == (65, True)
    assert json.loads(cluster.ok("--json", "slurm", "install", cluster.root / "bin"))["commands"]
    # A link's arguments are never those of the binary's internal commands.
    assert sh(trusted, "job trainer <<<'echo mine'; PATH=.:$PATH srun -Q trainer") == ["mine"]


def test_nodes_whose_names_do_not_resolve_go_by_their_addresses(trusted):
    script = r"""
        run -N2 --wrap 'for node in $(scontrol show hostnames); do srun -w $node ./vars SLURMD_NODENAME; done'
        id=$(submit -N2 hold); await 'test -e job.ready'; srun --jobid=$id -w n1 ./vars HOLDFAST_RANK
        srun -Q -w n1 echo alone
    """
    assert sh(trusted, script) == ["SLURMD_NODENAME=127.0.0.1", "SLURMD_NODENAME=127.0.0.2", "HOLDFAST_RANK=1", "alone"]
