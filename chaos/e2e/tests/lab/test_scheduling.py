"""Guarantees, borrowing and placement by network, on four real nodes with one GPU each. Workloads are shell scripts."""

import os
import time

import pytest

from cluster import Cluster, wait

COMMIT = f"{os.environ['HOLDFAST']} checkpoint commit"
# Saves whenever the test touches a file, and prints any notice.
SAVES_ON_REQUEST = f"""cd "$HOLDFAST_CHECKPOINT_DIR"; echo "epoch $HOLDFAST_EPOCH found" $(ls).
while sleep 0.1; do
    [ ! -e "$HOLDFAST_NOTICE_FILE" ] || [ "$warned" ] || {{ warned=1; cat "$HOLDFAST_NOTICE_FILE"; echo; }}
    if rm "$REQUEST" 2>/dev/null; then mkdir step_1; echo 1 >step_1/w; {COMMIT} step_1; fi
done"""


@pytest.fixture(scope="module")
def nodes():
    with Cluster() as cluster:
        for index in range(4):
            cluster.add("--simulate", "1xh100", "--label", f"row=r{index % 2}", role="worker" if index else "replica")
        for tenant in ("physics", "biology"):
            cluster.ok("tenant", "set", tenant, "--trusted")
        yield cluster


@pytest.fixture
def cluster(nodes):
    yield nodes
    nodes.reset()
    nodes.ok("tenant", "set", "physics", "--guarantee", "h100=0")
    nodes.ok("topology", "delete")


def nodes_of(cluster, lease):
    return [member["label"] for member in cluster.reaches(lease, "active")["members"]]


def test_a_borrower_stops_just_after_its_next_checkpoint_and_resumes_with_the_time_that_it_had_left(cluster):
    cluster.ok("tenant", "set", "physics", "--guarantee", "H100=4")
    request = cluster.root / "save"
    flags = ["--tenant=biology", "--checkpoints", f"--env=REQUEST={request}"]
    borrower = cluster.lease(SAVES_ON_REQUEST, *flags)
    started = cluster.reaches(borrower, "active")
    assert "now: its GPUs are borrowed, and may be reclaimed from" in cluster.ok("why", borrower)
    assert "1 borrowed" in cluster.ok("queue") and "1 borrowed h100" in cluster.ok("tenant", "list")
    assert "would preempt once first in the queue: 1 leases" in cluster.ok("plan", "4xh100", "--tenant=physics")

    owner = cluster.lease("sleep 5", "--tenant=physics", gpus="4xh100")
    cluster.prints(borrower, '"cause":"reclaimed"')
    assert f"preempting {borrower}" in cluster.ok("why", owner)
    time.sleep(max(0, started["reclaimable_from_ms"] / 1000 - time.time()) + 2)
    assert cluster.json("show", borrower)["status"] == "active", "it has not saved yet"
    request.touch()
    assert cluster.reaches(owner, "ended")["end_reason"] == "completed"
    cluster.prints(borrower, "epoch 2 found step_1.")
    assert f"{owner} has reclaimed its borrowed GPUs" in cluster.ok("why", borrower)
    assert cluster.json("show", borrower)["expires_ms"] > started["expires_ms"] + 5_000


def test_a_lease_that_refuses_to_borrow_waits_for_the_guarantee(cluster):
    cluster.ok("tenant", "set", "physics", "--guarantee", "h100=1")
    assert "at most 3" in cluster.cli("tenant", "set", "biology", "--guarantee", "h100=4").stderr
    assert "the tenant's guarantee" in cluster.run("true", "--tenant=biology", "--no-borrow").stderr
    first, second = (cluster.lease("sleep 600", "--tenant=physics", "--no-borrow") for _ in range(2))
    assert cluster.reaches(first, "active")["guaranteed"]
    wait(lambda: "it does not borrow" in cluster.ok("show", second), "the reason")
    cluster.ok("release", first)
    cluster.reaches(second, "active")


def test_gangs_follow_labels_and_slurms_file(cluster):
    assert "topology set" in cluster.run("true", "--within=row", gpus="2xh100").stderr
    cluster.ok("topology", "set", "row")
    lease = cluster.lease("sleep 600", "--within=row", gpus="2xh100")
    assert sorted(nodes_of(cluster, lease)) in (["n0", "n2"], ["n1", "n3"])
    assert "within one row is 3" in cluster.cli("plan", "3xh100", "--within=row").stderr
    cluster.reset()

    file = cluster.root / "topology.conf"
    file.write_text("SwitchName=s1 Nodes=n[0,3,9]\nSwitchName=s2 Nodes=n[1-2]\nSwitchName=top Switches=s[1-2]\n")
    assert "have not joined: n9" in cluster.cli("topology", "import", file).stderr
    assert " ".join(cluster.ok("topology", "show").split()).startswith("NODE LEAF SPINE n0 s1 top n3 s1 top")
    ranks = nodes_of(cluster, cluster.lease("sleep 600", gpus="4xh100"))
    assert sorted(ranks[:2]) in (["n0", "n3"], ["n1", "n2"])


def test_a_job_outlasts_its_duration_in_the_queue_and_is_billed_no_more(cluster):
    flags = ["--yes", "--detach", "--zone=d", "--for=20s"]
    lease = cluster.ok("lease", "1xh100", *flags, "--", "sh", "-c", "echo epoch $HOLDFAST_EPOCH; sleep 600").strip()
    expiry = cluster.reaches(lease, "active")["expires_ms"] / 1000
    cluster.nodes[3].power_off()
    cluster.reaches(lease, "migrating")
    time.sleep(max(0, expiry - time.time()) + 3)
    assert cluster.json("show", lease)["status"] == "migrating"
    cluster.nodes[3].start()
    cluster.prints(lease, "epoch 2")
    ended = cluster.reaches(lease, "ended")
    assert ended["end_reason"] == "expired"
    assert 0 < ended["charged_micros"] <= ended["micros_per_hour"] * 20 / 3600
