"""The Neighbours and Blame oracles for shared volumes, on a real MooseFS. A test's name ends in its seed."""

import json
import os
import random
import re
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster import wait
from moosefs import HOST_PATH, await_offers, shared_cluster
from neighbourhood import LATENCY_MAX, THREADS_MAX
from tenancy import Tenant

first, _, last = os.environ.get("HOLDFAST_PROMISES", "8").rpartition("-")
SEEDS = range(int(first or 1), int(last) + 1)
DATA = ("--volume", "data:/data")
# A microdollar for each millisecond.
PRICE = "3.60"
# The money tolerance for one fault.
TOLERANCE_S = 5
# It needs its volume for every step, and journals outside that file system.
JOURNAL = """until [ -e /journal/$HOLDFAST_LEASE.done ]; do
    echo $HOLDFAST_EPOCH.$HOLDFAST_ATTEMPT $(cut -d' ' -f1 /proc/uptime) >>/journal/$HOLDFAST_LEASE-$HOLDFAST_RANK
    echo step >/data/$HOLDFAST_LEASE-$HOLDFAST_RANK || exit 1
    sleep 0.1
done"""


@pytest.fixture(scope="module")
def site():
    with shared_cluster() as (cluster, files):
        cluster.ok("price", "set", "h100", PRICE)
        yield cluster, files


def new_tenant(cluster, name):
    tenant = Tenant(cluster, name)
    tenant.ok("volume", "create", "data", "--shared")
    return tenant


def extremes(rng):
    """Valid commands in a volume, each of which is hard to measure, copy or delete."""
    depth, count = rng.randrange(300, 900), rng.randrange(1000, 4000)
    return [
        f'python3 -c \'import os\nfor _ in range({depth}): os.mkdir("d"); os.chdir("d")\'',
        f"mkdir wide && cd wide && seq {count} | xargs touch",
        "ln -s loop loop && ln -s .. up && ln -s / top && ln -s /dev/zero zero && ln -s ../../marker marker",
        "mkfifo pipe && mkdir closed && chmod 0 closed",
        "touch -- -rf '--files0-from=-' \"$(printf 'a\\nb\\377')\"",
        f"truncate -s {rng.randrange(1, 20)}G sparse",
        "cp /bin/sh setuid && chmod 6777 setuid",
    ]


def daemon_usage(node):
    status = dict(re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{node.daemon.process.pid}/status").read_text()))
    return int(status["Threads"]), int(status["RssAnon"]) >> 10


@pytest.mark.parametrize("seed", SEEDS)
def test_neighbours(site, seed):
    (cluster, files), rng = site, random.Random(seed)
    cluster.reset()
    bystander, greedy = new_tenant(cluster, f"blue{seed}"), new_tenant(cluster, f"red{seed}")
    job = bystander.start("while echo step >/data/step; do sleep 0.2; done", *DATA)
    idle = [daemon_usage(node) for node in cluster.nodes]
    commands = "".join(f" && ({command})" for command in rng.sample(extremes(rng), 4))
    greedy.run(f"cd /data && head -c 8M /dev/urandom >large{commands} && chmod {rng.choice(['0', '777'])} .", *DATA)
    with ExitStack() as copies:
        for number in range(rng.randrange(5, 25)):
            argv = greedy.argv("cp", "data:", f"copy{number}")
            copy = subprocess.Popen(argv, env=greedy.env, cwd=greedy.project, stderr=subprocess.DEVNULL)
            copies.callback(copy.wait)
            copies.callback(copy.kill)
            # Its client stops reading halfway.
            time.sleep(rng.uniform(0, 0.2))
            copy.send_signal(signal.SIGSTOP)
        for number in range(rng.randrange(10)):
            greedy.ok("volume", "create", f"brief{number}", "--shared")
            greedy.ok("volume", "delete", f"brief{number}", "--yes")

        began = time.monotonic()
        (bystander.project / "sent").write_bytes(content := os.urandom(2 << 20))
        bystander.ok("cp", "sent", "data:")
        bystander.run("cp /data/sent /data/again", *DATA)
        bystander.ok("cp", "data:again", "received")
        assert (bystander.project / "received").read_bytes() == content
        assert time.monotonic() - began < 3 * LATENCY_MAX
        size = lambda: json.loads(bystander.ok("--json", "volume", "show", "data"))["bytes"] >> 20  # noqa: E731
        wait(lambda: size() == 4, "the bystander's size", LATENCY_MAX)
        for node, (threads, memory_mib) in zip(cluster.nodes, idle, strict=True):
            assert daemon_usage(node)[0] <= threads + THREADS_MAX and daemon_usage(node)[1] <= memory_mib + 300

    greedy.ok("volume", "delete", "data", "--yes")
    root = cluster.json("shared-root", "show", "lab")["directory"]
    wait(lambda: not files.sh(cluster.nodes[0].machine, f"ls -A {root}/{greedy.name}").stdout, "the removal")
    await_offers(cluster, 3)
    shown = cluster.json("show", job)
    assert (shown["status"], shown["epoch"], shown["attempt"]) == ("active", 1, 1)
    assert bystander.run("cat /data/sent | wc -c", *DATA) == f"{2 << 20}\n"


def attempts(journal):
    """Maps each attempt to the uptimes of its first and last step."""
    found = {}
    for attempt, uptime in re.findall(r"(\S+) (\S+)\n", journal.read_text() if journal.exists() else ""):
        found[attempt] = (found.get(attempt, [float(uptime)])[0], float(uptime))
    return found


@pytest.mark.parametrize("seed", SEEDS)
def test_blame(site, seed, image_archive):
    (cluster, files), rng = site, random.Random(seed)
    cluster.reset()
    await_offers(cluster, 3)
    tenant, victim = new_tenant(cluster, f"green{seed}"), rng.choice(cluster.nodes)
    source = ("data", HOST_PATH)[seed // 4 % 2]
    for script in rng.sample(["exit 3", "cat /data/absent", "touch /read-only/file", "kill -9 $$"], 2):
        own_fault = tenant.start(script, "--volume", "data:/read-only:ro", "--volume", f"{HOST_PATH}:/data")
        ended = cluster.reaches(own_fault, "ended")
        assert ended["exit_code"] not in (0, None) and (ended["epoch"], ended["attempt"]) == (1, 1)

    fault, gpus = ("killed", "remounted", "absent", "killed and absent")[seed % 4], rng.choice([1, 1, 2])
    flags = ["--volume", f"{source}:/data", "--volume", f"{cluster.root}/shared:/journal", "--nodes", gpus]
    flags += [f"--prefer=zone:{cluster.view()[victim.name]['zone']}=100"]
    flags += ["--image", f"oci-archive:{image_archive}"] * (rng.random() < 0.5)
    if fault == "absent":
        files.unmount(victim.machine)
    lease = tenant.start(JOURNAL, *flags, gpus=f"{gpus}xh100")
    journal = cluster.root / "shared" / f"{lease}-0"
    wait(lambda: attempts(journal), "the first step")
    if fault != "absent":
        assert victim in [cluster.node_of(lease, rank) for rank in range(gpus)]
        time.sleep(rng.uniform(0, 1))
        files.kill_client(victim.machine)
        if fault != "killed":
            files.unmount(victim.machine)
        if fault == "remounted":
            files.mount(victim.machine)
        wait(lambda: len(attempts(journal)) > 1 or cluster.json("show", lease)["status"] == "ended", "the restart")
    (cluster.root / "shared" / f"{lease}.done").touch()
    ended = cluster.reaches(lease, "ended")
    if fault == "killed":
        files.unmount(victim.machine)
    if fault != "remounted":
        files.mount(victim.machine)

    assert ended["exit_code"] == 0, tenant.ok("why", lease)
    assert fault == "remounted" or victim.name not in [member["label"] for member in ended["members"]]
    journalled = sum(until - since for since, until in attempts(journal).values())
    assert cluster.json("bill", lease)["total_micros"] <= gpus * (journalled + TOLERANCE_S) * 1000
    assert not any(node.get("cordoned") for node in cluster.view().values())
    assert files.written_beneath() == []
