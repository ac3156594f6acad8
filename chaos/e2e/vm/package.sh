# shellcheck shell=bash
# The Debian package and `--service`, as docs/operations.md describes them.

simulated=(--bind 127.0.0.1 --simulate 2xh100)

# Leaves the machine with only the package.
forget_node() {
    use_node /root /var/lib/holdfast
    systemctl --quiet disable --now holdfast
    rm -rf /etc/systemd/system/holdfast.service* /var/lib/holdfast /root/.config/holdfast
    systemctl daemon-reload
}

# reboot_with FILE: the check runs again afterwards, and finds the current lease in FILE.
reboot_with() {
    echo "${lease-}" >"$1"
    trap - ERR
    systemctl reboot
    exec sleep infinity
}

check_reboot() {
    use_node /root /var/lib/holdfast
    if [[ ! -e /var/tmp/rebooted ]]; then
        forget_node
        holdfast init --service "${simulated[@]}" | grep 'holdfast join 127.0.0.1:7400 --token hf1'
        eventually is 'ready 2' node '"\(.status) \(.devices)"'
        is '' sh -c 'systemd-analyze verify holdfast.service holdfast.slice 2>&1'
        is 0 sh -c 'journalctl -u holdfast | grep -c "hf1\.\|hfa\." || true'
        holdfast chaos --help >/dev/null
        start_job workload
        local before
        before=$(systemctl show --value -p MainPID holdfast)
        dpkg -i /share/holdfast.deb >/dev/null
        job_was_not_restarted
        test "$before" != "$(systemctl show --value -p MainPID holdfast)"
        reboot_with /var/tmp/rebooted
    fi
    lease=$(</var/tmp/rebooted)
    job_saved_and_restarted
    release_job
}

# start_founder init|serve: another node on this machine, outside the service.
start_founder() {
    holdfast "$1" --data /root/founder --name founder --bind 127.0.0.1 --port 8400 --lease-port 8401 --bulk-port 8402 \
        >/root/founder.log 2>&1 &
    founder=$!
    eventually holdfast --address 127.0.0.1:8400 nodes
}

check_join_service() {
    use_node /root /var/lib/holdfast
    # shellcheck disable=SC2016
    local directory='/srv/100% $node 数据'
    if [[ ! -e /var/tmp/joined ]]; then
        forget_node
        start_founder init
        holdfast token create --uses 40 >/root/join-line
        $(</root/join-line) --service --data "$directory" "${simulated[@]}"
        is hello run -- echo hello
        reboot_with /var/tmp/joined
    fi
    start_founder serve
    is hello run -- echo hello
    $(</root/join-line) --service --data "$directory" "${simulated[@]}" | grep 'already running'
    holdfast token list | grep '39 left'
    kill "$founder"
    wait "$founder"
}

check_without_package() {
    forget_node
    cp /usr/bin/holdfast /usr/local/bin/
    dpkg --purge holdfast >/dev/null
    hash -r
    start_daemon init sh -c
    stop_daemon
    holdfast serve --service
    is enabled systemctl is-enabled holdfast
    is hello run -- echo hello
}
