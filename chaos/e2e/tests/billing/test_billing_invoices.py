"""A month of real leases, and its invoice on every replica, after a restore, and under accounting tools.

The cluster runs in the last month under libfaketime. Restarted on the real clock, it closes that month.
"""

import csv
import io
import json
import os
import re
import subprocess
import sys
import sysconfig
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest

from cluster import Cluster, Node, wait

TENANT = "研发部"
FORMATS = ["table", "json", "csv", "html", "focus", "hledger"]
SAMPLES = Path(__file__).parents[4] / "node/api/src/report/invoice/samples"
SUPPORTED = [
    "ACCOUNT_NAMING",
    "BILLING_BASED_ON_PROVISIONED_RESOURCES",
    "MULTIPLE_PRICING_CATEGORIES",
    "NEGOTIATED_PRICING",
    "PUBLIC_PRICE_LIST",
    "RESOURCE_TYPE_ASSIGNMENT",
    "SUB_ACCOUNT",
    "UNIT_PRICING",
    "USAGE_MEASUREMENT",
]
NOW = datetime.now(UTC)
START = NOW.replace(day=1, hour=0, minute=0, second=0, microsecond=0) - timedelta(days=1)
MONTH = f"{START:%Y-%m}"


def invoice(cluster, *flags, node=None):
    address = ["--address", node.address] if node else []
    return cluster.ok("invoice", "--tenant", TENANT, "--month", MONTH, *address, *flags)


def invoices(cluster, node):
    return [invoice(cluster, "--format", name, node=node) for name in FORMATS] + [
        invoice(cluster, "--explain", node=node)
    ]


@pytest.fixture(scope="module")
def closed():
    """The cluster, its leases, and their month's last draft."""
    faked = {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME": f"-{int((NOW - START).total_seconds())}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    with Cluster(env=faked) as cluster:
        cluster.add_voters("--simulate", "2xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version with billing")
        cluster.ok("tenant", "set", TENANT, "--devices", "6", "--trusted")
        cluster.ok("price", "set", "h100", "3600")
        leases = [cluster.lease("sleep 1", "--tenant", TENANT, gpus=gpus) for gpus in ("1xh100", "2xh100")]
        for lease in leases:
            cluster.reaches(lease, "ended")
        draft = json.loads(invoice(cluster, "--json"))
        for node in cluster.nodes:
            node.stop()
        for name in faked:
            del cluster.env[name]
        for node in cluster.nodes:
            node.start()
        wait(lambda: cluster.cli("cluster", "set-time", "--yes").returncode == 0, "the date to be confirmed")
        wait(lambda: '"is_final":true' in cluster.cli("--json", "invoices").stdout, "the month to close")
        yield cluster, leases, draft


def test_the_invoice_is_its_draft_and_the_sum_of_the_bills(closed):
    cluster, leases, draft = closed
    final = json.loads(invoice(cluster, "--json"))
    assert not draft["is_final"]
    assert final == draft | {"is_final": True, "as_of_ms": None}
    assert final["total_micros"] == sum(cluster.json("bill", lease)["total_micros"] for lease in leases) > 0
    assert cluster.json("usage", "--month", MONTH)["rows"][0]["amount_micros"] == final["total_micros"]
    assert {row["lease"] for row in cluster.json("sla", "--month", MONTH)["leases"]} == set(leases)
    own = {"HOLDFAST_TOKEN": cluster.token("tenant", "--tenant", TENANT)}
    assert cluster.json("invoice", "--month", MONTH, env=own) == final
    assert cluster.cli("invoice", "--tenant", "default", env=own).returncode == 77


def test_explain_leads_to_the_events(closed):
    cluster = closed[0]
    line = json.loads(invoice(cluster, "--json", "--explain"))["lines"][0]
    printed = cluster.ok(*line["events_command"].split()[1:]).split()
    assert {line["entries"][0]["opened_at"], line["entries"][0]["posted_at"]} <= set(printed)


def test_the_invoice_is_the_same_everywhere_and_after_a_restore(closed):
    cluster, leases, _ = closed
    expected, bill = invoices(cluster, cluster.nodes[0]), cluster.json("bill", leases[0], "--explain")
    cluster.ok("price", "set", "h100", "1")
    for node in cluster.nodes[1:]:
        assert invoices(cluster, node) == expected
    cluster.ok("cluster", "backup", "backup")
    with Cluster() as restored:
        node = Node(restored, "restored", {})
        restored.nodes.append(node)
        node.start("cluster", "restore", cluster.root / "backup")
        assert invoices(restored, node) == expected
        # The restored log begins with a snapshot, which a restart loads and a new replica receives.
        node.stop()
        node.start()
        assert invoices(restored, node) == expected
        assert invoices(restored, restored.add(gpus=False)) == expected
        assert restored.json("bill", leases[0], "--explain") == bill


def hledger(journal, *args):
    command, env = ["hledger", "-f", "-", *args], os.environ | {"LC_ALL": "C.UTF-8"}
    return subprocess.run(command, input=journal, env=env, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_hledger_accepts_the_journals_and_finds_the_same_balance(closed):
    owed = -json.loads(invoice(closed[0], "--json"))["closing_balance_micros"]
    real, sample = invoice(closed[0], "--format", "hledger"), (SAMPLES / "invoice.journal").read_text()
    for journal, micros in [(real, owed), (sample, 17_200_000), (real + sample, owed + 17_200_000)]:
        hledger(journal, "check", "--strict")
        balance = hledger(journal, "balance", "--no-total", f"assets:receivable:{TENANT}")
        assert Decimal(balance.split()[0]).scaleb(6) == micros


def test_focus_validator_accepts_the_export(closed, tmp_path):
    real = invoice(closed[0], "--format", "focus")
    billed = sum(Decimal(row["BilledCost"]) for row in csv.DictReader(io.StringIO(real)))
    assert billed.scaleb(6) == json.loads(invoice(closed[0], "--json"))["gross_micros"]
    # The sample has every kind of charge. One run takes seconds, so both share a file.
    rows = (SAMPLES / "focus.csv").read_text() + real.split("\n", 1)[1]
    rows += (SAMPLES / "focus-zh.csv").read_text().split("\n", 1)[1]
    # The validator allows only ASCII. The specification has no such rule, and requires that names be preserved.
    data = tmp_path / "focus.csv"
    data.write_bytes(rows.encode("ascii", "replace"))
    command = [Path(sys.executable).with_name("focus-validator"), "--data-file", data, "--validate-version", "1.2"]
    command += ["--block-download", "--applicability-criteria", ",".join(f"{name}_SUPPORTED" for name in SUPPORTED)]
    # It finds its rules relative to the working directory, and exits 0 when they fail.
    report = subprocess.check_output(command, cwd=sysconfig.get_path("purelib"), text=True)
    results = dict(re.findall(r"(\S+): (PASS|FAIL) ", report))
    assert len(results) > 250
    # Rule 003 is "004 (null) or 005 (not null)", so one of the two fails for any file.
    assert results["InvoiceId-C-003-C"] == "PASS"
    assert [rule for rule, result in results.items() if result == "FAIL"] == ["InvoiceId-C-004-C"], report
