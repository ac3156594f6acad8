#!/bin/bash
# The host checks. Runs as root in the guest, and again after each reboot; $pending lists what is left.
set -Eeuo pipefail
# shellcheck source=chaos/e2e/vm/node.sh
source /share/node.sh
# shellcheck source=chaos/e2e/vm/rdma.sh
source /share/rdma.sh
# shellcheck source=chaos/e2e/vm/package.sh
source /share/package.sh
# shellcheck source=chaos/e2e/vm/protection.sh
source /share/protection.sh
# shellcheck source=chaos/e2e/vm/nfs.sh
source /share/nfs.sh
pending=/var/tmp/pending
behind_shell=(bash -c 'workload; echo finished')

check_root_shell() {
    use_node /root /root/data
    start_daemon init sh -c
    start_job "${behind_shell[@]}"
    limits_are_set
    is unlimited run -- sh -c 'ulimit -l'
    is '' cat /sys/fs/cgroup/system.slice/job.service/cgroup.subtree_control
    is 'not in force for the daemon: reclaim protection' diagnosis protection detail
    release_job
    stop_daemon
    eventually is 0 scopes
}

check_user_without_manager() {
    use_node /home/bob /home/bob/data
    start_daemon init setpriv --reuid bob --regid bob --clear-groups sh -c
    start_job "${behind_shell[@]}"
    eventually is 'memory swap cpu pids' unenforced
    holdfast node list | grep 'memory swap cpu pids'
    grep 'WARN.*enable-linger' "$HOME/daemon.log"
    release_job
    stop_daemon
}

in_own_cgroup() {
    echo 0 >/sys/fs/cgroup/bob/cgroup.procs
    exec setpriv --reuid bob --regid bob --clear-groups sh -c "$1"
}

# As in a container: no systemd to ask, but a writable cgroup.
check_own_cgroup() {
    use_node /home/bob /home/bob/data
    # systemd enables the CPU controller only while a unit uses it.
    systemctl set-property --runtime system.slice CPUWeight=100
    mkdir /sys/fs/cgroup/bob
    chown -R bob /sys/fs/cgroup/bob
    start_daemon init in_own_cgroup
    is 1000 cat /sys/fs/cgroup/bob/daemon/cpu.weight
    is 100 run -- cat /proc/self/oom_score_adj
    runs_out_of_memory 137 'exec "$@"'
    stop_daemon
}

log_in_and_out() { su - alice -c "setsid -f sh -c '$1'"; }

check_user_with_manager() {
    use_node /home/alice /home/alice/data
    systemctl --quiet unmask systemd-logind
    systemctl start systemd-logind
    start_daemon init log_in_and_out
    start_job "${behind_shell[@]}"
    limits_are_set
    runs_out_of_memory 137 'exec "$@"'
    is alice run -- id -un
    is 'not in force for the daemon: OOM score, I/O weight, reclaim protection' diagnosis protection detail
    loginctl enable-linger alice
    stop_daemon
    start_daemon serve log_in_and_out
    job_was_not_restarted
    release_job
    stop_daemon
    eventually is 0 scopes
    loginctl disable-linger alice
}

# start_service [SED_SCRIPT]: installs the unit by hand, optionally edited.
start_service() {
    use_node /root /var/lib/holdfast
    if [[ ! -d $data ]]; then
        start_daemon init sh -c
        stop_daemon
    fi
    sed "${1-}" /share/holdfast.service >/etc/systemd/system/holdfast.service
    systemctl --quiet enable --now holdfast
    eventually is ready node .status
}

# The unit of the previous release sets neither limit.
check_older_unit() {
    start_service '/^TasksMax/d; /^LimitMEMLOCK/d; s/ remote-fs.target//'
    start_job workload
    limits_are_set
    is unlimited run -- sh -c 'ulimit -l'
    systemctl restart holdfast
    job_was_not_restarted
    release_job
    systemctl stop holdfast
}

check_service() {
    start_service
    is '' sh -c 'systemd-analyze verify holdfast.service 2>&1'
    is $'unlimited\n524288\n8192' run -- sh -c 'ulimit -l; ulimit -n; ulimit -s'
    runs_out_of_memory 137 'exec "$@"'
    runs_out_of_memory 137 '"$@"; exit 1'
    runs_out_of_memory 0 '"$@"; exit 0'

    start_job "${behind_shell[@]}"
    systemctl kill --kill-who=main --signal=STOP holdfast
    eventually grep 'frozen 1' "$group/cgroup.events"
    systemctl kill --kill-who=main --signal=CONT holdfast
    job_was_not_restarted
    systemctl daemon-reload
    systemctl restart holdfast
    job_was_not_restarted
    systemctl kill --kill-who=main --signal=KILL holdfast
    job_was_not_restarted
    limits_are_set
    release_job
    eventually is 1 scopes
}

# A sandboxed tenant on cgroup v2, where the device filter is an eBPF program.
check_sandbox() {
    mkdir -p /etc/cdi /srv/nodes
    mknod -m 666 /srv/nodes/gpu0 c 120 0
    mknod -m 666 /srv/nodes/gpu1 c 120 1
    jq -n '{cdiVersion: "0.5.0", kind: "holdfast.local/simulated", devices: [range(2) | {name: tostring,
        containerEdits: {deviceNodes: [{path: "/dev/gpu\(.)", hostPath: "/srv/nodes/gpu\(.)"}]}}]}' >/etc/cdi/simulated.json
    printf '[[workloads.volumes]]\npath = "%s"\nwritable = true\n' /srv/nodes /var/tmp/job >/etc/holdfast.toml
    modprobe tun
    systemctl stop holdfast || true
    start_service 's|serve|& --config /etc/holdfast.toml|'
    holdfast tenant set stranger >/dev/null
    eventually is true node '.host.containers | . != null and .sandbox_problem == null'

    # The nodes have no driver, so an allowed one gives ENXIO.
    # shellcheck disable=SC2016
    is $'1\nNo such device or address\nOperation not permitted' run --tenant stranger --volume /srv/nodes -- sh -c \
        'ls /dev/gpu* | wc -l; for node in /srv/nodes/*; do cat $node 2>&1 | sed "s/.*: //"; done | sort'

    rm -f /var/tmp/job/*
    lease=$(run --detach --tenant stranger --volume /var/tmp/job --memory 64MiB --cpu 2 -- workload)
    job_advances
    group=$(jq -r .group.seats.freezer.dir "$data/executor/lease-0-${lease#lease-}"-*/supervisor.json)
    limits_are_set
    # The lease's cgroup is the root of its namespace, as the limits show.
    is 0::/ holdfast exec "$lease" -n cat /proc/self/cgroup
    is $'67108864\n200000 100000' holdfast exec "$lease" -n cat /sys/fs/cgroup/{memory,cpu}.max
    systemctl kill --kill-who=main --signal=STOP holdfast
    eventually grep 'frozen 1' "$group/cgroup.events"
    systemctl kill --kill-who=main --signal=CONT holdfast
    job_was_not_restarted
    systemctl daemon-reload
    systemctl restart holdfast
    job_was_not_restarted
    release_job
    test ! -e "$group"
    systemctl stop holdfast
}

with_scratch_limit() { sh -c "${1/ --data/ --config /etc/quotas.toml --data}"; }

# quotas_on MKFS...: the kernel rejects a write that polling would find only afterwards, and files still enter and leave a project.
quotas_on() {
    forget_node
    mkdir -p /srv/disk /srv/project
    truncate -s 4G /srv/disk.img
    "$@" /srv/disk.img
    mount -o loop,prjquota /srv/disk.img /srv/disk
    modprobe tun
    mkdir -p /srv/cdi
    jq -n '{cdiVersion: "0.5.0", kind: "holdfast.local/simulated",
        devices: [range(2) | {name: tostring, containerEdits: {env: ["GPU=\(.)"]}}]}' >/srv/cdi/simulated.json
    printf '[workloads]\nscratch_mib = 50\ncdi_directories = ["/srv/cdi"]\n' >/etc/quotas.toml
    use_node /root /srv/disk/data
    start_daemon init with_scratch_limit
    holdfast tenant set stranger --storage 20MiB >/dev/null
    eventually is true node '.host.containers | . != null and .sandbox_problem == null'

    cd /srv/project
    echo upload >given
    local sandbox=(holdfast run 1xh100 --for 30m --yes --tenant stranger --grace 1s)
    local place
    # ext4 allocates up to the limit before it fails, so the daemon may kill the workload first.
    for place in . /tmp /holdfast/checkpoints /holdfast/cache; do
        "${sandbox[@]}" --checkpoints -- sh -c "fallocate -l 100M $place/large; rm $place/large" >/tmp/last 2>&1 || true
        grep -E 'fallocate failed: (Disk quota exceeded|No space left)|killed: its (files use 50|cache uses 20) MiB' /tmp/last
    done
    eventually holdfast storage delete --all --yes --tenant stranger
    # shellcheck disable=SC2016
    lease=$("${sandbox[@]}" --detach --checkpoints --output out -- sh -c \
        'mkdir tmp; cp given tmp/w; mv tmp $HOLDFAST_CHECKPOINT_DIR/step-1; cp given out; exec sleep 3600')
    eventually is 1 sh -c "holdfast --json checkpoint list $lease | jq '.checkpoints | length'"
    holdfast release "$lease" >/dev/null
    eventually is ended shown .status
    holdfast cp "$lease:out" copy
    is upload cat copy
    # shellcheck disable=SC2016
    is upload "${sandbox[@]}" --resume-from "$lease" -- sh -c 'cat $HOLDFAST_CHECKPOINT_DIR/step-1/w'
    cd /
    stop_daemon
    umount --lazy /srv/disk
    rm -r /srv/disk.img /srv/project
}

check_xfs_quotas() { quotas_on mkfs.xfs -q; }
check_ext4_quotas() { quotas_on mkfs.ext4 -q -O quota,project; }

check_scope_stopped() {
    start_service
    start_job workload
    systemctl stop 'holdfast-workloads-*.scope'
    job_saved_and_restarted
    release_job
}

diagnose() {
    echo "FAILED: $1 (in ${FUNCNAME[*]:1})"
    tail -n 20 /tmp/last "$HOME/daemon.log" || true
    journalctl --no-pager -n 20
    systemd-cgls --no-pager
}
trap 'diagnose "$BASH_COMMAND" >&2' ERR

if [[ ! -e $pending ]]; then
    dpkg -i holdfast.deb >/dev/null
    install job.sh /usr/local/bin/workload
    install -d -m 777 /var/tmp/job
    useradd -m alice
    useradd -m bob
    (umask 077 && fallocate -l 256M /swap && mkswap -q /swap && swapon /swap)
    checks=$(<selected)
    all='rdma rdma_sandbox root_shell user_without_manager own_cgroup user_with_manager older_unit sandbox service scope_stopped'
    all+=' xfs_quotas ext4_quotas nfs memory_pressure inheritance raft_disk reboot join_service without_package'
    xargs -n 1 <<<"${checks:-$all}" >"$pending"
fi
cd /
while read -r check <"$pending"; do
    began=$SECONDS
    "check_$check"
    echo "ok: $check ($((SECONDS - began)) s)"
    sed -i 1d "$pending"
done
