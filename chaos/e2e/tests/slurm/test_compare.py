"""Each scenario prints a transcript on real Slurm and on Holdfast, and the two must be equal.

Only stdout is compared. prelude.sh has the scenarios' shell functions. SLURM_TRANSCRIPTS names a file to which real
Slurm's transcripts are appended.
"""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

import pytest

from transcripts import normalise

PRELUDE = (Path(__file__).parent / "prelude.sh").read_text()
# Besides the slow ones. Each holds at most two GPUs while it waits for another, so they cannot deadlock.
LANES = 3
SECONDS_MAX = 300

JOB = """SLURM_JOB_ID SLURM_JOBID SLURM_JOB_NAME SLURM_JOB_PARTITION SLURM_JOB_USER SLURM_SUBMIT_DIR SLURM_JOB_NODELIST
    SLURM_NODELIST SLURM_JOB_NUM_NODES SLURM_NNODES SLURM_NTASKS SLURM_NPROCS SLURM_NTASKS_PER_NODE SLURM_TASKS_PER_NODE
    SLURM_CPUS_PER_TASK SLURM_CPUS_ON_NODE SLURM_JOB_CPUS_PER_NODE SLURM_GPUS_ON_NODE SLURM_PROCID SLURM_LOCALID
    SLURM_NODEID SLURMD_NODENAME SLURM_RESTART_COUNT SLURM_ARRAY_JOB_ID SLURM_ARRAY_TASK_ID SLURM_STEP_ID"""
STEP = """SLURM_STEPID SLURM_STEP_NODELIST SLURM_STEP_NUM_NODES SLURM_STEP_NUM_TASKS SLURM_STEP_TASKS_PER_NODE
    SLURM_GTIDS"""
NAMES = f"export JOB='{' '.join(JOB.split())}' STEP='{' '.join(STEP.split())}'\n"


@dataclass
class Scenario:
    script: str
    # Lines that real Slurm's transcript must have.
    lines: list[str]
    # Waits for a time limit, so it starts first and takes no lane.
    slow: bool = False
    # Needs an empty cluster.
    alone: bool = False


SCENARIOS = {
    # Variables
    "variables_without_options": Scenario(
        r"""
        job plain.sh <<<'./vars $JOB; srun -l ./vars $JOB $STEP'
        id=$(sbatch --parsable plain.sh); ended $id
        # Whether such a job gets a GPU is the site's choice.
        show slurm-$id.out | grep -v GPUS | any_node
        """,
        ["SLURM_JOB_NAME=plain.sh", "SLURM_NTASKS=<unset>", "SLURM_NNODES=1", "0: SLURM_NTASKS=1"],
    ),
    "variables_on_one_node": Scenario(
        r"""
        run -J one -N1 -n2 -c3 --gres=gpu:2 --mem=2G --wrap '
            ./vars $JOB SLURM_MEM_PER_NODE; srun -l -c3 ./vars $JOB $STEP | sort' | any_node
        """,
        ["SLURM_CPUS_ON_NODE=6", "SLURM_GPUS_ON_NODE=2", "SLURM_MEM_PER_NODE=2048", "1: SLURM_LOCALID=1"],
    ),
    "variables_on_two_nodes": Scenario(
        r"""
        run -J two -N2 --ntasks-per-node=2 -c2 --wrap './vars $JOB; srun -l ./vars $JOB $STEP | sort'
        """,
        ["SLURM_JOB_NODELIST=n[1-2]", "SLURM_TASKS_PER_NODE=2(x2)", "3: SLURM_NODEID=1", "2: SLURM_LOCALID=0"],
    ),
    "variables_with_uneven_tasks": Scenario(
        r"""
        run -N2 -n3 --wrap './vars SLURM_NTASKS SLURM_TASKS_PER_NODE SLURM_NTASKS_PER_NODE
            srun -l ./vars SLURM_NODEID SLURM_LOCALID | sort'
        run -N2 --wrap './vars SLURM_NTASKS SLURM_TASKS_PER_NODE; srun -l ./vars SLURM_NTASKS | sort'
        """,
        ["SLURM_TASKS_PER_NODE=2,1", "2: SLURM_NODEID=1", "1: SLURM_NTASKS=2"],
    ),
    "variables_of_each_gpu_option": Scenario(
        r"""
        for options in --gres=gpu:h100:2 --gpus=2 --gpus-per-node=h100:2 '-n2 --gpus-per-task=1'; do
            echo "$options"
            sbatch --wait -N1 -c1 -t10 --mem-per-cpu=500 -o out $options --wrap '
                ./vars SLURM_GPUS SLURM_GPUS_PER_NODE SLURM_GPUS_PER_TASK SLURM_GPUS_ON_NODE SLURM_MEM_PER_CPU
                srun -l bash -c "tr , \"\n\" <<<\$CUDA_VISIBLE_DEVICES | wc -l" | sort' >&2
            show out
        done
        """,
        ["SLURM_GPUS=2", "SLURM_GPUS_PER_NODE=h100:2", "SLURM_GPUS_PER_TASK=1", "0: 2", "1: 1"],
    ),
    "variables_of_an_array": Scenario(
        r"""
        id=$(submit --array=2-8:3 -o %a.out --wrap 'echo $SLURM_JOB_ID >>ids
            ./vars SLURM_ARRAY_JOB_ID SLURM_ARRAY_TASK_ID SLURM_ARRAY_TASK_COUNT SLURM_ARRAY_TASK_MIN \
                SLURM_ARRAY_TASK_MAX SLURM_ARRAY_TASK_STEP
            srun ./vars SLURM_ARRAY_TASK_ID')
        ended $id; echo $id; show 2.out 5.out 8.out
        echo "$(sort -u ids | wc -l) job IDs"
        """,
        ["SLURM_ARRAY_JOB_ID=<job1>", "SLURM_ARRAY_TASK_ID=5", "SLURM_ARRAY_TASK_STEP=3", "3 job IDs"],
    ),
    # Directives
    "directives": Scenario(
        r"""
        job a.sh <<'END'
        # A comment and an empty line do not end the directives.

        #SBATCH --job-name="two words"   # a comment
        #SBATCH -N 1 --ntasks 2
        ##SBATCH --ntasks=3
        # SBATCH --ntasks=4
          #SBATCH --ntasks=5
        #SBATCH -c1
        #SBATCH	--cpus-per-task=2
        #SBATCH --gres=gpu:1 --time=10
        #SBATCH --output='$HOME #1.out'
        ./vars SLURM_JOB_NAME SLURM_NTASKS SLURM_CPUS_PER_TASK
        #SBATCH --ntasks=6
        #SBATCH --no-such-option
        END
        sbatch --wait a.sh; show '$HOME #1.out'
        """,
        ["Submitted batch job <job1>", "SLURM_JOB_NAME=two words", "SLURM_NTASKS=2", "SLURM_CPUS_PER_TASK=2"],
    ),
    "precedence_of_options": Scenario(
        r"""
        job a.sh <<'END'
        #SBATCH -J directive
        echo $SLURM_JOB_NAME
        END
        run a.sh
        SBATCH_JOB_NAME=variable run a.sh
        SBATCH_JOB_NAME=variable run --job-name flag a.sh
        run --job-n=abbreviated a.sh
        """,
        ["directive", "variable", "flag", "abbreviated"],
    ),
    "time_formats": Scenario(
        r"""
        for limit in 5 5:30 1:02:00 1-2 1-2:03 1-2:03:00; do
            id=$(submit --begin=now+1hour --time=$limit --wrap true)
            echo "$limit $(squeue -h -j $id -o %l) $(fields $id TimeLimit)"
            scancel $id
        done
        """,
        ["5:30 6:00 TimeLimit=00:06:00", "1-2 1-02:00:00 TimeLimit=1-02:00:00"],
    ),
    "script_sources": Scenario(
        r"""
        job a.sh <<<'printf "[%s]" $SLURM_JOB_NAME "$@"; echo'
        run a.sh first 'two words' --ntasks=2 ''
        run <<<$'#!/bin/bash\n#SBATCH -J piped\necho $SLURM_JOB_NAME'
        run --wrap 'echo $SLURM_JOB_NAME $((1 + 2)) | tr a-z A-Z'
        printf '#!/bin/cat\nany interpreter\n' >cat.sh; run cat.sh
        """,
        ["[a.sh][first][two words][--ntasks=2][]", "piped", "WRAP 3", "any interpreter"],
    ),
    "script_is_copied_at_submission": Scenario(
        r"""
        first=$(submit hold)
        job a.sh <<<'echo original'
        id=$(submit -d afterany:$first -o out a.sh)
        job a.sh <<<'echo edited'
        touch stop; ended $id; show out
        """,
        ["original"],
    ),
    "bad_scripts": Scenario(
        r"""
        printf '#!/bin/bash\r\ntrue\r\n' >crlf.sh; echo true >bare.sh; touch empty.sh
        job unknown.sh <<<'#SBATCH --no-such-option'
        for script in crlf.sh bare.sh empty.sh missing.sh unknown.sh; do status submit $script; done
        status submit --wrap true hold
        """,
        ["submit crlf.sh -> 1", "submit bare.sh -> 1"],
    ),
    "export": Scenario(
        r"""
        export A=outer B=$'two\nlines' C=third
        for export in ALL NONE A,C=given ALL,C=given; do
            echo "--export=$export"
            run --export=$export --wrap './vars A B C SLURM_EXPORT_ENV SLURM_JOB_NAME'
        done
        run --wrap 'export D=inner; srun ./vars A D; srun --export=NONE ./vars A D; srun --export=ALL,E=e ./vars A E'
        """,
        ["A=outer", "A=<unset>", "C=given", "SLURM_EXPORT_ENV=NONE", "D=inner", "E=e"],
    ),
    # Files
    "file_name_patterns": Scenario(
        r"""
        mkdir out
        for pattern in j.%j J.%J A.%A x.%x u.%u N.%N n.%n t.%t s.%s percent.%%j padded.%3t; do
            ids+=($(submit -J name -o "out/$pattern" --wrap true))
        done
        ids+=($(submit -o %9j.wide --wrap true) $(submit -o a.%a --wrap true))
        ids+=($(submit --array=7 -o out/array.%A_%a.%3a --wrap true))
        ended ${ids[@]}
        printf '%s\n' ${ids[@]}; ls out | any_node
        [[ -e $(printf %09d ${ids[11]}).wide ]] && echo 'nine digits'
        [[ -e a.4294967294 ]] && echo '%a outside an array is NO_VAL'
        """,
        ["j.<job1>", "x.name", "u.<user>", "percent.%j", "array.<job14>_7.007", "nine digits"],
    ),
    "default_file_names": Scenario(
        r"""
        id=$(submit --wrap 'echo out; echo err >&2'); array=$(submit --array=0-1 --wrap 'echo task')
        ended $id $array
        grep . slurm-$id.out slurm-${array}_*.out; ls slurm-* | wc -l
        """,
        ["slurm-<job1>.out:err", "slurm-<job2>_1.out:task", "3"],
    ),
    "error_input_and_open_mode": Scenario(
        r"""
        echo old | tee truncated appended >err; echo input >in
        a=$(submit -o truncated -e err -i in --wrap 'cat; echo error >&2')
        b=$(submit -o appended --open-mode=append --wrap 'cat; echo new')
        ended $a $b; grep . truncated err appended
        """,
        ["truncated:input", "err:error", "appended:old", "appended:new"],
    ),
    "working_directory": Scenario(
        r"""
        mkdir -p sub/deeper
        id=$(submit -D sub -o out --wrap 'pwd; echo $SLURM_SUBMIT_DIR; cd deeper; srun pwd; srun -D .. pwd')
        ended $id; show sub/out; fields $id WorkDir StdOut
        """,
        ["<dir>/sub", "<dir>", "<dir>/sub/deeper"],
    ),
    "output_in_a_missing_directory": Scenario(
        r"""
        id=$(submit -o missing/out --wrap 'touch ran'); ended $id
        acct $id State; status test -e ran
        """,
        ["FAILED", "test -e ran -> 1"],
    ),
    # States and exit codes
    "success": Scenario("outcome $(submit --wrap true)", ["sacct COMPLETED|0:0", "squeue CD COMPLETED"]),
    "failure": Scenario("outcome $(submit --wrap 'exit 3')", ["sacct FAILED|3:0", "squeue F FAILED"]),
    "death_by_signal": Scenario(
        r"""
        outcome $(submit --wrap 'kill -KILL $$')
        outcome $(submit --wrap 'kill -USR1 $$')
        """,
        ["scontrol JobState=FAILED ExitCode=0:9"],
    ),
    "timeout": Scenario(
        r"""
        plain=$(submit --time=1 hold)
        stubborn=$(sbatch --parsable -c1 --time=1 listen batch)
        outcome $plain
        await 'grep -qs TERM batch.signals'; touch stop; ended $stubborn; acct $stubborn State
        """,
        ["sacct TIMEOUT|0:0", "squeue TO TIMEOUT", "TIMEOUT"],
        slow=True,
    ),
    "wait_and_parsable": Scenario(
        r"""
        sbatch "${ONE[@]}" --wrap true; sbatch "${ONE[@]}" --parsable --wrap true; sbatch "${ONE[@]}" -Q --wrap true
        status submit --wait --wrap 'exit 3'
        status submit --wait --wrap 'kill -KILL $$'
        status submit --wait --array=1,4,2 --wrap 'exit $SLURM_ARRAY_TASK_ID'
        status submit --test-only --wrap true
        """,
        ["Submitted batch job <job1>", "<job2>", "submit --wait --wrap exit 3 -> 3"],
    ),
    # scancel
    "cancel_pending": Scenario(
        r"""
        id=$(submit --begin=now+1hour --wrap true); scancel $id; outcome $id
        acct $id NodeList,Elapsed; status test -e slurm-$id.out
        """,
        ["sacct CANCELLED by <uid>|0:0", "squeue CA CANCELLED"],
    ),
    "cancel_running": Scenario(
        r"""
        id=$(submit hold); await 'test -e job.ready'; scancel $id; outcome $id
        scancel $id; echo "again: $?"
        """,
        ["sacct CANCELLED by <uid>|0:0", "scontrol JobState=CANCELLED ExitCode=0:15", "again: 0"],
    ),
    "cancel_sends_sigterm": Scenario(
        r"""
        job a.sh <<<'srun ./listen task & exec ./listen batch'
        id=$(submit a.sh); await 'test -e task.ready -a -e batch.ready'; scancel $id
        await 'test -s task.signals -a -s batch.signals'; touch stop; ended $id
        grep . *.signals | uniq; acct $id State
        """,
        ["batch.signals:TERM", "task.signals:TERM", "CANCELLED by <uid>"],
    ),
    **{
        f"cancel_signal_{name}": Scenario(
            rf"""
            job a.sh <<<'srun ./listen task & exec ./listen batch'
            id=$(submit a.sh); await 'test -e task.ready -a -e batch.ready'
            scancel --signal=USR1 {flag} $id; await 'grep -q . *.signals'
            # The signal needs this long to reach a process that should not get it.
            sleep 2; grep . *.signals | uniq; squeue -h -j $id -o %T; touch stop; ended $id
            """,
            [*(f"{process}.signals:USR1" for process in reached), "RUNNING"],
        )
        for name, flag, reached in [
            ("to_steps", "", ["task"]),
            ("to_batch", "--batch", ["batch"]),
            ("to_all", "--full", ["batch", "task"]),
        ]
    },
    "cancel_by_name_and_range": Scenario(
        r"""
        later() { submit --begin=now+1hour "$@" --wrap true; }
        a=$(later -J doomed) b=$(later -J doomed) c=$(later -J spared) array=$(later --array=0-5)
        scancel --name=doomed; squeue -h -t all -j $a,$b,$c -o '%j %T' | sort
        scancel "${array}_[1-3]" ${array}_5; squeue -h -r -j $array -o '%i %T'
        scancel $c $array; squeue -h -j $c,$array | wc -l
        """,
        ["doomed CANCELLED", "spared PENDING", "<job1>_4 PENDING", "0"],
    ),
    "cancel_by_user": Scenario(
        r"""
        a=$(submit hold) b=$(submit --begin=now+1hour hold); await 'test -e job.ready'
        scancel -u $(id -un) --state=PENDING
        ended $b; squeue -h --me -o %T
        scancel -u $(id -un); ended $a; acct $a,$b State
        """,
        ["RUNNING", "CANCELLED by <uid>"],
        alone=True,
    ),
    # Requeue and warnings
    "requeue": Scenario(
        r"""
        job a.sh <<'END'
        echo "$SLURM_JOB_ID restart ${SLURM_RESTART_COUNT-<unset>}"
        [[ $SLURM_RESTART_COUNT ]] || exec ./hold $1
        END
        a=$(submit -o default a.sh a) b=$(submit -o appended --open-mode=append a.sh b)
        await 'test -e a.ready -a -e b.ready'; scontrol requeue $a; scontrol requeue $b
        await 'grep -q "restart 1" default'; outcome $a; ended $b
        echo default; show default; echo appended; show appended; fields $a Restarts Requeue
        """,
        ["<job1> restart 1", "<job2> restart <unset>", "<job2> restart 1", "Restarts=1 Requeue=1"],
    ),
    "requeue_from_inside": Scenario(
        r"""
        job a.sh <<'END'
        srun ./vars SLURM_RESTART_COUNT SLURM_ARRAY_TASK_ID
        ((SLURM_RESTART_COUNT == 2)) && exec touch done
        scontrol requeue ${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID; exec ./hold
        END
        id=$(submit --array=4 --requeue --open-mode=append -o out a.sh); await 'test -e done'; ended $id
        show out; acct $id JobID,State
        """,
        ["SLURM_RESTART_COUNT=2", "<job1>_4|COMPLETED"],
    ),
    "no_requeue": Scenario(
        r"""
        id=$(submit --no-requeue hold); await 'test -e job.ready'
        scontrol requeue $id; echo "requeue: $?"; touch stop; outcome $id; fields $id Restarts Requeue
        """,
        ["requeue: 1", "Restarts=0 Requeue=0"],
    ),
    **{
        f"warning_signal_{name}": Scenario(
            rf"""
            job a.sh <<<'srun ./listen task & exec ./listen batch'
            id=$(sbatch --parsable -c1 --time=2 --signal={signal} a.sh); await 'grep -qs . *.signals'
            sleep 2; grep . *.signals; touch stop; outcome $id
            """,
            [f"{reached}.signals:USR1", "sacct COMPLETED|0:0"],
            slow=True,
        )
        for name, signal, reached in [("to_steps", "USR1@45", "task"), ("to_batch", "B:USR1@45", "batch")]
    },
    # Arrays and dependencies
    "array_ranges": Scenario(
        r"""
        for range in 3 0-2 1-7:3 1,5-6,9; do
            id=$(submit --array=$range --wrap "echo \$SLURM_ARRAY_TASK_ID >>$range.tasks"); ended $id
            echo "$range: $(sort -n $range.tasks | xargs)"
        done
        for range in 5-1 x 1-; do status submit --array=$range --wrap true; done
        """,
        ["1-7:3: 1 4 7", "1,5-6,9: 1 5 6 9"],
    ),
    "array_with_a_limit": Scenario(
        r"""
        id=$(submit --array=0-4%2 --wrap './hold $SLURM_ARRAY_TASK_ID; exit $((SLURM_ARRAY_TASK_ID == 3))')
        await 'test -e 0.ready -a -e 1.ready'
        await '[[ $(acct $id State | sort | xargs) == "PENDING RUNNING RUNNING" ]]'
        squeue -h -j $id -o '%i %F %K %t' | sort; echo each; squeue -h -r -j $id -o '%i %t' | sort
        echo one; squeue -h -j ${id}_1 -o '%i %t'; fields ${id}_1 ArrayJobId ArrayTaskId JobState
        echo sacct; acct $id JobID,State | sort
        touch stop; ended $id; await '[[ $(acct $id JobID | grep -c "_[0-4]$") == 5 ]]'
        acct $id JobID,State,ExitCode | sort; echo one; acct ${id}_3 JobID,State
        """,
        ["<job1>_[2-4%2] <job1> 2-4%2 PD", "<job1>_[2-4%2]|PENDING", "<job1>_3|FAILED|1:0"],
    ),
    "dependencies": Scenario(
        r"""
        good=$(submit hold) bad=$(submit --wrap './hold; exit 1')
        after() { submit --kill-on-invalid-dep=yes --dependency=$1 --wrap true; }
        ids=($(after afterok:$good) $(after afterany:$bad) $(after afternotok:$bad) $(after afterok:$good,afterany:$bad)
            $(after afterok:$good:$bad) $(after afternotok:$good))
        await '[[ $(squeue -h -j $ids -o %r) == Dependency ]]'; squeue -h -j $ids -o '%T %r'
        touch stop; ended ${ids[@]}
        for id in ${ids[@]}; do acct $id State; done | xargs
        """,
        ["PENDING Dependency", "COMPLETED COMPLETED COMPLETED COMPLETED CANCELLED CANCELLED"],
    ),
    "dependency_on_an_array": Scenario(
        r"""
        array=$(submit --array=0-2 --wrap 'sleep $SLURM_ARRAY_TASK_ID; touch $SLURM_ARRAY_TASK_ID.done')
        run --dependency=afterok:$array --wrap 'echo *.done'
        """,
        ["0.done 1.done 2.done"],
    ),
    "singleton": Scenario(
        r"""
        for n in 1 2 3; do
            id=$(submit -J single -d singleton --wrap "echo start $n >>log; sleep 1; echo end $n >>log")
        done
        ended $id; xargs <log
        """,
        ["start 1 end 1 start 2 end 2 start 3 end 3"],
    ),
    "begin": Scenario(
        r"""
        before=$(date +%s); id=$(submit --begin=now+8 -o out --wrap 'date +%s')
        squeue -h -j $id -o '%T %r'; ended $id
        (($(<out) >= before + 8)) && echo 'not early'
        """,
        ["PENDING BeginTime", "not early"],
    ),
    "exclusive": Scenario(
        r"""
        id=$(submit -N2 --exclusive -o out --wrap './vars SLURM_GPUS_ON_NODE; ./hold'); await 'test -e job.ready'
        other=$(submit --wrap true); sleep 3; squeue -h -j $other -o %T
        touch stop; ended $id $other; show out; acct $other
        """,
        ["PENDING", "SLURM_GPUS_ON_NODE=4", "COMPLETED|0:0"],
        alone=True,
    ),
    "named_nodes": Scenario(
        r"""
        for option in --nodelist=n1 --nodelist=n2 --exclude=n1 --exclude=n2; do
            echo "$option $(run $option --wrap './vars SLURMD_NODENAME')"
        done
        """,
        ["--nodelist=n2 SLURMD_NODENAME=n2", "--exclude=n2 SLURMD_NODENAME=n1"],
    ),
    "nested_sbatch": Scenario(
        r"""
        job outer.sh <<'END'
        export FROM=outer
        sbatch --parsable -J inner -o inner.out --gres=gpu:1 -c1 -t10 -d afterok:$SLURM_JOB_ID \
            --wrap './vars FROM SLURM_JOB_ID SLURM_JOB_NAME SLURM_NNODES SLURM_SUBMIT_DIR' >inner.id
        END
        id=$(submit -N2 outer.sh); ended $id; ended $(<inner.id); echo $id $(<inner.id); show inner.out
        """,
        ["FROM=outer", "SLURM_JOB_ID=<job2>", "SLURM_JOB_NAME=inner", "SLURM_NNODES=1"],
    ),
    # srun in a job
    "srun_placement": Scenario(
        r"""
        job where <<<'echo $SLURMD_NODENAME step $SLURM_STEP_ID task $SLURM_PROCID/$SLURM_NTASKS node $SLURM_NODEID'
        job a.sh <<'END'
        for options in '' -n2 '-N2 -n3' '-N1 -n2 -w n1' '-N1 -n1 -w n2' '-n2 --ntasks-per-node=1' '-N1 -n1 -x n1'; do
            echo "srun $options"; srun $options ./where | sort
        done
        for options in -n5 -N3; do srun $options true 2>/dev/null; echo "$options -> $?"; done
        END
        run -N2 -n4 --ntasks-per-node=2 a.sh
        """,
        ["n2 step 0 task 3/4 node 1", "n2 step 4 task 0/1 node 0", "-N3 -> 1"],
    ),
    "srun_output": Scenario(
        r"""
        job say <<<'echo out $SLURM_PROCID; echo err $SLURM_PROCID >&2'
        job a.sh <<'END'
        srun -l ./say 2>err | sort; sort err
        srun --unbuffered -o task.%j.%t.out -e task.%j.%t.err ./say
        srun -o step.%J.%s.%N.%n.%2t ./say
        srun -o merged ./say
        END
        run -N2 --ntasks-per-node=1 a.sh; grep . task.* step.*; sort merged
        """,
        ["1: out 1", "1: err 1", "task.<job1>.1.err:err 1", "step.<job1>.2.2.n2.1.01:out 1"],
    ),
    # As submitit does.
    "srun_inherits_open_mode": Scenario(
        r"""
        run --open-mode=append --wrap 'echo batch; srun -o run.out echo task; echo batch again'
        run --wrap 'echo old >task.out; srun -o task.out echo new; cat task.out'
        """,
        ["batch", "task", "batch again", "new"],
    ),
    # As in a job of Snakemake, which unsets most of them.
    "srun_with_few_variables": Scenario(
        r"""
        job a.sh <<'END'
        id=$SLURM_JOB_ID; unset ${!SLURM_*}
        SLURM_JOB_ID=$id srun -n1 --cpu-bind=q --cpus-per-task=1 --gpus=1 --nodes=1 ./vars SLURM_JOB_ID SLURM_STEP_ID
        echo $id
        END
        run a.sh
        """,
        ["SLURM_JOB_ID=<job1>", "SLURM_STEP_ID=0", "<job1>"],
    ),
    "srun_steps_at_once": Scenario(
        r"""
        job meet <<<'touch $1.here; until [[ $(echo *.here) == "a.here b.here c.here" ]]; do sleep 0.2; done; exit $2'
        job a.sh <<'END'
        srun --overlap -N1 -n1 -w n1 ./meet a 0 & a=$!
        srun --overlap -N1 -n1 -w n2 ./meet b 4 & b=$!
        srun --overlap -N1 -n1 -w n2 ./meet c 5 & c=$!
        for step in $a $b $c; do wait $step; echo "exit $?"; done
        END
        run -N2 --ntasks-per-node=2 a.sh
        """,
        ["exit 0", "exit 4", "exit 5"],
    ),
    "srun_exit_codes": Scenario(
        r"""
        job a.sh <<'END'
        srun bash -c 'exit $((SLURM_PROCID == 1 ? 7 : SLURM_PROCID))'; echo "highest $?"
        srun bash -c '((SLURM_PROCID == 2)) && kill -KILL $$; sleep 1; echo survived'; echo "killed $?"
        srun ./missing 2>/dev/null; echo "missing $?"
        touch plain; srun ./plain 2>/dev/null; echo "not executable $?"
        END
        run -N2 --ntasks-per-node=2 a.sh
        outcome $(submit --wrap 'srun false; true')
        """,
        ["highest 7", "survived", "killed 137", "missing 2", "sacct COMPLETED|0:0"],
    ),
    "srun_kill_on_bad_exit": Scenario(
        r"""
        job task <<<'((SLURM_PROCID)) && exec ./hold; until [[ -e job.ready ]]; do sleep 0.2; done; exit 3'
        run -N2 --ntasks-per-node=1 --wrap 'srun --kill-on-bad-exit=1 ./task; echo "exit $?"'
        """,
        ["exit 143"],
    ),
    **{
        f"srun_gets_sig{signal.lower()}": Scenario(
            rf"""
            job a.sh <<'END'
            # Otherwise a background command ignores SIGINT.
            set -m
            srun {flag} bash -c 'exec ./listen $SLURM_PROCID' & step=$!
            until [[ -e 0.ready && -e 1.ready ]]; do sleep 0.2; done
            kill -{signal} $step
            until [[ -s 0.signals && -s 1.signals ]] || ! kill -0 $step; do sleep 0.2; done
            touch stop; wait $step; echo "exit $?"
            END
            run -N2 --ntasks-per-node=1 -e /dev/null a.sh; grep . *.signals || echo 'no signal was caught'
            """,
            lines,
        )
        for signal, flag, lines in [
            ("USR1", "", ["1.signals:USR1", "exit 0"]),
            # Without the flag, the first SIGINT only prints the tasks' states.
            ("INT", "--disable-status", ["1.signals:INT"]),
            # srun does not forward SIGTERM, but kills the step.
            ("TERM", "", ["no signal was caught", "exit 137"]),
        ]
    },
    "srun_input": Scenario(
        r"""
        run -N2 --ntasks-per-node=1 --wrap 'printf "a\nb\n" | srun -l cat | sort
            echo c | srun -l --input=none cat; srun -l wc -c | sort'
        """,
        ["0: a", "1: b", "1: 0"],
    ),
    # Outside a job
    "srun_alone": Scenario(
        r"""
        srun "${ONE[@]}" -N2 -l ./vars $JOB $STEP | sort
        echo input | srun "${ONE[@]}" -J alone bash -c 'cat; pwd; echo $SLURM_JOB_ID >id; exit 3'; echo "exit $?"
        outcome $(<id)
        """,
        ["1: SLURM_NODEID=1", "0: SLURM_JOB_NAME=vars", "input", "<dir>", "exit 3", "sacct FAILED|3:0"],
    ),
    "salloc": Scenario(
        r"""
        salloc "${ONE[@]}" -N2 --ntasks-per-node=1 -J shell bash -c 'echo $SLURM_JOB_ID >id
            ./vars SLURM_JOB_ID SLURM_JOB_NAME SLURM_JOB_NODELIST SLURM_NNODES SLURM_NTASKS SLURM_PROCID
            srun -l ./vars SLURMD_NODENAME | sort; exit 3'
        echo "exit $?"; ended $(<id); acct $(<id) State
        """,
        ["SLURM_PROCID=<unset>", "1: SLURMD_NODENAME=n2", "exit 3"],
    ),
    # Queries
    "hostnames": Scenario(
        r"""
        for list in n1 'gpu[08-11,20],login' 'r[1-2]n[1-2]' b,a; do scontrol show hostnames $list | xargs; done
        run -N2 --wrap 'scontrol show hostnames | xargs; scontrol show hostname $SLURM_JOB_NODELIST | head -n1'
        """,
        ["gpu08 gpu09 gpu10 gpu11 gpu20 login", "r1n1 r1n2 r2n1 r2n2", "n1 n2"],
    ),
    "config": Scenario(
        r"""
        scontrol show config | grep -E '^(ClusterName|MaxArraySize|MinJobAge|SLURM_VERSION) ' | sed 's/= .\+/= value/'
        """,
        ["MaxArraySize            = value"],
    ),
    "sinfo": Scenario(
        r"""
        await '[[ $(sinfo -h -o %t) == idle ]]'
        sinfo -o %P; sinfo -h -o '%R %a %D %N %G'; sinfo -h -N -o '%N %t %T'
        # The time limit is the site's choice.
        sinfo | sed -E '2s/^(.{15}).{11}/\1      limit/'
        """,
        ["h100*", "h100 up 2 n[1-2] gpu:h100:4", "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST"],
        alone=True,
    ),
    "squeue": Scenario(
        r"""
        a=$(submit -N2 -J first-of-two hold); await 'test -e job.ready'
        b=$(submit -J second --begin=now+1hour --comment=note hold)
        # The default table cuts the user's name.
        squeue | sed -E "s/ $(id -un | cut -c -8) / $(id -un) /; s/ [0-9]:[0-9]{2} / M:SS /"
        squeue -j $b -o '%i|%A|%j|%u|%P|%t|%T|%M|%l|%D|%C|%N|%R|%r|%k|%V|%Z'
        squeue -j $a -o '[%.6j][%6j][%.12T][%12T]'
        squeue -j $a -O JobID,Name:8,State:.10,NumNodes,NodeList
        for filter in "-j $a,$b" "-u $(id -un)" --me '-t R' --states=pending '-t PD,R' '-n second' '-p h100' '-w n2'; do
            echo "$filter: $(squeue -h $filter -o %j | xargs)"
        done
        scancel $a $b; ended $a $b; squeue
        """,
        ["--me: second first-of-two", "-t R: first-of-two", "[first-][first-][     RUNNING][RUNNING     ]"],
        alone=True,
    ),
    "show_job": Scenario(
        r"""
        id=$(submit -N2 --ntasks-per-node=2 -c2 -J shown --comment=note -o out -e err ./hold); await 'test -e job.ready'
        for name in JobId JobName JobState Reason Partition TimeLimit NodeList BatchHost NumNodes NumCPUs NumTasks \
            CPUs/Task SubmitTime StartTime EndTime Command WorkDir Comment StdIn StdOut StdErr; do
            fields $id $name
        done
        scontrol -o show job $id | wc -l; touch stop; ended $id
        """,
        ["JobState=RUNNING", "NodeList=n[1-2]", "NumCPUs=8", "StdOut=<dir>/out"],
    ),
    "sacct": Scenario(
        r"""
        a=$(submit -N2 -J accounted --wrap true) b=$(submit -J accounted-too --wrap 'exit 2'); ended $a $b
        # Slurm records a short job's end first, and its details up to 5 s later.
        await '[[ $(acct $a,$b JobName | grep -c accounted) == 2 ]]'
        sacct -X -j $a,$b -o JobID,JobName,Partition,State,ExitCode
        sacct -X -j $a -o JobName%12,State%-12,NNodes
        sacct -X -j $a --parsable2 --format=JobID,JobIDRaw,User,NodeList,AllocCPUS,Timelimit,Submit,Start,End,WorkDir
        sacct -X -n -p -j $a -j $b -o jobid,state
        sacct -X -n -P -j $a -o Elapsed,ElapsedRaw | sed -E 's/00:00:[0-9]{2}\|[0-9]+/seconds/'
        for start in now-1hour $(date -d yesterday +%Y-%m-%dT%H:00); do
            sacct -X -n -P --name accounted --starttime $start --endtime now --format=JobIdRaw,State
        done
        sacct -X -n -P --clusters all --name accounted -S now-1hour -o State
        sacct -X -n -P --name accounted,accounted-too -S now-1hour -E now --state=FAILED -o JobName
        sacct -X -j $a | head -n 2
        """,
        ["<job1>|COMPLETED", "<job2>|FAILED|", "seconds", "accounted-too"],
    ),
    "errors": Scenario(
        r"""
        for command in sbatch srun salloc squeue sacct scancel sinfo scontrol; do status $command --no-such-option; done
        for option in --partition=nowhere --gres=gpu:5 --time=soon --nodes=0 --mem=much; do
            status submit $option --wrap true
        done
        status srun --partition=nowhere true
        status squeue -j 999999; status sacct -j 999999; status scancel 999999
        status scontrol show job 999999; status scontrol requeue 999999
        status squeue -j x; status scancel x; status scancel; status sacct -o NoSuchField
        # Snakemake's guess at an account. If it succeeds, Snakemake goes on to sacctmgr.
        status sacct -nu $(id -un) -o Account%256 '|' tail -1
        """,
        ["submit --partition=nowhere --wrap true -> 1", "squeue -j 999999 -> 1", "sacct -j 999999 -> 0"],
    ),
}


@pytest.fixture(scope="module")
def runs(request, real, ours):
    """Starts the selected scenarios on both sites, and maps each name to the two future results."""
    names = [item.callspec.params["name"] for item in request.session.items if item.module is request.module]

    def play(site, name, after=()):
        wait(after)
        return site.sh(PRELUDE + NAMES + dedent(SCENARIOS[name].script), timeout=SECONDS_MAX)

    pools, futures = [], {name: [] for name in names}
    for site in (real, ours):
        pools += (slow := ThreadPoolExecutor(len(names)), lanes := ThreadPoolExecutor(LANES))
        started = []
        for name in sorted(names, key=lambda name: SCENARIOS[name].alone):
            pool = slow if SCENARIOS[name].slow else lanes
            started.append(pool.submit(play, site, name, started[:] if SCENARIOS[name].alone else ()))
            futures[name].append(started[-1])
    yield futures
    for pool in pools:
        pool.shutdown(wait=False, cancel_futures=True)
    for pool in pools:
        pool.shutdown()


@pytest.mark.parametrize("name", SCENARIOS)
def test_same_transcript(runs, name):
    real, ours = (future.result() for future in runs[name])
    print(f"real Slurm's stderr:\n{real.stderr}\nour stderr:\n{ours.stderr}")
    expected, actual = normalise(real.stdout, ours.stdout)
    if path := os.environ.get("SLURM_TRANSCRIPTS"):
        with Path(path).open("a") as file:
            print(f"=== {name}", dedent(SCENARIOS[name].script).strip(), "--- stdout", *expected, sep="\n", file=file)
            print("--- stderr", real.stderr, sep="\n", file=file)
    assert not [line for line in expected if line.startswith("timed out")]
    assert not [line for line in SCENARIOS[name].lines if line not in expected], "\n".join(expected)
    assert "\n".join(actual) == "\n".join(expected)
