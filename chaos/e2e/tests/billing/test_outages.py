"""Bills after faults that overlap, or that are too short for the log to notice."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Node, wait
from money_model import SECOND, read_journals
from money_scenario import FOREVER, PRICES, scenario

# Seeds that give `scenario` a cluster of that size.
ONE_NODE, THREE_NODES = 7, 1


def ranks(run, lease):
    return [rank for attempt in read_journals(run.journal, lease).values() for rank in attempt]


def start(run, stop=(0, 10), **fields):
    lease = run.lease(stops=[stop], **fields)
    wait(lambda: run.get(f"leases/{lease}")["status"] == "active", "the start")
    time.sleep(run.minimum + 1)
    return lease


def assert_bill_matches_runtime(run, lease):
    run.release(lease)
    wait(lambda: run.get(f"leases/{lease}")["status"] == "ended", "the end")
    ran = sum(rank.last_seen - rank.forked for rank in ranks(run, lease)) / SECOND

    def billed():
        bill = run.get(f"leases/{lease}/bill")
        return (bill["total_micros"] + bill["other_micros"]) * 3600 / PRICES["on-demand"] / 1e6

    wait(lambda: billed() > ran - 2, f"a bill for {ran} s")
    assert billed() < ran + 1


@pytest.mark.parametrize(
    ("seed", "fault", "isolation"), [(THREE_NODES, "partition", "keep"), (ONE_NODE, "restart", "freeze")]
)
def test_unobserved_time_is_billed_after_a_power_loss(seed, fault, isolation):
    with scenario(seed) as run:
        node = run.cluster.nodes[-1]
        wait(lambda: all(node["voter"] for node in run.get("nodes")["nodes"]), "the voters")
        lease = start(run, isolation=isolation, zones=[run.zone(node)])
        with run.fault(fault, [node], 15):
            time.sleep(10)
            node.kill_workloads()
        assert_bill_matches_runtime(run, lease)


def test_a_dead_job_is_not_billed_through_a_short_outage():
    with scenario(ONE_NODE) as run:
        lease = start(run)
        # An entry just before the fault keeps the gap in the log under five seconds.
        run.request("PUT", "/v1/tenants/late", {})
        with run.fault("power", run.cluster.nodes, 2):
            pass
        wait(lambda: len(ranks(run, lease)) == 2, "the second attempt")
        assert_bill_matches_runtime(run, lease)


def test_a_lease_that_starts_as_its_daemon_dies_ends_in_time():
    with scenario(ONE_NODE) as run:
        node = run.cluster.nodes[0]
        lease = run.lease(FOREVER, [(0, 10)], isolation="keep", duration_ms=2000)
        while not any(run.cluster.root.glob("n0/executor/lease-*/supervisor.json")):
            time.sleep(0.001)
        node.stop(signal.SIGKILL)
        (rank,) = wait(lambda: [rank for rank in ranks(run, lease) if rank.exited], "the exit")
        assert 1.5 < (rank.sigterm - rank.forked) / SECOND < 7


def test_a_lease_whose_funds_run_out_in_a_restart_is_not_started_again():
    with scenario(ONE_NODE) as run:
        run.cluster.ok("credit", "withdraw", "prepaid", str(run.paid["prepaid"] / 1e6 - 1)[:4], "--reference", "out")
        lease = start(run, tenant="prepaid")
        with run.fault("restart", run.cluster.nodes, 0):
            wait(lambda: ranks(run, lease)[0].exited, "the node's own stop")
        wait(lambda: run.get(f"leases/{lease}")["status"] == "ended", "the end")
        assert len(ranks(run, lease)) == 1
        assert all(row["down_ms"] == 0 for row in run.get("sla")["leases"])


@pytest.mark.parametrize("daemon_returns_after", ["sigterm", "exited"])
def test_a_stop_by_the_node_is_free_for_ten_seconds(daemon_returns_after):
    with scenario(ONE_NODE) as run:
        # The cap pays for 30 s, of which 10 s are held back for the grace period. The job needs 8 s to stop.
        lease = start(run, stop=(8, 20), cap_micros=PRICES["on-demand"] * 10**6 * 30 // 3600)
        with run.fault("restart", run.cluster.nodes, 0):
            wait(lambda: getattr(ranks(run, lease)[0], daemon_returns_after), "the node's own stop", 60)
        wait(lambda: run.get(f"leases/{lease}")["status"] == "ended", "the end")
        (rank,) = ranks(run, lease)
        billed = run.get(f"leases/{lease}/bill")["total_micros"] * 3600 / PRICES["on-demand"] / 1e6
        assert billed == pytest.approx((rank.sigterm - rank.forked) / SECOND, abs=1.5)


def test_a_reserved_gpu_is_free_if_its_node_misses_a_cluster_restart():
    with scenario(THREE_NODES) as run:
        *others, dead = run.cluster.nodes
        wait(lambda: all(node["voter"] for node in run.get("nodes")["nodes"]), "the voters")
        # After the month's end, no part of the time is settled by a credit.
        wait(lambda: any(event.type == "month-closed" for event in run.events()), "the end of the month", 120)
        run.create_commitment([next(gpu for gpu in run.get("gpus")["gpus"] if gpu["label"] == dead.name)])
        for node in run.cluster.nodes:
            node.power_off()
        time.sleep(6)
        with ThreadPoolExecutor() as pool:
            list(pool.map(Node.start, others))
        wait(lambda: run.cluster.view()[dead.name]["status"] != "ready", "the detection")
        run.cluster.ok("reservation", "delete", run.commitments[0].id, "--waive-fee", "--yes")

        dead_id = run.node_ids[dead.name]
        last = {event.type: event for event in run.events() if event.data.get("node", dead_id) == dead_id}
        # `silence-ended` ends a quorum outage. `had` is how long the reservation held its GPUs, in milliseconds.
        before = last["silence-ended"].data["since"] - last["reservation-made"].at
        undetected = last["node-unreachable"].at - last["silence-ended"].at
        assert last["reservation-charged"].data["had"] * SECOND / 1000 < before + undetected / 2
