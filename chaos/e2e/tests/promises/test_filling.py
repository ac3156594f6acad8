"""The Data and Status oracles for a workspace or volume whose files are still arriving (docs/testing.md).

A test's name ends in its seed. The workload is jobs/filer.py, and fill_model.py judges what it finds.
"""

import random
import signal
import time

import pytest

from cluster import wait
from fill_model import BY_PATH, MIB, READS, WRITES, Generator
from filling import KINDS, STALLED, UNLIMITED, Filling, site
from test_promises import SEEDS

LARGE_MIB = 120
# With less than this left to fetch, the next fault begins on another node.
RESERVE_MIB = 50


class Scenario(Filling):
    def __init__(self, site, kind, rng, is_patient):
        super().__init__(site, kind)
        self.rng, self.generator, self.is_patient = rng, Generator(rng, is_root=kind != "volume"), is_patient
        self.do(*self.generator.tree(LARGE_MIB))

    def operations(self, kinds, large=0.0, syncs=0.0):
        return self.generator.operations(self.model.now, kinds, large, syncs)

    def work(self):
        """Changes files by their paths, whether they have arrived or not, and then opens some."""
        self.do(*self.operations(self.rng.sample(BY_PATH, 6), large=0.4))
        if self.rng.random() < 0.7:
            kinds = self.rng.choices([*WRITES, "read", "map"], k=6)
            self.do(*self.operations(kinds, syncs=0.5))
            self.do(*self.operations([self.rng.choice([*READS, *WRITES])], large=1, syncs=0.5))

    def start_cold(self):
        """A node that has run it before may still have its data. A new node has none."""
        self.start_on()
        if not self.left_bytes():
            self.site.warm.add(self.node.name)
            self.start_on(self.site.add())
        assert self.left_bytes(), "the start has waited for all data"

    def prepare(self):
        """Does some work, and leaves much to fetch."""
        for _ in range(3):
            if self.node != self.slow or self.left_bytes() < RESERVE_MIB * MIB:
                self.start_cold()
            self.work()
            if self.left_bytes() >= RESERVE_MIB * MIB // 2:
                return
        pytest.fail("the fill ends too soon for a fault")

    def strike(self, fault):
        """Asserts that the fill is in progress."""
        left = self.left_bytes()
        assert left, f"the fill has ended before {fault}"
        print(f"{time.strftime('%T')} on {self.node.name}, with {left // MIB} MiB left: {fault}")

    def open_large(self):
        """Begins to read a file that has probably not arrived."""
        self.send(self.operations([self.rng.choice(READS)], large=1))

    def replicas(self):
        return self.site.named(self.view()["snapshot"]["replicas"])


def snapshot(it):
    """A job reads the snapshot on another node, from a fork if it is a workspace."""
    it.strike("a snapshot")
    fork = f"fork{it.rng.getrandbits(32)}"
    if it.kind == "volume":
        it.snapshot()
    else:
        it.cli("workspace", "fork", "dev", fork)
    it.strike("the end of the snapshot")
    it.check_job("a fork", it.start_job(it.rng.choice(it.replicas()), source=fork), it.model.now)


def copy_out(it):
    it.strike("cp")
    path = it.rng.choice(["small", "large/bin"])
    it.check_copy("cp from the lease", it.model.now, path, f"dev:{it.top}/{path}/.")
    it.check_copy(
        "cp from a snapshot", it.model.now, "", f"--address={it.rng.choice(it.replicas()).address}", it.stored(".")
    )


def stop_and_start(it):
    it.open_large()
    it.strike("a stop, and a start on the same node")
    it.start_on(it.node)


def move(it):
    it.open_large()
    node = it.rng.choice([None, it.rng.choice(it.replicas())])
    it.strike(f"a stop, and a start {'on a holder' if node else 'elsewhere'}")
    it.start_on(node)


def daemon_restart(it):
    """The workload keeps running, and its opens wait for the daemon."""
    it.send(it.operations(it.rng.sample([*BY_PATH, *READS, *WRITES], 8), large=0.3))
    it.strike("a daemon restart")
    it.node.stop(it.rng.choice([signal.SIGTERM, signal.SIGKILL]))
    assert not it.view().get("files_local")
    it.site.bring_back(it.node)
    it.finish()
    it.check("a daemon restart")


def power_cut(it):
    # A restored directory is certain to be durable from its first snapshot on. Before, a cut may undo the start.
    is_early, saved_ms = it.rng.random() < 0.2, it.view()["saved_ms"]
    if not is_early:
        it.snapshot()
    it.do(*it.operations(it.rng.sample([*WRITES, *BY_PATH], 10), syncs=1), {"op": "commit"})
    committed_ns = time.time_ns()
    it.do(*it.operations(it.rng.sample([*WRITES, *BY_PATH, "read"], 5)))
    it.open_large()
    it.strike("a power cut")
    it.node.power_off()
    cut_ms = time.time() * 1000
    it.site.bring_back(it.node)
    it.until(lambda: it.filer.newest() != it.filer.start, "the restart", 2)
    rollback = it.view()["rollback"]
    if rollback and rollback["at_ms"] > committed_ns / 1e6:
        assert is_early, f"a rollback after a power cut at {cut_ms}: {rollback}"
        it.restarted("an early power cut", saved_ms * 10**6)
    else:
        it.restarted("a power cut", committed_ns, is_power_cut=True)


def holder_loss(it):
    """Status: either replica that `show` names has the whole snapshot, also after a power cut of the other."""
    view, state = it.snapshot(), it.model.now
    assert len(view["snapshot"]["replicas"]) == 2, view
    it.open_large()
    it.strike("the loss of a holder")
    lost, other = it.rng.sample(it.site.named(view["snapshot"]["replicas"]), 2)
    lost.power_off()
    wait(lambda: it.site.cluster.view()[lost.name]["status"] != "ready", "the loss")
    it.check_snapshot("the other replica", state, view["snapshot"]["id"], other)
    it.finish()
    it.site.bring_back(lost)


def holders_away(it):
    """Opens wait, or the workload restarts with all its changes."""
    it.strike("the loss of all holders")
    is_patient, it.is_patient = it.is_patient, False
    for node in (away := [node for node in it.site.named(it.site.warm - {"n0"}) if node != it.node]):
        it.rng.choice([node.power_off, lambda node=node: it.site.network.connect(node.machine, False)])()
    it.do(*it.operations(it.rng.sample(BY_PATH, 6), large=0.4))
    it.send([{"op": "scan", "reads": True}] if is_patient else it.operations(["read"] * 3, large=1))
    if is_patient:
        wait(lambda: "cannot be fetched" in str(it.view()["warnings"]), "a warning")
        wait(lambda: it.dev.view()["state"] != "running", "the end of the billed wait")
    else:
        time.sleep(it.rng.uniform(1, 6))
    it.site.bring_back(*away)
    if is_patient:
        it.restarted("the loss of all holders")
    else:
        it.finish()


def node_loss(it):
    """It restarts from a snapshot, and the lost node brings the later changes back, with the files that it lacked."""
    saved_ms = it.snapshot()["saved_ms"]
    it.do(*it.operations(it.rng.sample([*WRITES, *BY_PATH], 8), large=0.1))
    last, lost, known = it.model.now, it.node, it.view()["recovered"]
    it.open_large()
    it.strike("the loss of the node")
    if it.rng.random() < 0.5:
        it.site.network.connect(lost.machine, False)
    else:
        lost.power_off(flush=True)
    it.dev.leaves(lost)
    it.restarted("the loss of the node", saved_ms * 10**6)
    it.site.bring_back(lost)
    if it.model.now is not last:
        (recovered,) = it.until(lambda: {*it.view()["recovered"]} - {*known}, "a recovered snapshot")
        it.check_snapshot("the recovered snapshot", last, recovered, it.rng.choice(it.replicas()))
    it.site.warm.add(lost.name)


def check_complete(it):
    """Status: once the view has `files_local`, its node needs no other."""
    if it.node != it.slow or not it.left_bytes():
        it.start_cold()
    it.strike("the end of the fill")
    it.throttle(UNLIMITED)
    wait(lambda: it.view().get("files_local"), "the end of the fill")
    it.throttle(STALLED)
    for node in it.site.cluster.nodes[1:]:
        if node != it.node:
            node.power_off()
    it.check_job("the end", it.filer, it.model.now)


FAULTS = (snapshot, copy_out, stop_and_start, move, daemon_restart, power_cut, holder_loss, holders_away, node_loss)


def faults_of(seed, rng):
    """Seeds take turns, so that any nine in a row give each fault to each kind of tree."""
    faults = [*FAULTS[seed // len(KINDS) % 3 :: 3], holders_away if seed % 5 == 0 else rng.choice(FAULTS)]
    return rng.sample(faults, len(faults))


@pytest.mark.parametrize("seed", SEEDS)
def test_filling(seed):
    rng = random.Random(seed)
    kind, faults = KINDS[seed % len(KINDS)], faults_of(seed, rng)
    with site() as testbed:
        it = Scenario(testbed, kind, rng, is_patient=seed % 5 == 0)
        try:
            for fault in faults:
                it.prepare()
                fault(it)
            check_complete(it)
        finally:
            print(f"{it.kind}: {[fault.__name__ for fault in faults]}", *it.findings, sep="\n")
    if it.findings:
        pytest.fail("\n".join(it.findings), pytrace=False)
