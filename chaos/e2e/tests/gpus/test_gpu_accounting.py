"""Storage quotas at a launch, the dates of checkpoints, and which webhooks are notified of a stall."""

import shutil
import time

import pytest

from cluster import Cluster, wait
from scenario import config_flags, webhook_receiver
from tenancy import Tenant, await_sandboxes, configure, run_args


@pytest.mark.parametrize("flags", [["--storage=0"], ["--storage=1KiB"], ["--storage=0", "--trusted"]])
def test_a_tenant_without_storage_runs_jobs_and_keeps_no_cache(tenant, rental, flags):
    rental.ok("tenant", "set", tenant.name, *flags)
    script = "cd $XDG_CACHE_HOME && ls && head -c 30M /dev/zero >wheel && sleep 1"
    assert [tenant.run(script, "--zone=a") for _ in range(2)] == ["", ""]


def test_an_image_or_an_upload_without_storage_fails_unbilled(tenant, rental, image):
    rental.ok("tenant", "set", tenant.name, "--storage=0")
    assert "storage quota" in tenant.fails(*run_args("true", "--image", image))[1]
    (tenant.project / "train.py").write_text("pass")
    assert "storage quota" in tenant.fails(*run_args("true"))[1]
    assert tenant.balance() == 0


def test_an_empty_cache_outlasts_the_loss_of_its_quota(tenant, rental):
    lease = tenant.start("echo up; sleep 600", "--zone=a")
    rental.prints(lease, "up")
    rental.ok("tenant", "set", tenant.name, "--storage=0")
    # A new workload has the node measure all of them.
    tenant.run("sleep 2", "--zone=a")
    assert rental.json("show", lease)["status"] == "active"


def test_a_kill_for_the_quota_during_a_launch_is_not_the_nodes_fault():
    with Cluster() as cluster:
        # As if another job filled the cache while runc starts this one.
        fill = f"cd {cluster.root}/n0/executor/*/blue.*; fallocate -l 60M model; sleep 100"
        script = f'if grep -qs "echo slow" config.json; then {fill}; fi; exec {shutil.which("runc")} "$@"'
        (runc := cluster.root / "runc").write_text(f"#!/bin/sh -e\n{script}\n")
        runc.chmod(0o755)
        cluster.add(*configure(cluster), env={"PATH": f"{cluster.root}:{cluster.env['PATH']}"})
        await_sandboxes(cluster)
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        lease = Tenant(cluster, "blue", "--storage=20MiB").start("echo slow")
        wait(lambda: (shown := cluster.json("show", lease))["status"] == "ended" or shown["epoch"] > 1, "the kill")
        shown = cluster.json("show", lease)
        assert (shown["epoch"], shown.get("exit_code"), cluster.view()["n0"]["launch_failures"]) == (1, 126, 0)
        assert "storage quota is 20 MiB" in cluster.ok("logs", lease)


@pytest.mark.parametrize("save", ["echo 1 >model.bin", "mkdir step-1; cp -p /bin/sh step-1/weights"])
def test_lost_work_counts_from_the_save(save):
    with Cluster() as cluster:
        node = cluster.add("--simulate", "1xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        (tariff := cluster.root / "tariff.toml").write_text('gpus.h100.on_demand = 360\nbilling.lost_work_max = "1h"')
        cluster.ok("tariff", "apply", tariff)
        tenant, journal = Tenant(cluster, "blue", "--trusted"), cluster.root / "journal"
        note = f"date +%s.%N >>{journal}"
        script = (
            f"[ ! -e {journal} ] || exit 0; cd $HOLDFAST_CHECKPOINT_DIR; {note}; sleep 3; {save}; {note}; sleep 600"
        )
        lease = tenant.start(script, "--checkpoints")
        (checkpoint,) = wait(lambda: cluster.checkpoints(lease), "the checkpoint")
        started, saved = map(float, journal.read_text().split())
        assert saved - 1 < checkpoint["taken"] / 1000 <= saved
        unsaved = time.time() - saved
        assert cluster.json("show", lease)["failover"]["would_lose_ms"] / 1000 > unsaved - 0.1

        node.kill_workloads()
        cluster.reaches(lease, "ended")
        # A second costs ten cents, so rounding the charge and the credit hardly matters.
        assert -tenant.balance() / 100_000 == pytest.approx(saved - started, abs=1)


def test_only_a_webhook_that_states_its_version_gets_new_kinds_of_warning():
    with Cluster() as cluster, webhook_receiver() as (old, released), webhook_receiver() as (new, current):
        (script := cluster.root / "script").write_text("0s gpu0 stall")
        cluster.add("--simulate", "1xh100", "--simulate-script", script, *config_flags(cluster))
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version")
        assert "cluster version" in cluster.cli("webhook", "add", f"{new}#version=next").stderr
        for name, url in [("old", old), ("new", f"{new}#strict&version=19")]:
            cluster.ok("webhook", "add", "--name", name, url, "--type", "health-warned,lease-ended")
        cluster.lease("sleep 600", "--stall", "5s")
        wait(lambda: released and current, "the deliveries")
        assert released[0]["type"] == "holdfast.lease-ended"
        assert current[0]["data"]["kind"] == "stalled-job" and "timems" not in current[0]
