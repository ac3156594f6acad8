# shellcheck shell=bash
# Precedes each scenario of test_compare.py, and gives it these functions.

export LC_ALL=C
echo "$(id -un) $PWD"

ONE=(--gres=gpu:1 --cpus-per-task=1 --time=10)
# submit ARGUMENT...: submits with one GPU on each node, and prints the job's ID.
submit() { sbatch --parsable "${ONE[@]}" "$@"; }
# run ARGUMENT...: submits likewise, waits, and prints the job's output.
run() {
    sbatch --wait "${ONE[@]}" --output=run.out "$@" >/dev/null || echo "sbatch exited with $?"
    show run.out
    rm -f run.out
}
# job FILE: writes a Bash script from the input.
job() { { echo '#!/bin/bash' && cat; } >"$1" && chmod +x "$1"; }
# show FILE...: prints files without the scheduler's own messages, whose wording is not compared.
show() { sed -E '/^(slurmstepd|srun|salloc|sbatch)[^ ]*: /d' "$@"; }
# status COMMAND...: prints only a command's exit code.
status() { "$@" >&2; echo "$* -> $?"; }
# A one-node job may run on either node.
any_node() { sed -E 's/\<n[12]\>/nX/g'; }

# await CONDITION: polls a shell command. The scenario fails if it stays false for 150 s.
await() {
    local deadline=$((SECONDS + 150))
    until eval "$1"; do
        ((SECONDS < deadline)) || { echo "timed out: $1"; exit 1; }
        sleep 0.4
    done
}
acct() { sacct -X -n -P -j "$1" -o "${2-State,ExitCode}" | sed -E 's/CANCELLED by [0-9]+/CANCELLED by <uid>/'; }
is_over() {
    [[ -z $(squeue -h -j "$1" 2>/dev/null) ]] &&
        acct "$1" State | awk '/PENDING|RUNNING|REQUEUED/ { live = 1 } END { exit live || !NR }'
}
# ended ID...: waits until the jobs have left the queue, and accounting knows it.
ended() {
    local id
    for id; do await "is_over $id"; done
}
# fields ID NAME...: prints fields of `scontrol show job`.
fields() {
    local name shown
    shown=$(scontrol show job "$1")
    for name in "${@:2}"; do grep -oE "(^| )$name=[^ ]*" <<<"$shown" || echo "no $name"; done | xargs
}
# outcome ID: waits for a job's end, and prints how each command reports it.
outcome() {
    ended "$1"
    echo "sacct $(acct "$1")"
    echo "squeue $(squeue -h -t all -j "$1" -o '%t %T')"
    echo "scontrol $(fields "$1" JobState ExitCode)"
}

job vars <<'END'
for name; do echo "$name=${!name-<unset>}"; done
END
# ./listen NAME: logs signals to NAME.signals until the file `stop` exists. NAME.ready says that it listens.
job listen <<'END'
for signal in USR1 USR2 INT TERM; do trap "echo $signal >>$1.signals" $signal; done
touch "$1.signals" "$1.ready"
until [[ -e stop ]]; do sleep 0.2; done 2>/dev/null
END
# ./hold [NAME]: runs until the file `stop` exists.
job hold <<'END'
touch "${1-job}.ready"
until [[ -e stop ]]; do sleep 0.2; done
END
