"""Daemons that start with a wrong clock, under libfaketime."""

import time
from pathlib import Path

from cluster import Cluster, lease_args, wait

DAY = 86400


def shift_clock(cluster, seconds):
    """Steps the clock of every process that runs with the returned environment."""
    (cluster.root / "offset.new").write_text(f"{seconds:+}\n")
    return {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME_TIMESTAMP_FILE": str((cluster.root / "offset.new").replace(cluster.root / "offset")),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }


def restart(cluster, env):
    for node in cluster.nodes:
        node.stop()
    for node in cluster.nodes:
        node.env = env
        node.start()


def await_time_warnings(cluster, *codes, env=None):
    """Waits until `cluster status` has exactly these warnings about time, and returns cluster time less real time."""

    def status():
        if '"clock"' not in cluster.cli("--json", "cluster", "status", env=env).stdout:
            return None
        status = cluster.json("cluster", "status", env=env)
        found = tuple(warning["code"] for warning in status["warnings"] if "time" in warning["code"])
        return found == codes and status

    return wait(status, f"the warnings {codes}")["clock"]["cluster_ms"] / 1000 - time.time()


def set_time(cluster, *flags, env=None):
    wait(lambda: cluster.cli("cluster", "set-time", "--yes", *flags, env=env).returncode == 0, "the time to be set")


def test_a_wrong_clock_expires_closes_and_renews_nothing():
    with Cluster() as cluster:
        node = cluster.add("--simulate", "2xh100")
        lease = cluster.lease("echo started; sleep 600")
        cluster.prints(lease, "started")
        blocking, queued = cluster.lease("sleep 600"), cluster.lease("true")
        cluster.reaches(blocking, "active")
        token = {"HOLDFAST_TOKEN": cluster.token("operator", "--for", "1h")}
        certificate = (node.data / "identity/node.crt").read_text()

        restart(cluster, shift_clock(cluster, 200 * DAY))
        assert abs(await_time_warnings(cluster, "cluster-time-behind", env=token)) < 60
        node.daemon.expect("run `holdfast cluster set-time`")
        assert "correct the wrong one first" in cluster.cli("cluster", "set-time", "--yes").stderr
        cluster.ok("release", blocking)
        wait(lambda: "cluster time is not confirmed" in cluster.ok("why", queued), "the queued lease to be held")
        cluster.ok("release", queued)
        assert cluster.run("true").returncode == 0
        assert (node.data / "identity/node.crt").read_text() == certificate

        shift_clock(cluster, 0)
        assert abs(await_time_warnings(cluster)) < 60
        cluster.reaches(lease, "active")
        assert cluster.ok("logs", lease).count("started") == 1
        assert '"is_final":true' not in cluster.ok("--json", "invoices")


def test_a_confirmed_jump_closes_months_and_a_rewind_reopens_them():
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "2xh100")
        cluster.ok("reserve", "1xh100", "--months", "36", "--yes")
        cluster.ok("credit", "add", "default", "100", "--reference", "before")
        future = shift_clock(cluster, 400 * DAY)
        restart(cluster, future)
        # By that clock the certificates have expired, and yet clients connect with either.
        for env in (future, None):
            assert abs(await_time_warnings(cluster, "cluster-time-behind", env=env)) < 60
        set_time(cluster, env=future)
        wait(lambda: '"is_final":true' in cluster.ok("--json", "invoices", env=future), "months to close")
        cluster.ok("credit", "add", "default", "50", "--reference", "during", env=future)
        lease = cluster.ok(*lease_args("echo started; sleep 600", "--detach"), env=future).strip()
        cluster.prints(lease, "started")

        shift_clock(cluster, 0)
        await_time_warnings(cluster, "cluster-time-ahead")
        assert "holdfast cluster status" in cluster.run("true").stderr
        assert "--rewind" in cluster.cli("cluster", "set-time", "--yes").stderr
        set_time(cluster, "--rewind", "--address", cluster.nodes[2].address)
        for node in cluster.nodes:
            assert abs(await_time_warnings(cluster, env={"HOLDFAST_ADDRESS": node.address})) < 60
        assert cluster.run("true").returncode == 0
        assert 3000 < cluster.reaches(lease, "active")["expires_ms"] / 1000 - time.time() < 3660
        assert cluster.ok("logs", lease).count("started") == 1
        invoice = cluster.json("invoice", "--tenant", "default", "--month", time.strftime("%Y-%m", time.gmtime()))
        assert not invoice["is_final"]
        assert [payment["reference"] for payment in invoice["payments"]] == ["before", "during"]
        assert 149e6 < invoice["closing_balance_micros"] <= 150e6
