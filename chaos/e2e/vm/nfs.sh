# shellcheck shell=bash
# A shared root on the kernel's NFS server and client, over loopback.
# shellcheck disable=SC2154 # node.sh sets the variables.

mount_lab() { mount -t nfs4 127.0.0.1:/ /lab; }
export_lab() { exportfs -o "rw,fsid=0,no_subtree_check,$1" 127.0.0.1:/srv/export; }
root_problem() { holdfast --json shared-root show lab | jq -r '[.problems[]] | join("")'; }
# fails_with TEXT COMMAND...
fails_with() { ! "${@:2}" >/tmp/last 2>&1 && grep -F "$1" /tmp/last; }

check_nfs() {
    forget_node
    mkdir -p /srv/export /lab /srv/cdi
    chmod 777 /srv/export
    jq -n '{cdiVersion: "0.5.0", kind: "holdfast.local/simulated",
        devices: [range(2) | {name: tostring, containerEdits: {env: ["GPU=\(.)"]}}]}' >/srv/cdi/simulated.json
    printf '[workloads]\nsnapshot_interval_ms = 2000\ncdi_directories = ["/srv/cdi"]\n' >/etc/quotas.toml
    modprobe -a tun nfsd
    printf '[nfsd]\ngrace-time=10\nlease-time=10\n' >>/etc/nfs.conf
    systemctl restart nfs-server
    use_node /root /root/data
    start_daemon init with_scratch_limit
    holdfast tenant set stranger >/dev/null
    eventually is true node '.host.containers | . != null and .sandbox_problem == null'

    fails_with 'is on a local disk' holdfast shared-root create lab /lab
    export_lab root_squash
    mount_lab
    fails_with no_root_squash holdfast shared-root create lab /lab
    is '' ls -A /srv/export
    export_lab no_root_squash
    eventually holdfast shared-root create lab /lab
    eventually is '' root_problem

    local sandbox=(run --tenant stranger --grace 1s) volume=(--volume data:/data)
    holdfast volume create data --shared --tenant stranger >/dev/null
    echo uploaded >/tmp/file
    holdfast cp --tenant stranger /tmp/file data:
    is uploaded "${sandbox[@]}" "${volume[@]}" -- sh -c 'head -c 3M /dev/zero >/data/large; cat /data/file; ! ls /lab/* 2>/dev/null'
    eventually is 3 sh -c 'holdfast --json volume show data --tenant stranger | jq ".bytes / 1048576 | floor"'

    # The server stops answering. A sandbox sees /lab too, and must not wait for it.
    nft 'add table ip pause; add chain ip pause input { type filter hook input priority 0; }; add rule ip pause input tcp dport 2049 drop'
    is started "${sandbox[@]}" -- echo started
    eventually is 'does not respond' root_problem
    lease=$("${sandbox[@]}" --detach "${volume[@]}" -- touch /data/late)
    eventually sh -c "holdfast why $lease | grep 'shared root lab at /lab, which does not respond'"
    stop_daemon
    start_daemon serve with_scratch_limit
    nft delete table ip pause
    eventually is completed shown .end_reason

    eventually umount /lab
    lease=$("${sandbox[@]}" --detach "${volume[@]}" -- touch /data/later)
    eventually is 'is not mounted' root_problem
    is '' ls -A /lab
    mount_lab
    eventually is completed shown .end_reason
    is $'file\nlarge\nlate\nlater' sh -c 'ls /srv/export/holdfast-*/stranger/*'
    stop_daemon
    eventually umount /lab
    systemctl stop nfs-server
}
