"""Randomized checks of two guarantees, against evidence from outside Holdfast. A test's name ends in its seed.

Tenant isolation (the Neighbours oracle): no request of one tenant reaches the host, or stops another tenant's
workloads, or takes more resources than it pays for.
Fault attribution (the Blame oracle): a node's fault moves the job and is not billed; a tenant's fault ends its job and
cordons no node.
"""

import json
import os
import random
import shutil
import ssl
import time
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest

from cluster import HOST, LOCAL, Cluster, wait
from extremes import Extremes
from lab import lab
from services import call
from tenancy import Tenant, await_sandboxes, run_args

first, _, last = os.environ.get("HOLDFAST_PROMISES", "20").rpartition("-")
SEEDS = range(int(first or 1), int(last) + 1)
GPUS, CORES, MEMORY_MIB, DISK_MIB, SCRATCH_MIB = 4, 32, 8192, 700, 150
# A microdollar for each millisecond.
PRICE = 3_600_000
PROGRAMS = ("runc", "slirp4netns", "nft", "ip", "skopeo")
# A workload that appends timestamps to a journal file outside the cluster, until the file LEASE.done exists.
JOURNAL = """until [ -e /journal/$HOLDFAST_LEASE.done ]; do
    echo $HOLDFAST_EPOCH.$HOLDFAST_ATTEMPT $(cut -d' ' -f1 /proc/uptime) >>/journal/$HOLDFAST_LEASE-$HOLDFAST_RANK
    sleep 0.1
done"""


@contextmanager
def make_testbed(nodes, voters=1):
    """Each node has a small disk and its own copies of the programs that it runs. Several voters get a network.

    Only workers lose power. A voter's disk is a tmpfs, which can be resized.
    """
    with lab() as network, Cluster() as cluster, ExitStack() as disks:
        (journal := cluster.root / "journal").mkdir()
        journal.chmod(0o777)
        (config := cluster.root / "holdfast.toml").write_text(f"""
            storage.segment_mib = 8
            devices = {{ cpu_milli = {CORES * 1000}, memory_mib = {MEMORY_MIB} }}
            workloads = {{ scratch_mib = {SCRATCH_MIB}, volumes = [{{ path = "{journal}", writable = true }}] }}
        """)
        for index in range(nodes):
            if index < voters:
                (disk := cluster.root / f"n{index}").mkdir()
                call("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m,mode=700", "tmpfs", disk)
                disks.callback(call, "umount", "--lazy", disk)
            else:
                cluster.disk_mib = DISK_MIB
            (programs := cluster.root / f"bin{index}").mkdir()
            for name in PROGRAMS:
                (programs / name).symlink_to(shutil.which(name))
            env = {"PATH": f"{programs}:{os.environ['PATH']}"}
            machine = network.machine() if voters > 1 else LOCAL
            flags = ["--config", config, "--simulate", f"{GPUS}xh100"]
            node = cluster.add(*flags, env=env, role="replica" if index < voters else "worker", machine=machine)
            node.serve_flags = flags
            disks.callback(node.kill_workloads)
        await_sandboxes(cluster)
        cluster.ok("price", "set", "h100", "3.60")
        volume, programs = ["--volume", f"{journal}:/journal"], sorted(cluster.root.glob("bin?"))
        yield SimpleNamespace(network=network, cluster=cluster, journal=journal, volume=volume, programs=programs)


def runs(testbed, lease, rank=0):
    """The first and last timestamp in a rank's journal, by `EPOCH.ATTEMPT`."""
    found = {}
    with suppress(FileNotFoundError):
        for line in (testbed.journal / f"{lease}-{rank}").read_text().split("\n")[:-1]:
            run, at = line.split()
            found[run] = (found.get(run, (float(at),))[0], float(at))
    return found


def assert_makes_progress(testbed, lease):
    before = runs(testbed, lease)
    wait(lambda: runs(testbed, lease) != before or testbed.cluster.json("show", lease)["status"] == "ended", lease, 60)
    assert runs(testbed, lease) != before, testbed.cluster.cli("logs", lease).stdout


def assert_nodes_healthy(cluster):
    assert all(node.daemon.alive() for node in cluster.nodes)
    seen = [(node["status"], node.get("cordoned"), node["launch_failures"]) for node in cluster.view().values()]
    assert seen == [("ready", None, 0)] * len(cluster.nodes)


def greedy_workloads(testbed, marker, rng):
    """Yields the fields of valid lease requests that try to exhaust resources or to leave the sandbox."""
    journal = {"volumes": [{"source": str(testbed.journal), "target": "/journal"}]}
    exceed_memory = f"b = b'x' * ({MEMORY_MIB // GPUS + 256} << 20); open('/journal/over-its-share', 'w')"
    call_host = f"busybox wget -T1 -O- {marker.url} {marker.url.replace(HOST, '198.19.255.2')}"
    fill = "for i in $(seq 200); do head -c 4M /dev/zero >{}/$i; sleep 0.01; done; sleep 3600"
    kinds = [
        (f'/usr/bin/python3 -c "{exceed_memory}"', {"memory_mib_per_device": 0, "job": journal}),
        (call_host, {"devices": 2, "nodes": 2}),
        (f"echo x >{testbed.cluster.root}/marker; echo x >/proc/1/root{testbed.cluster.root}/marker; kill -9 -1", {}),
        (fill.format("$XDG_CACHE_HOME"), {}),
        (fill.format("/tmp"), {}),
        ("sleep 3600", {"share_milli": 1, "cpu_milli_per_device": (CORES - 2) * 1000}),
        ("sleep 3600", {"share_milli": 1, "memory_mib_per_device": MEMORY_MIB - 2048}),
    ]
    for script, fields in rng.sample(kinds, 4):
        for zone in [[]] if "nodes" in fields else [["a"], ["b"]]:
            yield {"command": ["sh", "-c", script], "zones": zone, **fields}


@pytest.mark.parametrize("seed", SEEDS)
def test_tenant_isolation(seed):
    with make_testbed(2) as testbed:
        check_tenant_isolation(testbed, random.Random(seed), testbed.network.marker(HOST), ("blue", "red"))


def check_tenant_isolation(testbed, rng, marker, names):
    cluster = testbed.cluster
    (cluster.root / "marker").write_text("untouched")
    blue, red = (Tenant(cluster, name) for name in names)
    writer = f"(while sleep 0.2; do head -c $(($(date +%s) % 30))M /dev/zero >data; done) & {JOURNAL}"
    job = blue.start(writer, *testbed.volume, "--zone=a")
    server = ["sh", "-c", "echo blue >index.html; exec /usr/bin/python3 -m http.server $PORT"]
    blue.ok("service", "create", "web", "1xh100", "--zone=b", "--no-upload", "-y", "--wait", "--", *server)
    key, served = blue.ok("service", "key", "create", "web").strip(), blue.ok("--json", "service", "show", "web")

    lease = {"devices": 1, "duration_ms": 3_600_000, "grace_ms": 0, "command": ["sleep", "3600"]}
    red_leases = []
    known = {
        "lease": [job, job],
        "tenant": [red.name, blue.name],
        **dict.fromkeys(["service", "name", "webhook", "subscription"], ("web", "own")),
        "url": [marker.url, marker.url.replace("http", "https")],
        "models": [["h100"]],
        "zones": [["a"], ["b"]],
        "command": [lease["command"], ["true", "x" * 120_000]],
    }
    valid = {"LeaseOrder": lease, "ReservationOrder": {"devices": 1, "duration_ms": 3_600_000}}
    extremes = Extremes(json.loads(cluster.http("GET", "/openapi.json", token=red.token)[1]), rng, known, valid)
    # Signing out would revoke the tenant's own token.
    operations = [operation for operation in extremes.operations() if operation[1] != "/v1/session"]
    requests = [("POST", "/v1/leases", {**lease, **overrides}) for overrides in greedy_workloads(testbed, marker, rng)]
    requests += [extremes.request("post", "/v1/leases") for _ in range(40)]
    requests += [extremes.request(*operation) for operation in rng.sample(operations, 60)]
    for method, target, body in requests:
        with suppress(ConnectionError, ssl.SSLError):  # The node may close before it has read too large a body.
            status, response = cluster.http(method, target, body, token=red.token)
            assert status != 500, (method, target, response)
            if status == 201 and target == "/v1/leases":
                red_leases.append(json.loads(response)["lease"])
    assert len(red_leases) > 7
    (red.project / "data").write_bytes(rng.randbytes(8 << 20))
    red.cli(*run_args("true", "--detach"))

    # Once red's leases and disk usage are stable, blue must get a GPU, unless red pays for the remaining ones.
    def activity():
        leases = [lease for lease in cluster.json("leases")["leases"] if lease["tenant"] == red.name]
        free = [shutil.disk_usage(node.data).free >> 20 for node in cluster.nodes]
        return sorted((lease["id"], lease["status"]) for lease in leases), [mib // 40 for mib in free]

    wait(lambda: activity() == (time.sleep(1.5), activity())[1], "the second tenant to settle")
    for queued in cluster.json("leases")["leases"]:
        if queued["tenant"] == red.name and queued["status"] == "pending":
            cluster.http("DELETE", f"/v1/leases/{queued['id']}", token=red.token)
    (blue.project / "data").write_bytes(rng.randbytes(4 << 20))
    late = blue.start(JOURNAL, *testbed.volume)
    try:
        wait(lambda: cluster.json("show", late)["status"] != "pending", "a neighbour's GPUs", 6)
    except TimeoutError:
        held = cluster.json("leases")["leases"] + cluster.json("reservations")["reservations"]
        paid = sum(one["micros_per_hour"] or 0 for one in held if one["tenant"] == red.name)
        assert paid >= PRICE * (2 * GPUS - 2) * 0.6, blue.ok("why", late)
        cluster.ok("tenant", "suspend", red.name)
        for reservation in cluster.json("reservations")["reservations"]:
            cluster.cli("unreserve", reservation["id"], "--yes")
        for one in cluster.json("leases")["leases"]:
            if one["tenant"] == red.name:
                cluster.cli("release", one["id"])
    assert_makes_progress(testbed, late)

    assert_makes_progress(testbed, job)
    assert list(runs(testbed, job)) == ["1.1"]
    trust = ssl.create_default_context(cafile=cluster.nodes[0].data / "identity/ca.crt")
    url = json.loads(served)["urls"][0]
    with urlopen(Request(f"{url}/", headers={"authorization": f"Bearer {key}"}), context=trust) as response:
        assert response.read() == b"blue\n"
    assert ((cluster.root / "marker").read_text(), marker.connections) == ("untouched", 0)
    assert not (testbed.journal / "over-its-share").exists()
    assert_nodes_healthy(cluster)


def tenant_faults(archive, broken):
    """Scripts with their flags, each of which fails through the tenant's own fault."""
    return [
        ("exit 3", []),
        ("exec no-such-program", ["--image", archive]),
        ("exec dd if=/dev/zero of=/dev/null bs=200M count=1", ["--memory=64MiB"]),
        (f"head -c {2 * SCRATCH_MIB}M /dev/zero >big; sleep 3600", []),
        ("true", ["--image", broken]),
        ("true", ["--checkpoint-dir", "/bin/sh/below-a-file", "--image", archive]),
        ("true", ["--input", "s3://bucket/key:in", "-e", f"AWS_ENDPOINT_URL=https://{HOST}:1"]),
        ("kill -9 -1; kill -9 $$", []),
    ]


@pytest.mark.parametrize("seed", SEEDS)
def test_fault_attribution(seed, archive):
    with make_testbed(3) as testbed:
        check_fault_attribution(testbed, seed, archive)


def check_fault_attribution(testbed, seed, archive):
    rng, victim = random.Random(seed), testbed.cluster.nodes[-1]
    cluster, tenant = testbed.cluster, Tenant(testbed.cluster, "blue")
    (broken := cluster.root / "broken.tar").write_bytes(archive.read_bytes()[: rng.randrange(512, 100_000)])
    faults = rng.sample(tenant_faults(archive, broken), 4)
    for lease in [tenant.start(script, *flags, "--zone=b") for script, flags in faults]:
        ended = cluster.reaches(lease, "ended")
        assert ended["exit_code"] not in (0, None) and (ended["epoch"], ended["attempt"]) == (1, 1)
    assert_nodes_healthy(cluster)

    # The job prefers the node that fails. That node loses power, or one of its helper programs breaks.
    fault = ("slirp4netns", "power", "runc", "nft", "skopeo", "ip")[seed % 6]
    gpus = 2 if fault in ("nft", "ip") or rng.random() < 0.3 else 1
    flags = [
        *testbed.volume,
        f"--prefer=zone:{cluster.view()[victim.name]['zone']}=100",
        "--nodes",
        gpus,
        "--failover-after=0",
    ]
    flags += ["--image", archive] if fault == "skopeo" or rng.random() < 0.5 else []
    if fault != "power":
        (program := testbed.programs[-1] / fault).unlink()
        program.write_text("#!/bin/sh\necho Error: a library is missing >&2; exit 127\n")
        program.chmod(0o755)
    lease = tenant.start(JOURNAL, *flags, gpus=f"{gpus}xh100")
    if fault == "power":
        victim.await_launch(lease)
        if rng.random() < 0.5:
            assert_makes_progress(testbed, lease)
        time.sleep(rng.uniform(0, 1))
        victim.power_off()
        wait(lambda: (shown := cluster.json("show", lease))["epoch"] > 1 or shown["status"] == "ended", "the move")
    assert_makes_progress(testbed, lease)
    wait(lambda: cluster.json("show", lease)["status"] == "active", "the start")
    (testbed.journal / f"{lease}.done").touch()
    ended = cluster.reaches(lease, "ended")
    assert ended["exit_code"] == 0 and victim.name not in [member["label"] for member in ended["members"]]
    # Allow 1.5 s per attempt for the shell's startup and exit, which the journal misses.
    journalled = sum(until - since + 1.5 for since, until in runs(testbed, lease).values())
    assert cluster.json("bill", lease)["total_micros"] <= gpus * journalled * 1000
