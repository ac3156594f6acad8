# shellcheck shell=bash
# Drives a one-node cluster inside the guest. $data is its data directory; $lease and $group belong to the current job.

# is EXPECTED COMMAND...
is() {
    local actual
    actual=$("${@:2}")
    [[ $actual == "$1" ]] || { echo "${*:2}: expected '$1', got '$actual'"; return 1; }
}

eventually() {
    local deadline=$((SECONDS + 120))
    until "$@" >/tmp/last 2>&1; do
        ((SECONDS < deadline)) || { echo "timed out: $*"; cat /tmp/last; return 1; }
        sleep 1
    done
}

node() { holdfast --json nodes | jq -r ".nodes[0] | $1"; }
shown() { holdfast --json show "$lease" | jq -r "$1"; }
run() { holdfast lease 1xh100 --for 30m --yes "$@"; }
scopes() { find /sys/fs/cgroup -name 'holdfast-*.scope' | wc -l; }
unenforced() { node '.host.unenforced_limits // [] | join(" ")'; }

# use_node HOME DATA: selects the credentials and the data directory.
use_node() {
    export HOME=$1
    data=$2
}

# start_daemon init|serve LAUNCHER...: the launcher gets one shell command.
start_daemon() {
    local command="holdfast $1 --data $data --bind 127.0.0.1 --host 127.0.0.1 --simulate 2xh100"
    [[ $1 == serve ]] || rm -rf "$data" "$HOME/.config/holdfast"
    "${@:2}" "echo \$\$ >$HOME/daemon.pid; exec $command >$HOME/daemon.log 2>&1" &
    eventually is 'ready 2' node '"\(.status) \(.devices)"'
}

stop_daemon() {
    local pid
    pid=$(<"$HOME/daemon.pid")
    kill "$pid"
    eventually test ! -e "/proc/$pid"
}

# start_job COMMAND...
start_job() {
    rm -f /var/tmp/job/*
    lease=$(run --detach --memory 64MiB --cpu 2 -- "$@")
    job_advances
    group=$(jq -r .group.seats.freezer.dir "$data/executor/lease-0-${lease#lease-}"-*/supervisor.json)
}

job_advances() {
    rm -f /var/tmp/job/ticks
    eventually test -e /var/tmp/job/ticks
}

job_was_not_restarted() {
    eventually is 'active 1 1' shown '"\(.status) \(.epoch) \(.attempt)"'
    job_advances
}

job_saved_and_restarted() {
    rm /var/tmp/job/saved
    eventually is true shown '.status == "active" and .epoch + .attempt > 2'
    job_advances
    is 0 node .launch_failures
}

release_job() {
    holdfast release "$lease" >/dev/null
    eventually is ended shown .status
    test -e /var/tmp/job/saved
}

limits_are_set() {
    is $((64 << 20)) cat "$group/memory.max"
    is 0 cat "$group/memory.swap.max"
    is '200000 100000' cat "$group/cpu.max"
    is $(($(</proc/sys/kernel/threads-max) / 2)) cat "$group/pids.max"
    is max cat "$group/../../pids.max"
    is '' unenforced
}

# runs_out_of_memory EXIT_CODE SCRIPT: the script's arguments are a command that would fit if it could swap.
runs_out_of_memory() {
    local code=0
    run --memory 32MiB -- sh -c "$2" sh dd if=/dev/zero of=/dev/null bs=64M count=1 >/tmp/last 2>&1 || code=$?
    is "$1" echo "$code"
    grep -q 'killed 1 process (limit 32 MiB; raise it with --memory)' /tmp/last
}
