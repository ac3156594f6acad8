"""Sandboxed gangs on nodes in separate network namespaces, and what a worker gets to see."""

import json
import re
from contextlib import suppress
from pathlib import Path

import pytest

from cluster import wait
from lab import SWITCH, ip, lab
from services import call
from tenancy import Tenant, run_args

# Prints whether each HOST:PORT accepts a connection.
PROBE = """
import socket, sys
def accepts(host, port):
    with socket.socket() as probe:
        probe.settimeout(1.5)
        return probe.connect_ex((host, int(port))) == 0
print(*(accepts(*target.split(":")) for target in sys.argv[1:]))
"""
SERVE = "echo $HOLDFAST_TENANT $(hostname) >index.html; exec /usr/bin/python3 -m http.server 80"


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    """Three machines, of which the first two have an RDMA adapter."""
    classes = tmp_path_factory.mktemp("sys")
    port = classes / "infiniband/mlx5_0/ports/1"
    port.mkdir(parents=True)
    for name, text in {"link_layer": "Ethernet", "state": "4: ACTIVE", "rate": "200 Gb/sec (4X HDR)"}.items():
        (port / name).write_text(text)
    with lab() as network:
        machines = [
            network.machine((classes, "/sys/class")),
            network.machine((classes, "/sys/class")),
            network.machine(),
        ]
        with network.cluster(*machines, settings='rdma.fabric = "one"') as network.nodes:
            adapter = {"name": "mlx5_0", "containerEdits": {"env": ["ADAPTER=yes"]}}
            spec = {"cdiVersion": "0.5.0", "kind": "holdfast.local/rdma", "devices": [adapter]}
            (network.nodes.root / "cdi/rdma.json").write_text(json.dumps(spec))
            yield network


def tenant_of(network, name):
    tenant = Tenant(network.nodes, name)
    (tenant.project / "probe.py").write_text(PROBE)
    return tenant


def probe(tenant, lease, *targets, rank=0):
    return tenant.ok("exec", lease, "--rank", rank, "--", "/usr/bin/python3", "probe.py", *targets).split()


def nft_tables(network):
    tables = []
    for machine in network.namespaces:
        with network.on(machine):
            tables += call("nft", "list", "tables").splitlines()
    return tables


def host_markers(network, node):
    """Servers on a node's loopback and on its metadata address."""
    with network.on(node.machine):
        ip("address replace 169.254.169.254/32 dev lo")
        return [network.marker("127.0.0.1"), network.marker("169.254.169.254")]


def address(marker):
    return marker.url.removeprefix("http://")


def test_each_gang_has_a_network_of_its_own(network):
    cluster, flags = network.nodes, ["--nodes", 2, "--zone=a", "--zone=b", "--grace=1s"]
    blue, red = tenant_of(network, "blue"), tenant_of(network, "red")
    leases = {tenant: tenant.start(SERVE, *flags, gpus="2xh100") for tenant in (blue, red)}
    for tenant, lease in leases.items():
        cluster.prints(lease, "[0] Serving", "[1] Serving")
        fetch = f"busybox wget -qO- $MASTER_ADDR {lease}-1; echo $MASTER_ADDR $HOLDFAST_LEADER_HOST $GLOO_SOCKET_IFNAME"
        seen = tenant.ok("exec", lease, "--rank=1", "--", "sh", "-c", fetch).splitlines()
        assert seen == [f"{tenant.name} {lease}-0", f"{tenant.name} {lease}-1", "198.19.0.1 198.19.0.1 eth0"]

    node, outside = cluster.node_of(leases[red]), network.marker(SWITCH)
    markers = host_markers(network, node)
    targets = [*map(address, markers), f"198.19.255.2:{markers[0].server_port}", f"{node.machine.host}:80"]
    assert probe(red, leases[red], address(outside), *targets) == ["True", "False", "False", "False", "False"]
    assert [marker.connections for marker in markers] == [0, 0]

    # A sandbox that knew another's tunnel could still not send into it.
    def received():
        return blue.ok("exec", leases[blue], "cat", "/sys/class/net/vxlan0/statistics/rx_packets")

    target = cluster.node_of(leases[blue])
    (setup,) = target.data.glob(f"executor/lease-0-{leases[blue].removeprefix('lease-')}-*/setup.json")
    vni = int(re.search(r"vxlan id (\d+)", setup.read_text())[1])
    frame = f"08000000{vni:06x}00" + "024846000000" + "024846000001" + "0800" + "00" * 46
    send = f"import socket; socket.socket(type=2).sendto(bytes.fromhex('{frame}'), ('{target.machine.host}', 7499))"
    before = received()
    for rank in (0, 1):
        red.ok("exec", leases[red], "--rank", rank, "--", "/usr/bin/python3", "-c", send)
    assert received() == before
    call("python3", "-c", send.replace("socket.socket(type=2)", "s = socket.socket(type=2); s.bind(('', 999)); s"))
    wait(lambda: received() != before, "a node's own packet")

    cluster.reset()
    assert not nft_tables(network)


def test_mpirun_spans_the_private_network(network):
    tenant = tenant_of(network, "blue")
    call("mpicc", "-o", tenant.project / "allreduce", Path(__file__).parents[2] / "jobs" / "allreduce.c")
    printed = tenant.ok("run", "4xh100", "--nodes", 2, "--for", "10m", "-y", "--", "mpirun", "./allreduce")
    assert printed.count("sum 6") == 4


def test_rdma_in_a_sandbox_takes_whole_nodes_and_is_filtered(network):
    cluster, blue = network.nodes, tenant_of(network, "blue")
    code, error = blue.fails(*run_args("true", "--rdma", gpus="4xh100"))
    assert code == 65 and "whole nodes" in error and "8 GPUs each" in error
    lease = blue.start("exec /usr/bin/python3 -m http.server 8000", "--rdma", "--grace=1s", gpus="16xh100")
    cluster.prints(lease, "[0] Serving", "[1] Serving")
    node, peer, other = cluster.node_of(lease), cluster.node_of(lease, 1), cluster.nodes[2]
    with network.on(other.machine):
        markers = [network.marker(other.machine.host)]
    with network.on(node.machine):
        markers += [network.marker(node.machine.host)]
    markers += host_markers(network, node)
    own = ["127.0.0.1:8000", f"{node.machine.host}:8000", f"{peer.machine.host}:8000"]
    assert probe(blue, lease, *own, address(network.marker(SWITCH)), other.address) == ["True"] * 5
    with network.on(node.machine):
        call("nft", "flush", "ruleset")
    assert probe(blue, lease, *map(address, markers)) == ["False"] * 4
    assert [marker.connections for marker in markers] == [0] * 4
    assert tenant_of(network, "red").run(f"/usr/bin/python3 probe.py {own[1]}") == "False\n"
    cluster.reset()
    assert not nft_tables(network)


def test_forwards_of_a_sandbox_on_the_hosts_network_reach_only_its_own_ports(network):
    cluster, blue = network.nodes, tenant_of(network, "blue")
    lease = blue.start("exec /usr/bin/python3 -m http.server 8000", "--rdma", "--grace=1s", gpus="16xh100")
    cluster.prints(lease, "[0] Serving")
    with network.on(cluster.node_of(lease).machine):
        marker = network.marker("127.0.0.1")
    assert "200 OK" in blue.ok("port-forward", lease, 8000, "--stdio", stdin=b"GET / HTTP/1.0\r\n\r\n")
    assert "does not listen" in blue.fails("port-forward", lease, address(marker).split(":")[1], "--stdio")[1]
    (config := blue.project / "config").write_text(blue.ok("ssh-config", lease))
    request = f"printf 'GET / HTTP/1.0\\r\\n\\r\\n' | ssh -F {config} {lease} -W"
    assert "200 OK" in call("sh", "-c", f"{request} 127.0.0.1:8000")
    assert "open failed" in call("sh", "-c", f"! {request} {address(marker)} 2>&1")
    assert marker.connections == 0
    cluster.reset()


def memory_has(pid, text):
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            start, end = (int(bound, 16) for bound in line.split()[0].split("-"))
            with suppress(OSError, OverflowError):
                if line.split()[1] == "rw-p" and memory.seek(start) and text.encode() in memory.read(end - start):
                    return True
    return False


def test_a_worker_gets_a_grant_and_never_the_token(network):
    cluster = network.nodes
    # Before the worker joins: a CLI on its machine calls it first, and would create the token there.
    env = {"HOLDFAST_TOKEN": (token := cluster.token("operator")), "HOLDFAST_ADDRESS": cluster.nodes[0].address}
    worker = cluster.add("--simulate", "1xh100", role="worker", machine=network.machine())
    lease = cluster.lease("echo up | tee file; exec sleep 3600", "--zone=d")
    cluster.prints(lease, "up")
    cluster.spawn("logs", "-f", lease, env=env).expect("up")
    cluster.spawn("exec", lease, "--", "sh", "-c", "echo in; sleep 3600", env=env).expect("in")
    cluster.ok("cp", f"{lease}:file", ".", env=env)
    secret = token[-24:]
    assert memory_has(cluster.nodes[0].daemon.process.pid, secret)
    assert not memory_has(worker.daemon.process.pid, secret)

    # A client that calls a worker still reaches the other nodes.
    elsewhere = cluster.lease("echo far; exec sleep 3600", "--zone=b")
    cluster.prints(elsewhere, "far")
    assert cluster.http("GET", f"/v1/leases/{elsewhere}/logs", token=token, node=worker) == (200, "far\n")
    cluster.reset()
