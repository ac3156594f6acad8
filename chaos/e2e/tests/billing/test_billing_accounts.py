"""Accounts on real nodes: prepaid funds, stop notices, budgets, suspension, and the start of an outage."""

import json
import os
import time
from datetime import datetime

import pytest

from cluster import Cluster, lease_args, wait
from tenancy import Tenant, await_sandboxes

REJECTED, LEASE_ENDED, ACCOUNT_BLOCKED = 65, 66, 73

# Prints each change of its notice file. At SIGTERM it prints the file once more and saves a checkpoint.
WORKLOAD = """
    trap 'echo "term $(cat "$HOLDFAST_NOTICE_FILE")"; echo last >"$HOLDFAST_CHECKPOINT_DIR/state"; exit' TERM
    seen=start
    while :; do
        notice=$(cat "$HOLDFAST_NOTICE_FILE" 2>/dev/null || echo absent)
        [ "$notice" = "$seen" ] || echo "notice $notice"
        seen=$notice
        sleep 0.05
    done
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "2xh100")
        # One dollar a second.
        cluster.ok("price", "set", "h100", "3600")
        yield cluster


def balance(tenant):
    [account] = json.loads(tenant.ok("balance", "--json"))["accounts"]
    return account


def events(cluster, kind):
    lines = cluster.ok("--json", "events", "--after", "0", "--type", kind).splitlines()
    return [json.loads(line)["data"] for line in lines]


def test_a_prepaid_workload_is_warned_stopped_and_resumed(cluster):
    tenant = Tenant(cluster, "prepaid", "--trusted")
    cluster.ok("credit", "limit", tenant.name, "prepaid")
    assert tenant.fails(*lease_args("true"))[0] == ACCOUNT_BLOCKED
    cluster.ok("credit", "add", tenant.name, "4", "--reference", "wire-1")

    stopped = tenant.cli(*lease_args(WORKLOAD, "--checkpoints", "--name", "first"))
    output, status = stopped.stdout.decode(), stopped.stderr.decode()
    assert stopped.returncode == LEASE_ENDED, status
    [warning, *_] = [json.loads(line[7:]) for line in output.splitlines() if line.startswith("notice {")]
    assert (warning["cause"], warning["grace_ms"]) == ("funds", 10_000)
    assert round(datetime.fromisoformat(warning["stop"]).timestamp() * 1000) == warning["stop_ms"]
    assert output.splitlines()[-1].startswith("term {")
    assert "Notice: the workload will be stopped at" in status
    for text in (status, tenant.ok("show", "first"), tenant.ok("why", "first")):
        assert "funds are insufficient" in text and "cost cap" not in text, text
    lease = json.loads(tenant.ok("show", "first", "--json"))
    assert (lease["end_reason"], lease["charged_micros"]) == ("capped", 4_000_000)
    assert balance(tenant)["balance_micros"] == 0

    for rejected in (
        ["add", tenant.name, "4", "--reference", "wire-1"],
        ["add", tenant.name, "1" + "0" * 20, "--reference", "wire-2"],
        ["refund", tenant.name, "4.01", "--reference", "wire-2", "--lease", lease["id"]],
    ):
        assert cluster.cli("credit", *rejected).returncode in {64, REJECTED}
        assert balance(tenant)["balance_micros"] == 0
    metrics = cluster.http("GET", "/metrics", token=cluster.token("metrics"))[1]
    assert 'holdfast_tenant_limit_exhausted{tenant="prepaid",currency="USD",limit="funds",project=""} 1' in metrics

    cluster.ok("credit", "add", "--tenant", tenant.name, "5000", "--reference", "wire-2")
    script = 'cat "$HOLDFAST_CHECKPOINT_DIR/state"; test ! -e "$HOLDFAST_NOTICE_FILE"'
    assert tenant.ok(*lease_args(script, "--resume-from", lease["id"])) == "last\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="sandboxes need root")
def test_a_sandbox_sees_its_notice_come_and_go_and_is_stopped_by_suspension(cluster):
    await_sandboxes(cluster)
    tenant = Tenant(cluster, "stranger")
    lease = tenant.start(WORKLOAD)
    cluster.prints(lease, "notice absent")
    cluster.ok("budget", "set", tenant.name, "300", "--stop")
    cluster.prints(lease, '"budget"')
    assert "will be stopped at" in tenant.ok("why", lease).splitlines()[-1]
    cluster.ok("budget", "remove", tenant.name)
    wait(lambda: tenant.ok("logs", lease).count("notice absent") == 2, "the notice to be withdrawn")

    # The notice and the stop are one log entry.
    cluster.ok("tenant", "suspend", tenant.name)
    assert cluster.reaches(lease, "ended")["notice"]["cause"] == "suspended"
    assert json.loads(tenant.ok("logs", lease).split("term ")[1])["cause"] == "suspended"
    assert "ended (suspended)" in tenant.ok("show", lease)
    assert tenant.fails(*lease_args("true"))[0] == ACCOUNT_BLOCKED


def test_a_budget_warns_through_events_and_a_suspension_holds_the_queue(cluster):
    tenant = Tenant(cluster, "budgeted", "--trusted")
    cluster.ok("budget", "set", tenant.name, "100")
    for reference, amount in enumerate((50, 30, 20)):
        cluster.ok("credit", "charge", tenant.name, amount, "--reference", f"fee-{reference}")
    alerts = [alert for alert in events(cluster, "spend-alerted") if alert["tenant"] == tenant.name]
    assert [alert["level"] for alert in alerts] == ["low", "critical", "exhausted"]

    cluster.ok("cordon", "n0")
    lease = tenant.ok(*lease_args("true", "--detach", "--zone", "a")).strip()
    cluster.ok("tenant", "suspend", tenant.name)
    cluster.ok("uncordon", "n0")
    assert "the tenant is suspended" in tenant.ok("why", lease).split("now: ")[1]
    cluster.ok("tenant", "resume", tenant.name)
    assert cluster.reaches(lease, "ended")["end_reason"] == "completed"


@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_an_outage_starts_at_the_time_of_the_kill(cluster, leads):
    cluster.reset()
    leader = cluster.json("cluster", "status")["leader"]
    nodes = cluster.view()
    victim = next(node for node in cluster.nodes if (nodes[node.name]["id"] == leader) == leads)

    def last_heartbeats():
        # `last_heard`, the time of a node's last heartbeat, is logged when the node becomes unreachable.
        return [one["fields"]["last_heard"] for one in events(cluster, "fields-set") if "last_heard" in one["fields"]]

    known = len(last_heartbeats())
    before_ms = time.time() * 1000
    victim.power_off()
    after_ms = time.time() * 1000
    last_heartbeat_ms = wait(lambda: last_heartbeats()[known:], "the node to be unreachable")[0]
    # A healthy node renews within the 4 s of its lease, and detection takes at least 1.5 s.
    assert before_ms - 4000 < last_heartbeat_ms < after_ms + 1400


def test_a_workload_stops_at_its_funds_or_cap_while_its_daemon_is_down():
    with Cluster() as cluster:
        node = cluster.add("--simulate", "2xh100")
        cluster.ok("tenant", "set", "capped", "--trusted")
        cluster.ok("price", "set", "h100", "3600")
        cluster.ok("credit", "add", "default", "7", "--reference", "wire")
        cluster.ok("credit", "limit", "default", "prepaid")
        script = "sleep 3; echo running; exec sleep 600"
        leases = [cluster.lease(script), cluster.lease(script, "--tenant", "capped", "--cap", "7")]
        for lease in leases:
            cluster.prints(lease, "running")
        node.stop()
        wait(lambda: not node.workload_pids(), "the supervisor to stop the workload")
        node.start()
        assert wait(lambda: {cluster.json("bill", one)["total_micros"] for one in leases} == {7_000_000}, "the bills")
