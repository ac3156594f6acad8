"""Checks the billing of workspaces, storage and CPU-only time against money_model.py, and deletion for non-payment."""

import json
import random
import time
from fractions import Fraction

import pytest

from cluster import Cluster, wait
from money_model import RESOLUTION, SECOND, Bounds, read_journals, storage_byte_ticks
from money_scenario import CLUSTER_FAULTS, FOREVER, PRICES, TENANTS, now, scenario
from scenario import config_flags, webhook_receiver
from tenancy import Tenant
from test_promises_money import (
    HOUR,
    check_account,
    check_amount,
    check_draft_invoices,
    invoices,
    is_out_of_funds,
    lease_timeline,
)

SIZE = 4_000_000
# Dollars per GB-month, before and after a change of the tariff.
STORAGE_PRICES = (400_000, 1_000_000)
# Dollars an hour for a core and for a GiB.
CORE_PRICE, GIB_PRICE = 70, 13
# Saves a file in the first start, and then runs its arguments.
WRITER = ["sh", "-c", f'[ -e data ] || head -c {SIZE} /dev/urandom >data; exec "$@"', "sh"]


def apply_tariff(cluster, text):
    (path := cluster.root / "change.toml").write_text(text)
    cluster.ok("tariff", "apply", path)


def timed(action, *args):
    since = now()
    action(*args)
    return Bounds(since, now())


class WorkspaceScenario:
    """Uses workspaces in a scenario, and records what each should cost."""

    def __init__(self, run):
        self.run = run
        self.rates, self.written, self.deleted, self.changes = {}, {}, {}, []

    def post(self, path, body=None, tenant="postpaid"):
        self.run.log_step(f"{path} of {tenant}")
        return self.run.request("POST", f"/v1/{path}?tenant={tenant}", body)

    def start(self, path, rate, tenant="postpaid", **fields):
        lease = self.post(path, fields, tenant)["lease"]
        self.rates[lease] = (tenant, rate)
        wait(lambda: read_journals(self.run.journal, lease), f"{lease} to run")
        return lease

    def stopped(self, name, tenant="postpaid"):
        path = f"workspaces/{name}?tenant={tenant}"
        return wait(lambda: (view := self.run.get(path))["state"] == "stopped" and view, f"{name} to stop")

    def stop(self, name):
        time.sleep(self.run.rng.uniform(2, 4))
        self.post(f"workspaces/{name}/stop")
        assert self.stopped(name)["bytes"] == SIZE

    def delete(self, kind, name):
        path = f"/v1/{'saved-image' if kind == 'image' else kind}s/{name}?tenant=postpaid"
        self.deleted[kind, name] = timed(self.run.request, "DELETE", path)

    def reprice(self, dollars):
        self.changes.append(timed(apply_tariff, self.run.cluster, f"fees.storage_per_gb_month = {dollars}"))

    def execute(self):
        run, gpu_price = self.run, PRICES["on-demand"]
        apply_tariff(
            run.cluster,
            f"cpu = {{ per_core_hour = {CORE_PRICE}, per_gib_hour = {GIB_PRICE} }}\nfees.transfer_per_gb = 9",
        )
        self.start("workspaces", gpu_price, "prepaid", name="spent", devices=1, command=run.command(FOREVER, 0))
        since = now()
        self.start(
            "workspaces", gpu_price, name="dev", devices=1, command=WRITER + run.command(FOREVER, 3), grace_ms=30_000
        )
        self.stop("dev")
        self.written["workspace", "dev"] = Bounds(since, now())
        self.reprice(STORAGE_PRICES[0])
        self.written["workspace", "copy"] = timed(self.post, "workspaces/dev/fork", {"name": "copy"})
        self.written["image", "base"] = timed(self.post, "workspaces/dev/save-image", {"name": "base"})
        self.post("volumes", {"name": "data"})
        (file := run.cluster.root / "file").write_bytes(random.randbytes(SIZE))
        self.written["volume", "data"] = timed(run.cluster.ok, "cp", "--tenant=postpaid", file, "data:/file")

        self.start("workspaces/copy/start", gpu_price, duration_ms=3000)
        shape = {"devices": 0, "cpu_milli_per_device": 1500, "memory_mib_per_device": 2048}
        self.start("workspaces/dev/start", Fraction(3, 2) * CORE_PRICE + 2 * GIB_PRICE, **shape)
        self.stop("dev")
        assert self.stopped("copy")["bytes"] == SIZE
        self.delete("workspace", "copy")
        self.reprice(STORAGE_PRICES[1])

        lease = self.start("workspaces/dev/start", 2 * gpu_price, devices=2)
        wait(lambda: all(node["voter"] for node in run.get("nodes")["nodes"]), "the voters")
        time.sleep(3)
        with run.fault(CLUSTER_FAULTS[run.seed % 3], [run.cluster.node_of(lease)], 9):
            pass
        wait(lambda: run.get("workspaces/dev?tenant=postpaid")["state"] == "running", "dev to run again")
        assert not list(check_draft_invoices(run))
        self.stop("dev")
        self.delete("image", "base")
        self.stopped("spent", "prepaid")
        wait(lambda: run.get("tenants/postpaid/account")["month"] == run.month, "the month end")
        self.reprice(0)
        run.finish()

    def check_leases(self, lines):
        run = self.run
        assert {line["lease"] for line in lines if line["lease"]} == set(self.rates)
        for lease, (tenant, rate) in self.rates.items():
            attempts = read_journals(run.journal, lease)
            bounds = run.history.lease_bounds(lease, attempts, False, run.minimum * SECOND)
            bounds = bounds._replace(least=0) if is_out_of_funds(run, tenant) else bounds
            total = sum(line["amount_micros"] for line in lines if line["lease"] == lease)
            for finding in check_amount(f"{lease}: billed", total, bounds, Fraction(rate)):
                yield finding + lease_timeline(run, lease, attempts)

    def check_storage(self, lines):
        lines = [line for line in lines if line["kind"] in ("storage", "transfer")]
        # On an invoice line, `volume` is the kind of storage and `label` its name.
        assert {(line["volume"], line["label"]) for line in lines} == set(self.written)
        assert {line["unit_micros"] for line in lines} == {dollars * 10**6 for dollars in STORAGE_PRICES}
        tolerance = RESOLUTION + self.run.history.clock_lag
        for key, written in self.written.items():
            for at, dollars in enumerate(STORAGE_PRICES):
                least, most = storage_byte_ticks(
                    SIZE, written, self.deleted.get(key, self.changes[-1]), *self.changes[at : at + 2]
                )
                own = [one for one in lines if (one["volume"], one["label"]) == key]
                own = [one for one in own if one["unit_micros"] == dollars * 10**6]
                # Each line is rounded down to whole byte-months.
                bounds = Bounds((least - len(own) * 730 * HOUR) // SIZE - tolerance, most // SIZE + tolerance)
                total, hourly = sum(one["amount_micros"] for one in own), Fraction(dollars * SIZE, 730 * 10**9)
                yield from check_amount(f"{key} at {dollars}: billed", total, bounds, hourly)


# One of three nodes loses power, and a single node reboots.
@pytest.mark.parametrize("seed", [1, 21])
def test_workspaces_cost_what_ran_and_what_was_stored(seed):
    with scenario(seed) as run:
        (workspaces := WorkspaceScenario(run)).execute()
        lines = [line for tenant in TENANTS for invoice in invoices(run, tenant) for line in invoice["lines"]]
        findings = [*workspaces.check_leases(lines), *workspaces.check_storage(lines)]
        findings += [finding for tenant in TENANTS for finding in check_account(run, tenant)]
        assert not findings, "\n".join(findings)
        # The oracle notices a bill that is too high or too low.
        for factor in (0, 2):
            wrong = [line | {"amount_micros": factor * line["amount_micros"]} for line in lines]
            assert any(workspaces.check_leases(wrong))
            assert any(workspaces.check_storage(wrong))


def test_an_unpaid_workspace_is_deleted_only_after_its_last_notice():
    with Cluster() as cluster, webhook_receiver() as (url, events):
        flags = ["--simulate", "2xh100", *config_flags(cluster, "storage.segment_mib = 8")]
        (node := cluster.add(*flags)).serve_flags = flags
        tenant, other = Tenant(cluster, "blue", "--trusted"), Tenant(cluster, "green")
        wait(lambda: tenant.cli("volume", "create", "empty").returncode == 0, "the cluster version with volumes")
        tenant.ok("webhook", "add", url, "--name", "billing", "--type", "volume-unpaid")
        with pytest.raises(RuntimeError, match="must be 24h to"):
            apply_tariff(cluster, 'billing.keep_unpaid = "3m"')
        apply_tariff(cluster, f'billing.keep_unpaid = "30d"\nfees.storage_per_gb_month = {STORAGE_PRICES[0]}')
        tenant.ok("workspace", "create", "dev", "1xh100", "--yes", "--", *WRITER, "sleep", 600)
        wait(lambda: json.loads(tenant.ok("workspace", "show", "dev", "--json"))["bytes"] == SIZE, "a snapshot")

        def reaches(*stages):
            def delivered():
                return list({event["id"]: event["data"]["stage"] for event in events}.values())

            wait(lambda: len(delivered()) >= len(stages), stages[-1])
            assert delivered() == list(stages)

        cluster.ok("credit", "charge", "blue", 5, "--reference", "first")
        cluster.ok("credit", "limit", "blue", "prepaid")
        reaches("warning")
        view = json.loads(tenant.ok("workspace", "show", "dev", "--json"))
        assert (view["state"], view["deleted_at_ms"]) == ("stopped", events[0]["timems"] + 30 * 86_400_000)
        cluster.ok("credit", "add", "blue", 10, "--reference", "paid")
        reaches("warning", "cancelled")

        token = cluster.token("operator")
        pricing = json.loads(cluster.http("GET", "/v1/pricing", token=token)[1])
        pricing["tariff"]["version"] += 1
        spec = {"tariff": pricing["tariff"], "policy": pricing["policy"] | {"keep_unpaid": 24_000}}
        status, text = cluster.http("PUT", "/v1/pricing", spec, token=token)
        assert status == 200, text
        cluster.ok("credit", "charge", "blue", 20, "--reference", "second")
        reaches("warning", "cancelled", "warning", "last-warning")
        node.power_off()
        left = events[-1]["data"]["deadline"] / 1000 - time.time()
        time.sleep(left + 1)
        restarted = time.time()
        node.start()
        reaches("warning", "cancelled", "warning", "last-warning", "deleted")
        assert events[-1]["timems"] / 1000 >= restarted + left

        assert not json.loads(tenant.ok("workspace", "list", "--json"))["workspaces"]
        tenant.ok("volume", "show", "empty")
        assert not other.ok("--json", "events", "--after", 0, "--type", "volume-unpaid")
        assert "workspace (dev)" in tenant.ok("invoice")
        assert "workspace dev Workspace storage" in tenant.ok("invoice", "--format", "journal")
        assert "workspace dev" in tenant.ok("usage", "--by", "lease")
