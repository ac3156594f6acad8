# shellcheck shell=bash
# shellcheck disable=SC2154 # node.sh sets $data, $lease and $group.
# What protects the daemon and its supervisors from workloads, as docs/hosts.md describes it.

slice=/sys/fs/cgroup/holdfast.slice

main_pid() { systemctl show --value -p MainPID holdfast; }
scores() { for pid in "$@"; do cat "/proc/$pid/oom_score_adj"; done | sort -u; }
supervisor_scores() { pgrep '^holdfast-(superv|guard)' | while read -r pid; do scores "$pid"; done | sort -u; }
oom_kills() { sed -n 's/^oom_kill //p' /proc/vmstat; }
killed_since() { (($(oom_kills) > $1)); }

# diagnosis NAME FIELD
diagnosis() { { holdfast --json doctor --data "$data" || true; } | jq -r ".checks[] | select(.name == \"$1\") | .$2"; }

# new_service CONFIGURATION
new_service() {
    forget_node
    echo "$1" >/etc/protection.toml
    holdfast init --service --config /etc/protection.toml --bind 127.0.0.1 --simulate 4xh100 >/dev/null
    eventually is 'ready 4' node '"\(.status) \(.devices)"'
}

# hog COUNT: starts a lease of processes that hold 16 MiB each. By size alone, the kernel would kill the daemon first.
hog() {
    run --detach --memory 1500MiB --cpu 2 --grace 1s -- sh -c \
        "for _ in \$(seq $1); do dd if=/dev/zero bs=16M count=1 | sleep 3600 & done; touch /var/tmp/job/hog-$1; wait"
}

end_leases() {
    local lease
    for lease in "$@"; do
        holdfast release "$lease" >/dev/null
        eventually is ended shown .status
    done
}

# Release 07fe530 starts the job, so its scope must come under the limit too.
check_memory_pressure() {
    systemctl --quiet revert holdfast.service holdfast.slice system.slice
    install /share/holdfast-released /usr/bin/holdfast
    new_service ''
    start_job workload
    is 0 supervisor_scores
    dpkg -i /share/holdfast.deb >/dev/null
    job_was_not_restarted
    eventually is ok diagnosis protection status
    systemctl daemon-reload

    local daemon kills first second total_kib
    daemon=$(main_pid)
    total_kib=$(awk '/^MemTotal/ { print $2 }' /proc/meminfo)
    is -900 scores "$daemon"
    grep -qE '^VmLck:\s+[1-9]' "/proc/$daemon/status"
    is -900 supervisor_scores
    is 0 scores "$(pgrep -xo workload)"
    is $'25\ndefault 10' cat $slice/{cpu,io}.weight
    local total_mib=$((total_kib / 1024)) supervisors=$((total_kib * 1024 / 16))
    is $(((((total_mib - total_mib / 8) << 20) + supervisors) & ~4095)) cat $slice/memory.max
    is $(((total_kib * 1024 / 8) & ~4095)) sort -u /sys/fs/cgroup/system.slice/{.,holdfast.service}/memory.min

    # The limit follows the offer, unless the operator has set one.
    echo 'devices.memory_mib = 64000' >/etc/protection.toml
    systemctl restart holdfast
    eventually is $((((64000 << 20) + supervisors) & ~4095)) cat $slice/memory.max
    systemctl set-property holdfast.slice MemoryMax=$((total_kib * 3 / 4))K
    eventually is ready node .status
    daemon=$(main_pid)

    # Each stays within its own limit, and together they need more than the host has.
    kills=$(oom_kills)
    first=$(hog 62)
    second=$(hog 63)
    eventually test -e /var/tmp/job/hog-62 -a -e /var/tmp/job/hog-63
    eventually killed_since "$kills"
    job_was_not_restarted
    end_leases "$first" "$second"
    is "$daemon" main_pid
    # The second pattern would be the host itself running out.
    is '' sh -c 'dmesg | grep -E "Killed process.*holdfast|global_oom" || true'

    # The operator's own settings stay.
    systemctl set-property holdfast.slice MemoryMax=400M CPUWeight=100
    systemctl restart holdfast
    eventually is 'not in force for the daemon: CPU weight' diagnosis protection detail
    is $((400 << 20)) cat $slice/memory.max
    job_was_not_restarted
    release_job
    systemctl --quiet revert holdfast.slice
    forget_node
}

check_inheritance() {
    modprobe tun
    mkdir -p /srv/cdi
    jq -n '{cdiVersion: "0.5.0", kind: "holdfast.local/simulated",
        devices: [range(4) | {name: tostring, containerEdits: {env: ["GPU=\(.)"]}}]}' >/srv/cdi/simulated.json
    new_service $'workloads.cdi_directories = ["/srv/cdi"]\nsensors.command = "cat /proc/self/oom_score_adj >/var/tmp/hook"'
    holdfast tenant set stranger >/dev/null
    eventually is true node '.host.containers | . != null and .sandbox_problem == null'
    is 0 run -- cat /proc/self/oom_score_adj
    eventually is 0 cat /var/tmp/hook

    # A process may return to the last score that root gave it, so that must not be the daemon's.
    local lower='{ echo -1 >/proc/self/oom_score_adj; } 2>/dev/null; cat /proc/self/oom_score_adj' slirp
    lease=$(run --detach --tenant stranger --grace 1s -- sh -c "$lower; exec sleep 3600")
    eventually is 0 holdfast logs "$lease"
    is 0 holdfast exec "$lease" -n -- sh -c "$lower"
    slirp=$(pgrep -xn slirp4netns)
    is 0 scores "$slirp"
    grep -q '\.scope/helpers$' "/proc/$slirp/cgroup"
    is -900 supervisor_scores
    is $'1000\ndefault 1000' cat $slice/*.scope/supervisors/{cpu,io}.weight
    grep -qvx 0 $slice/*.scope/supervisors/memory.min
    end_leases "$lease"

    is warning diagnosis raft-log status
    echo "$(</sys/block/vda/dev) enable=1" >/sys/fs/cgroup/io.cost.qos
    is ok diagnosis raft-log status
    echo "$(</sys/block/vda/dev) enable=0" >/sys/fs/cgroup/io.cost.qos
    forget_node
}

check_raft_disk() {
    mkdir -p /srv/raft
    truncate -s 2G /srv/raft.img
    mkfs.ext4 -q /srv/raft.img
    echo '/srv/raft.img /srv/raft ext4 loop,noauto' >>/etc/fstab
    mount /srv/raft
    new_service 'storage = { segment_mib = 8, raft_directory = "/srv/raft" }'
    is ok diagnosis raft-log status
    systemctl stop srv-raft.mount
    is inactive systemctl show --value -p ActiveState holdfast
    systemctl start holdfast
    mountpoint -q /srv/raft
    eventually is ready node .status

    echo "storage.raft_directory = \"$data\"" >/etc/protection.toml
    systemctl restart holdfast
    eventually is ready node .status
    is lost+found ls /srv/raft
    systemctl stop srv-raft.mount
    is hello run -- echo hello
    sed -i /raft.img/d /etc/fstab
    rm /srv/raft.img
    forget_node
}
