"""A rank's own address, and firewalls or switches that keep a gang's nodes apart."""

import json
import socket
from contextlib import contextmanager

import pytest

from cluster import wait
from lab import SWITCH, ip, lab
from services import call
from tenancy import Tenant

# Prints the set of answers to "what is my address?".
ADDRESSES = """
import fcntl, socket, subprocess, sys
def output(command):
    return subprocess.check_output(command, shell=True, text=True).split()
def of(interface):
    return socket.inet_ntoa(fcntl.ioctl(lookup, 0x8915, interface.encode().ljust(256, b"\\0"))[20:24])
lookup = socket.socket(type=socket.SOCK_DGRAM)
lookup.connect((sys.argv[1], 9))
route, name = output(f"busybox ip route get {sys.argv[1]}"), socket.gethostname()
first = next(interface for _, interface in socket.if_nameindex() if interface != "lo")
found = {lookup.getsockname()[0], route[route.index("src") + 1], *output("hostname -I; hostname -i")}
found |= {socket.gethostbyname(name), socket.gethostbyname(socket.getfqdn())}
found |= {of("eth0"), of(first), of(route[route.index("dev") + 1])}
print(*found, socket.gethostbyaddr(of("eth0"))[0])
"""
# Rank 1 sends a megabyte to rank 0.
TRANSFER = """
import os, socket, time
leader = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["NODE_RANK"] == "0":
    print("received", len(socket.create_server(leader).accept()[0].makefile("rb").read()))
else:
    while (peer := socket.socket()).connect_ex(leader):
        time.sleep(0.1)
    peer.sendall(bytes(1_000_000))
"""
PAIR = ["--nodes", 2, "--zone=a", "--zone=b"]


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    etc = tmp_path_factory.mktemp("etc")
    (etc / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {socket.gethostname()}\n")
    (etc / "resolv.conf").write_text(f"nameserver {SWITCH}\n")
    mounts = [(file, f"/etc/{file.name}") for file in etc.iterdir()]
    with lab() as network, network.cluster(*(network.machine(*mounts) for _ in range(3))) as network.nodes:
        yield network


@pytest.fixture
def network(machines):
    yield machines
    wait(lambda: "blocked_paths" not in json.dumps(machines.nodes.view()), "the repair to be noticed")
    machines.nodes.reset()


@contextmanager
def firewall(network, machine, *rules, hook="input", verdict="drop"):
    drops = "".join(f"{rule} {verdict}; " for rule in rules)
    with network.on(machine):
        call("nft", f"table inet firewall {{ chain drops {{ type filter hook {hook} priority 0; {drops}}}; }}")
    try:
        yield
    finally:
        with network.on(machine):
            call("nft", "delete table inet firewall")


def start(tenant, *flags):
    (tenant.project / "transfer.py").write_text(TRANSFER)
    return tenant.start("/usr/bin/python3 transfer.py", *flags, gpus="2xh100")


def assert_succeeds(cluster, lease):
    ended = cluster.reaches(lease, "ended")
    assert ended["exit_code"] == 0 and "received 1000000" in cluster.ok("logs", lease)
    return ended


def peer_checks(network, node):
    with network.on(node.machine):
        report = network.nodes.cli("--json", "doctor", "--python=false", "--data", node.data)
    return [
        (check["status"], check["detail"]) for check in json.loads(report.stdout)["checks"] if check["name"] == "peers"
    ]


def test_a_rank_has_one_address_however_it_asks(network):
    tenant, outside = Tenant(network.nodes, "asks"), network.marker(SWITCH)
    (tenant.project / "addresses.py").write_text(ADDRESSES)
    script = f"busybox wget -qO- {outside.url} >/dev/null && /usr/bin/python3 addresses.py {SWITCH}"
    lease = tenant.start(script, "--nodes", 3, gpus="3xh100")
    assert network.nodes.reaches(lease, "ended")["exit_code"] == 0, tenant.ok("logs", lease)
    assert sorted(tenant.ok("logs", lease).splitlines()) == [f"[{n}] 198.19.0.{n + 1} {lease}-{n}" for n in range(3)]
    assert tenant.run("ls /sys/class/net").split() == ["eth0", "lo"]


def test_a_rank_reaches_the_hosts_resolver(network):
    tenant = Tenant(network.nodes, "resolves")
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((SWITCH, 53))
        server.settimeout(60)
        lookup = "import socket; print(socket.gethostbyname('outside.test.'))"
        lease = tenant.start(f'[ $NODE_RANK = 0 ] || /usr/bin/python3 -c "{lookup}"', *PAIR, gpus="2xh100")
        query, client = server.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        answer = bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton("10.77.0.99")
        server.sendto(query[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + question + answer, client)
        network.nodes.prints(lease, "10.77.0.99")


def test_a_container_on_the_hosts_network_does_not_take_debians_loopback_address(network):
    tenant = Tenant(network.nodes, "debian", "--trusted")
    printed = tenant.run("hostname -i", *PAIR, "--volume", f"{network.nodes.root}/shared:/mnt", gpus="2xh100")
    assert sorted(line.split()[1:] for line in printed.splitlines()) == [["10.77.0.1"], ["10.77.0.2"]]


@pytest.mark.parametrize(
    ("name", "rule", "hook", "port"),
    [
        ("inbound", "udp dport 7499", "input", "UDP 7499 (sandboxed multi-node jobs)"),
        ("outbound", "udp dport 7499", "output", "UDP 7499 (sandboxed multi-node jobs)"),
        ("large", "udp dport 7499 meta length > 1400", "input", "UDP 7499 with full-size packets (check the MTU)"),
    ],
)
def test_a_gang_waits_unbilled_for_its_tunnel(network, name, rule, hook, port):
    cluster, tenant = network.nodes, Tenant(network.nodes, name)
    with firewall(network, cluster.nodes[1].machine, rule, hook=hook):
        lease = start(tenant, *PAIR)
        problem = f"n0 and n1 cannot reach each other on {port}"
        wait(lambda: problem in (cluster.json("show", lease)["waits_because"] or ""), "the reason")
        assert problem in tenant.ok("why", lease)
        wait(lambda: "paths-blocked" in json.dumps(cluster.json("cluster", "status")), "the warning")
        assert "no path to n" in cluster.ok("node", "list")
        assert peer_checks(network, cluster.nodes[0]) == [("warning", f"no response from n1 at 10.77.0.2 on {port}")]
        assert (tenant.balance(), cluster.json("show", lease)["expires_ms"]) == (0, None)
        assert not any(node.get("cordoned") for node in cluster.view().values())
        # Neither node loses other work.
        assert tenant.run("echo alone", "--zone=b", gpus="2xh100") == "alone\n"
        assert_succeeds(cluster, start(Tenant(cluster, f"trusted-{name}", "--trusted"), *PAIR))
    assert_succeeds(cluster, lease)
    assert peer_checks(network, cluster.nodes[0]) == [("ok", "the ports of 2 other nodes are reachable")]


def test_a_gang_moves_away_from_the_node_that_reaches_nobody(network):
    cluster, tenant = network.nodes, Tenant(network.nodes, "moves")
    with firewall(network, cluster.nodes[1].machine, "udp dport 7499"):
        ended = assert_succeeds(cluster, start(tenant, "--nodes", 2, "--prefer=zone:b=100", "--spread"))
        assert sorted(member["label"] for member in ended["members"]) == ["n0", "n2"]
        assert [cluster.view()[name]["launch_failures"] for name in ("n0", "n2")] == [0, 0]


def test_nodes_with_different_mtus_still_form_a_gang(network):
    cluster = network.nodes
    with network.on(cluster.nodes[0].machine):
        ip("link set eth0 mtu 9000")
    try:
        assert assert_succeeds(cluster, start(Tenant(cluster, "jumbo"), *PAIR))["epoch"] == 1
    finally:
        with network.on(cluster.nodes[0].machine):
            ip("link set eth0 mtu 1500")


@pytest.mark.parametrize("verdict", ["drop", "reject"])
def test_a_trusted_gang_waits_unbilled_for_its_rendezvous_port(network, verdict):
    cluster, tenant = network.nodes, Tenant(network.nodes, f"rendezvous-{verdict}", "--trusted")
    rule = "tcp dport 21000-25999 ct direction original"
    first, second = (firewall(network, node.machine, rule, verdict=verdict) for node in cluster.nodes[:2])
    with first, second:
        lease = start(tenant, *PAIR)
        wait(lambda: "on TCP 21000-25999" in tenant.ok("why", lease), "the reason")
        assert tenant.balance() == 0
    assert_succeeds(cluster, lease)


def test_join_and_doctor_name_every_blocked_port(network):
    cluster, machine = network.nodes, network.machine()
    first = cluster.nodes[0]
    bulk = f"ip saddr {machine.host} udp dport {first.ports['--bulk-port']}"
    closed = [f"tcp dport {port} ct direction original" for port in ("7422", "21000-25999")]
    (config := cluster.root / "ssh.toml").write_text("ssh.port = 7422")
    with firewall(network, machine, "udp dport 7499", *closed), firewall(network, first.machine, bulk):
        node = cluster.add("--config", config, "--simulate", "1xh100", role="worker", machine=machine)
        printed = node.daemon.output()
        assert f"cannot reach this machine at {machine.host} on TCP 7422 (SSH), TCP 21000-25999" in printed
        expected = [
            f"no response from n0 at 10.77.0.1 on UDP {first.ports['--bulk-port']}, UDP 7499",
            "no response from n1 at 10.77.0.2 on UDP 7499",
            "no response from n2 at 10.77.0.3 on UDP 7499",
        ]
        assert all(line in printed for line in expected), printed
        found = wait(lambda: peer_checks(network, node), "the daemon's list of peers")
        assert sorted(detail.split(" (")[0] for _, detail in found) == expected
