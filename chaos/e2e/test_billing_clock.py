"""Daemons that start with a wrong clock, under libfaketime."""

import time
from pathlib import Path

from cluster import Cluster, wait

DAY = 86400


def shift(cluster, seconds):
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


def warns(cluster, *codes, env=None):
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
        token = {"HOLDFAST_TOKEN": cluster.token("operator", "--for", "1h")}
        certificate = (node.data / "identity/node.crt").read_text()

        restart(cluster, shift(cluster, 200 * DAY))
        assert abs(warns(cluster, "cluster-time-behind", env=token)) < 60
        node.daemon.expect("run `holdfast cluster set-time`")
        assert "correct the wrong one first" in cluster.cli("cluster", "set-time", "--yes").stderr
        assert cluster.run("true").returncode == 0
        assert (node.data / "identity/node.crt").read_text() == certificate

        shift(cluster, 0)
        assert abs(warns(cluster)) < 60
        cluster.reaches(lease, "active")
        assert cluster.ok("logs", lease).count("started") == 1
        assert '"is_final":true' not in cluster.ok("--json", "invoices")
