"""Three distant voters with `timing = "wan"`. HOLDFAST_RTT_MS sets their round-trip time, by default 60."""

import fcntl
import os
import select
import signal
import struct
import threading
import time
from collections import deque
from contextlib import ExitStack, contextmanager

import pytest

from cluster import Cluster, wait
from heartbeat import Heartbeat
from lab import ip, lab
from services import call

RTT = int(os.environ.get("HOLDFAST_RTT_MS", "60")) / 1000
TUNSETIFF, IFF_TAP_NO_PI = 0x400454CA, 0x1002


def relay(peers, stop):
    frames = deque()
    while not stop.is_set():
        timeout = max(0, frames[0][0] - time.monotonic()) if frames else 0.1
        for tap in select.select(list(peers), [], [], timeout)[0]:
            # A round trip crosses two machines' links twice.
            frames.append((time.monotonic() + RTT / 4, peers[tap], os.read(tap, 65536)))
        while frames and frames[0][0] <= time.monotonic():
            os.write(*frames.popleft()[1:])


@contextmanager
def delayed(count):
    """Puts two TAP devices and a relay between each machine and the switch, because many kernels lack netem."""
    with ExitStack() as cleanup:

        def tap(name, bridge):
            device = os.open("/dev/net/tun", os.O_RDWR)
            cleanup.callback(os.close, device)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
            ip(f"link set {name} up master {bridge}")
            return device

        peers, stop = {}, threading.Event()
        for number in range(1, count + 1):
            ip(f"link add site{number} up type bridge", f"link set port{number} master site{number}")
            near, far = tap(f"near{number}", f"site{number}"), tap(f"far{number}", "switch")
            peers |= {near: far, far: near}
        thread = threading.Thread(target=relay, args=[peers, stop])
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(stop.set)
        yield


def configure(cluster, timing):
    path = cluster.root / "holdfast.toml"
    path.write_text(f'timing = "{timing}"\n')
    return ["--config", path]


def await_node_lease_duration(cluster, seconds):
    line = ["node", "lease", f"{seconds}s"]
    wait(lambda: line in map(str.split, cluster.cli("cluster", "status").stdout.splitlines()), " ".join(line))


@pytest.fixture(scope="module")
def wan_cluster():
    with lab() as network:
        machines = [network.machine() for _ in range(3)]
        with delayed(len(machines)), Cluster() as cluster:
            flags = configure(cluster, "wan")
            for machine in machines:
                cluster.add("--simulate", "2xh100", *flags, machine=machine).serve_flags = flags
            wait(lambda: all(node["voter"] for node in cluster.view().values()), "three voters")
            await_node_lease_duration(cluster, 10)
            yield cluster


@pytest.fixture
def cluster(wan_cluster):
    wan_cluster.reset()
    return wan_cluster


def leader(cluster):
    leader_id, view = cluster.json("cluster", "status")["leader"], cluster.view()
    return next(node for node in cluster.nodes if view[node.name]["id"] == leader_id)


def test_the_loss_of_the_leader_freezes_no_other_job(cluster):
    victim = leader(cluster)
    zones = [node["zone"] for name, node in cluster.view().items() if name != victim.name]
    jobs = [Heartbeat(cluster, "--zone", zone) for zone in zones]
    victim.power_off()
    wait(lambda: cluster.cli("nodes").returncode == 0, "the election")
    wait(lambda: cluster.view()[victim.name]["status"] == "lost", "the loss")
    for job in jobs:
        assert job.longest_pause() < 2
        assert job.downtime() == (0, 0)
        ran, billed = job.finish()
        assert billed == pytest.approx(ran, abs=2)


def test_a_failover_waits_out_the_long_lease(cluster):
    job = Heartbeat(cluster)
    time.sleep(2)
    cluster.node_of(job.lease).stop(signal.SIGKILL)
    killed = time.monotonic()
    wait(lambda: len(job.runs()) == 2, "the failover")
    cluster.reaches(job.lease, "active")
    time.sleep(2)
    first, second = job.runs()
    print(f"frozen after {first[-1] - killed:.1f} s, running again after {second[0] - killed:.1f} s")
    assert killed + 5 < first[-1] < second[0]
    ran, billed = job.finish()
    assert billed == pytest.approx(ran - (second[0] - killed), abs=3)


def test_the_timing_changes_under_a_job(cluster):
    job = Heartbeat(cluster, "--nodes", 3, gpus="3xh100")
    for timing, seconds in [("metro", 4), ("wan", 10)]:
        configure(cluster, timing)
        for node in cluster.nodes:
            node.stop()
            node.start()
            cluster.ok("nodes", "--address", node.address)
        await_node_lease_duration(cluster, seconds)
    assert job.longest_pause() < 2
    assert job.downtime() == (0, 0)


def test_logs_survive_a_connection_reset_between_nodes(cluster):
    via, holder = cluster.nodes[:2]
    lease = cluster.lease("echo kept; exec sleep 600", "--zone", cluster.view()[holder.name]["zone"])
    cluster.prints(lease, "kept")
    nft = (*holder.machine.enter, "nft")
    once = "limit rate 1/day burst 1 packets counter reject with tcp reset"
    rule = f"ip saddr {via.machine.host} tcp flags & psh != 0 {once}"
    call(*nft, f"table ip fault {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
    result = cluster.cli("logs", lease, "--address", via.address)
    assert "counter packets 1 " in call(*nft, "list table ip fault")
    assert result.stdout == "kept\n", result.stderr
