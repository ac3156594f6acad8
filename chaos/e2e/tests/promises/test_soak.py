"""A soak test: repeats the five randomized checks of test_promises*.py on one cluster, with faults in between.

The voters are never killed, and must not leak memory, threads or file descriptors.
"""

import copy
import os
import random
import shutil
import signal
import threading
import time
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

import test_promises_money as money
import test_promises_status as status
from cluster import wait
from lab import SWITCH
from money_model import SECOND
from money_scenario import FAULTS, PRICES, now
from services import call
from tenancy import await_sandboxes
from test_promises import DISK_MIB, check_fault_attribution, check_tenant_isolation, make_testbed
from test_promises_data import STYLES, restart_and_check, start_writers

MINUTES = float(os.environ.get("HOLDFAST_SOAK_MINUTES", "30"))
SEED = int(os.environ.get("HOLDFAST_SOAK_SEED") or random.randrange(10**6))
VOTERS, WORKERS = 3, 2
# Memory has room for the bounded caches that are still filling: recent events, ended leases and the index.
# sled starts seven threads at its first flush, which can come late.
GROWTH_MAX = {"MiB": 16, "threads": 16, "descriptors": 8}


def measure(node):
    process = Path(f"/proc/{node.daemon.process.pid}")
    fields = {line.split(":")[0]: line.split()[1:] for line in (process / "status").read_text().splitlines()}
    return {
        "MiB": (int(fields["RssAnon"][0]) + int(fields["VmSwap"][0])) >> 10,
        "threads": int(fields["Threads"][0]),
        "descriptors": len(list((process / "fd").iterdir())),
    }


def baselines(series):
    """The tenth percentile of each third. Load makes peaks, whereas a leak raises the baseline."""
    size = len(series) // 3
    return [sorted(series[at * size : (at + 1) * size])[size // 10] for at in range(3)]


def is_flat(series, allowed):
    _warm_up, middle, last = baselines(series)
    return last - middle <= allowed


@pytest.mark.parametrize(("what", "leak_per_minute"), [("MiB", 2), ("threads", 2), ("descriptors", 1)])
def test_the_criterion_finds_a_planted_leak(what, leak_per_minute):
    rng = random.Random(1)
    no_leak = [min(at, 300) / 3 + rng.choice([0, 0, 1, 30, 200]) for at in range(1800)]
    assert is_flat(no_leak, GROWTH_MAX[what])
    assert not is_flat([value + leak_per_minute * at / 60 for at, value in enumerate(no_leak)], GROWTH_MAX[what])


@contextmanager
def background(work):
    (thread := threading.Thread(target=work, args=[done := threading.Event()])).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class SoakScenario(money.PowerCutScenario):
    """The billing scenario on an existing cluster, which keeps running afterwards."""

    def __init__(self, seed, testbed):
        super().__init__(seed, testbed.network, cluster := testbed.cluster)
        self.offset, self.minimum, self.tax, self.paid, self.token = 0, 0, "0", testbed.paid, testbed.token
        self.machines = {node.name: node.machine for node in cluster.nodes}
        self.node_ids = {name: str(node["id"]) for name, node in cluster.view().items()}
        self.journal.mkdir()
        self.after = self.get("state")["cursor"]
        # Cluster time has drifted from the boot clock through earlier elections.
        self.boot_ms, sent = 0, now()
        self.request("PUT", f"/v1/tenants/early-{seed}", {})
        self.uncertainty = now() - sent
        self.boot_ms = (self.events("--type=tenant-set")[-1].at - sent) * 1000 / SECOND

    def events(self, *flags):
        return super().events(f"--after={self.after}", *flags)

    def has_recovered(self, fault):
        is_back = fault.kind == "partition" or self.events("--type=node-registered")
        return is_back and all(node["status"] == "ready" for node in self.get("nodes")["nodes"])


def billing_round(testbed, rng):
    cluster, run = testbed.cluster, SoakScenario(rng.getrandbits(32), testbed)
    (tariff := cluster.root / "tariff.toml").write_text(
        f"gpus.h100 = {{ on_demand = {PRICES['on-demand']}, spot = {PRICES['spot']} }}"
    )
    cluster.ok("tariff", "apply", tariff)
    cluster.ok("credit", "add", "prepaid", 1, "--reference", run.seed)
    run.paid["prepaid"] += 10**6
    kind = rng.choice(FAULTS)
    victim = rng.choice(cluster.nodes if kind == "partition" else cluster.nodes[VOTERS:])
    with background(run.probe_latency):
        for spec in ({"isolation": "keep"}, {"tenant": "prepaid"}, run.gang_fields()):
            run.lease(prefer_zones={run.zone(victim): 1000}, **spec)
        run.run_random_actions(3)
        time.sleep(rng.uniform(2, 5))
        with run.fault(kind, [victim], rng.uniform(5, 9)):
            run.run_random_actions(2)
        findings = list(money.check_draft_invoices(run))
        (run.journal / "hurry").touch()
        run.month = f"{datetime.now(UTC):%Y-%m}"
        run.finish()
    run.history.clock_lag += run.uncertainty
    lines = [line for tenant in run.paid for invoice in money.invoices(run, tenant) for line in invoice["lines"]]
    findings += money.check_leases(run, [line for line in lines if line["lease"] in run.lease_specs])
    findings += [finding for tenant in run.paid for finding in money.check_account(run, tenant)]
    assert not findings, "\n".join(findings + run.steps)
    cluster.ok("price", "set", "h100", "3.60")


def data_round(testbed, rng):
    jobs = start_writers(testbed.cluster, rng, [*rng.sample(STYLES, 2), "none"], rng.choice("de"))
    for fault in (rng.choice(["power", "early power", "loss"]), rng.choice(["migrate", "retry"])):
        findings = restart_and_check(testbed.cluster, jobs, fault, rng)
        assert not findings, "\n".join(findings)


def status_round(testbed, rng):
    # A worker holds the first replica, so that no two voters are cut off.
    check_drained = partial(status.check_drained, flags=[f"--zone={rng.choice('de')}"])
    for scenario in (check_drained, status.check_protected, status.check_active):
        for node in scenario(testbed.cluster, rng):
            status.check_node_ready(testbed.cluster, node)


def isolation_round(testbed, rng):
    cluster, names = testbed.cluster, ("blue", f"red-{rng.getrandbits(32)}")
    check_tenant_isolation(testbed, rng, testbed.network.marker(SWITCH), names)
    cluster.cli("tenant", "suspend", names[1])
    for service in cluster.json("service", "list")["services"]:
        cluster.http("DELETE", f"/v1/services/{service['name']}?tenant={service['tenant']}", token=testbed.token)
    for reservation in cluster.json("reservations")["reservations"]:
        cluster.cli("unreserve", reservation["id"], "--yes")


def fault_round(testbed, rng):
    # A job must be able to reach its scratch limit. If earlier rounds' data fills the disk first, it is a node fault.
    disk = testbed.cluster.nodes[1].data
    call("mount", "-o", f"remount,size={2 * DISK_MIB}m", disk)
    check_fault_attribution(testbed, rng.getrandbits(16), testbed.archive)
    for big in disk.glob("executor/lease-*/work/big"):
        big.unlink(missing_ok=True)
    call("mount", "-o", f"remount,size={DISK_MIB}m", disk)
    # A node probes its helper programs again when it starts.
    testbed.cluster.nodes[-1].power_off()
    # With the image unpacked, a later round would not need the `skopeo` that it breaks.
    for image in testbed.cluster.nodes[-1].data.glob("executor/images/*/"):
        shutil.rmtree(image)
    for program in testbed.programs[-1].iterdir():
        program.unlink()
        program.symlink_to(shutil.which(program.name))


def disrupt_voter(testbed, rng):
    """Cuts off or pauses a voter under some jobs, all of which must succeed."""
    cluster, node = testbed.cluster, rng.choice(testbed.cluster.nodes[:VOTERS])
    leases = [cluster.lease("sleep 2") for _ in range(4)]
    pause = [partial(node.daemon.process.send_signal, number) for number in (signal.SIGSTOP, signal.SIGCONT)]
    begin, end = rng.choice([pause, (node.power_off, node.start)])
    begin()
    time.sleep(rng.uniform(1, 7))
    end()
    assert [cluster.reaches(lease, "ended")["exit_code"] for lease in leases] == [0] * len(leases)


def recover(cluster):
    cluster.reset()
    wait(lambda: all(node["devices_free"] == node["devices"] for node in cluster.view().values()), "free GPUs")
    wait(lambda: sum(node["voter"] for node in cluster.view().values()) == VOTERS, "the voters")
    await_sandboxes(cluster)


def test_soak(archive):
    rng, samples, cycles = random.Random(SEED), [], 0
    print(f"\nHOLDFAST_SOAK_SEED={SEED}")
    with make_testbed(VOTERS + WORKERS, voters=VOTERS) as testbed:
        cluster, voters = testbed.cluster, testbed.cluster.nodes[:VOTERS]
        testbed.archive, testbed.token, testbed.paid = archive, cluster.token("operator"), {"postpaid": 0, "prepaid": 0}
        for tenant in testbed.paid:
            cluster.ok("tenant", "set", tenant, "--trusted")
        cluster.ok("credit", "limit", "prepaid", "prepaid")
        for node in voters:
            # An oracle that powers a voter off only cuts its network.
            node.power_off, node.start = (partial(testbed.network.connect, node.machine, on) for on in (False, True))
        recover(cluster)

        def sample(done):
            while not done.wait(1):
                samples.append([measure(node) for node in voters])

        began = time.monotonic()
        with background(sample):
            while not cycles or time.monotonic() - began < MINUTES * 60:
                for oracle in rng.sample([data_round, billing_round, isolation_round, fault_round, status_round], 5):
                    print(f"{time.monotonic() - began:4.0f} s {oracle.__name__:16}", *map(measure, voters), flush=True)
                    testbed.cluster = copy.copy(cluster)
                    testbed.cluster.root = cluster.root / f"{oracle.__name__}{cycles}"
                    testbed.cluster.root.mkdir()
                    for step in (oracle, disrupt_voter):
                        step(testbed, random.Random(rng.random()))
                        assert all(node.daemon.alive() for node in voters)
                        recover(cluster)
                cycles += 1

    series = {(f"n{at}", what): [one[at][what] for one in samples] for at in range(VOTERS) for what in GROWTH_MAX}
    for key, values in series.items():
        print(*key, "by thirds:", *baselines(values))
    if cycles < 3:
        pytest.skip("the oracles passed, but growth is checked only after three cycles of them")
    assert not [key for key, values in series.items() if not is_flat(values, GROWTH_MAX[key[1]])]
