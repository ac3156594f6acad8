# shellcheck shell=bash
# Checkpoints and a sandboxed job over real verbs, on a Soft-RoCE device. This proves function, not speed.

# start_rdma_node NAME PORT COMMAND...
start_rdma_node() {
    holdfast "${@:3}" --name "$1" --zone "$1" --data "$HOME/$1" --config "$HOME/rdma.toml" --simulate 1xh100 \
        --bind 127.0.0.1 --host 127.0.0.1 --port "$2" --lease-port $(($2 + 1)) --bulk-port $(($2 + 2)) >>"$HOME/daemon.log" 2>&1 &
    daemons+=($!)
}

fabrics() { holdfast --json nodes | jq -r '[.nodes[] | select(.devices > 0) | .host.fabric | "\(.name) \(.trusted)"] | join(" ")'; }
replication() { holdfast --json transfers "$lease" | jq -r ".transfers[] | select(.purpose == \"replicate\") | $1"; }
data_pack_is_open() { [[ -n $(find "$HOME/b/checkpoints" -name '*.tmp' -size +1M 2>/dev/null) ]]; }

# save MIB FLAG...: a job on node a that writes a checkpoint and prints its digest.
save() {
    lease=$(run --detach --zone a --checkpoint-dir . "${@:2}" -- sh -c "head -c $1M /dev/urandom >w; md5sum <w")
}

restores_on_b() {
    eventually is ended shown .status
    is "$(holdfast logs "$lease")" run --zone b --resume-from "$lease" --checkpoint-dir . -- sh -c 'md5sum <w'
}

# start_fabric HOME: the adapter rxe0, and node a.
start_fabric() {
    use_node "$1" "$1/a"
    mkdir "$HOME"
    modprobe -a dummy rdma_rxe rdma_ucm tun
    ip link add d0 mtu 9000 up type dummy
    ip addr add 192.0.2.1/24 dev d0
    rdma link add rxe0 type rxe netdev d0
    printf '%s\n' '[rdma]' 'fabric = "lab"' 'trusted = true' >"$HOME/rdma.toml"
    start_rdma_node a 7500 init
    eventually is lab node .host.fabric.name
}

check_rdma_sandbox() {
    local daemons=() sandbox=(run --tenant stranger --rdma --)
    start_fabric /root/rdma-sandbox
    holdfast tenant set stranger >/dev/null
    eventually is true node '.host.containers | . != null and .sandbox_problem == null'
    is $'rdma_cm\nuverbs0\nunlimited' "${sandbox[@]}" sh -c 'ls /dev/infiniband; ulimit -l'
    # The buffers exceed the default memlock limit of 8 MiB.
    local pingpong='ibv_rc_pingpong -d rxe0 -g 1 -n 1 -m 4096 -s 9000000'
    "${sandbox[@]}" sh -c "$pingpong & sleep 3; $pingpong 192.0.2.1 && wait \$!"
    "${sandbox[@]}" sh -c 'rping -s -a 192.0.2.1 -C 3 & sleep 3; rping -c -a 192.0.2.1 -C 3 -Vv' | grep rdma-ping-2
    run --tenant stranger -- test ! -e /dev/infiniband
    kill "${daemons[@]}"
    wait "${daemons[@]}"
    rdma link delete rxe0
    ip link delete d0
    eventually is 0 scopes
}

check_rdma() {
    local daemons=()
    start_fabric /root/rdma
    eventually is 'lab true' fabrics
    start_rdma_node b 7510 join 127.0.0.1:7500 --token "$(holdfast --json token create | jq -r .token)"
    eventually is 'lab true lab true' fabrics
    holdfast node list
    is '=rxe0:1' run --rdma -- printenv NCCL_IB_HCA

    save 6
    restores_on_b
    is 'done 6 0' replication '"\(.status) \(.rdma_bytes / 1048576 | floor) \(.quic_bytes)"'

    save 64
    local deadline=$((SECONDS + 300))
    until data_pack_is_open || ((SECONDS > deadline)); do sleep 0.05; done
    # Deleting a Soft-RoCE link only waits for its users, so its network goes first.
    ip addr flush dev d0
    ip link set d0 down
    rdma link delete rxe0
    ip link delete d0
    restores_on_b
    holdfast transfers
    is true replication '.status == "done" and .rdma_bytes > 1048576 and .quic_bytes > 1048576'

    eventually is 'null null null null' fabrics
    { run --rdma -- true 2>&1 || true; } | grep 'no fabric offers more than 0'
    is 0 awk '/panicked/ { count++ } END { print count + 0 }' "$HOME/daemon.log"
    kill "${daemons[@]}"
    wait "${daemons[@]}"
    eventually is 0 scopes
}
