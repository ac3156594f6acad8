"""A tariff file, quotes and the three plans on real nodes, against the ledger's events."""

import json
from collections import Counter
from pathlib import Path

import pytest

from cluster import Cluster, wait

SAMPLE = Path(__file__).parents[4] / "deploy" / "tariff.toml"
# With the discount, a millisecond costs whole micro-units, so that no line is rounded.
TARIFF = """
gpus.h100 = { on_demand = "$36", spot = 20 }
fees = { minimum = "1m", transfer_per_gb = 1000 }
tax = { name = "VAT", rate = "20%" }
discounts = { blue = "10%", red = "50%" }
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        for _ in range(2):
            cluster.add("--simulate", "4xh100")
        for tenant in ("blue", "red"):
            cluster.ok("tenant", "set", tenant, "--trusted")
        wait(lambda: cluster.cli("tariff", "show").returncode == 0, "the billing rules")
        assert cluster.ok("tariff", "apply", SAMPLE) == "no changes\n"
        assert apply(cluster, TARIFF).returncode == 0
        yield cluster


def apply(cluster, text, *flags):
    path = cluster.root / "tariff.toml"
    path.write_text(text)
    return cluster.cli("tariff", "apply", path, *flags)


def posted(cluster, subject):
    """Sums a reservation's or lease's posted entries by kind."""
    sums = Counter()
    for line in cluster.ok("--json", "events", "--after", "0", "--type", "ledger-posted").splitlines():
        entry = json.loads(line)["data"]
        if subject in json.dumps(entry["item"]["subject"]).split('"'):
            sums[entry["kind"]] += entry["amount_micros"]
    return sums


def quoted(cluster, gpus, plan, *flags):
    plans = cluster.json("quote", gpus, "--tenant", "blue", *flags)["plans"]
    return next(cost for cost in plans if cost["plan"] == plan)


def test_a_shown_tariff_applies_as_no_change_and_a_bad_one_changes_nothing(cluster):
    shown = cluster.ok("tariff", "show")
    assert apply(cluster, shown, "--replace").stdout == "no changes\n"
    for text, status, named in [
        ("gpus.h100 = -1", 64, "gpus.h100"),
        ("fees.storage = 1", 64, "fees.storage"),
        ("effective = 2020-01-01\ngpus.h100 = 1", 65, "effective date"),
    ]:
        result = apply(cluster, text)
        assert (result.returncode, named in result.stderr) == (status, True), result.stderr
    assert cluster.ok("tariff", "show") == shown
    own = cluster.ok("tariff", "show", env={"HOLDFAST_TOKEN": cluster.token("tenant", "--tenant", "blue")})
    assert own == shown.replace('red = "50%"\n', "")


def test_a_scheduled_tariff_applies_by_itself(cluster):
    assert "scheduled for" in apply(cluster, "gpus.t4 = 7", "--effective", "3s").stdout
    wait(lambda: "t4.on_demand = 7.00" in cluster.ok("tariff", "show").splitlines(), "the new price")


@pytest.mark.parametrize(("plan", "micros"), [("on-demand", 540_000), ("spot", 300_000)])
def test_a_short_lease_is_billed_as_quoted(cluster, plan, micros):
    cost = quoted(cluster, "1xh100", plan, "--for", "1s", "--checkpoint-size", "1MB")
    assert (cost["gpu_micros"] + cost["minimum_micros"], cost["transfer_micros"]) == (micros, 1_000_000)
    save = 'head -c 1000000 /dev/urandom > "$HOLDFAST_CHECKPOINT_DIR/model.bin"'
    lease = cluster.lease(save, "--tenant", "blue", "--plan", plan, "--keep-checkpoints", "0s")
    assert cluster.reaches(lease, "ended")["charged_micros"] == micros
    assert wait(lambda: posted(cluster, lease)["transfer"], "the transfer fee") == cost["transfer_micros"]


def test_a_commitment_pays_for_its_leases_and_owes_its_term(cluster):
    cost = quoted(cluster, "2xh100", "reserved", "--for", "730h")
    reservation = cluster.ok("reserve", "2xh100", "--months", 1, "--tenant", "blue", "--yes").strip()
    flags = ["--for", "1h", "--plan", "reserved", "--tenant", "blue", "--yes", "--detach", "--", "sleep", 600]
    inside, beyond = (cluster.cli("lease", gpus, *flags) for gpus in ("2xh100", "1xh100"))
    assert reservation in inside.stderr
    assert "overage" in beyond.stderr
    leases = [result.stdout.strip() for result in (inside, beyond)]
    assert [cluster.reaches(lease, "active")["micros_per_hour"] for lease in leases] == [0, 32_400_000]
    cluster.ok("release", *leases)
    assert cluster.reaches(leases[0], "ended")["charged_micros"] == 0
    assert "remaining term" in cluster.cli("unreserve", reservation).stderr
    assert cluster.json("unreserve", reservation, "--yes")["charged_micros"] == cost["gpu_micros"] == 33_112_800_000


def test_a_job_file_sets_a_price_ceiling(cluster):
    job = cluster.root / "job.toml"
    job.write_text('gpus = "1xh100"\nfor = "1h"\nspot = true\nmax_price = "$19.99"\ncommand = "true"\n')
    lease = cluster.ok("run", "--file", job, "--no-upload", "--yes", "--detach").strip()
    assert "ceiling" in wait(lambda: cluster.json("show", lease)["waits_because"], "a reason")
    cluster.ok("release", lease)


def test_tco_uses_the_tenants_rates(cluster):
    report = cluster.json("tco", "1xh100", "--tenant", "blue", "--years", 1, "--utilisation", "50%")
    assert (report["source"], report["renting"][0]["total_micros"]) == ("cluster", 32_400_000 * 4_380)
