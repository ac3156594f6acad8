"""Every shipped alert under `promtool test rules`, and its link to the manual."""

import json
import os
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[4]
RULES = ROOT / "deploy/monitoring/alerts.yml"
ALERTS = re.findall(r"alert: Holdfast(\w+)", RULES.read_text())
DAY = 86400
MINUTES = 70

# One sample a minute: a constant, "START+STEP", or some values followed by either.
HEALTHY = {
    "up": 1,
    "raft_leads_quorum": "1 0 1",
    "raft_is_leader": 1,
    "raft_term": "1 2",
    "applied_index": "0+9000",
    'applied_index{instance="b"}': "50+9000",
    'nodes{status="lost"}': 0,
    "disk_size_bytes": 2**40,
    "disk_free_bytes": 2**38,
    # Btrfs has no inode limit.
    "disk_inodes": 0,
    "disk_free_inodes": 0,
    'fsync_duration_seconds_bucket{le="0.004"}': "0+99",
    'fsync_duration_seconds_bucket{le="1.024"}': "0+100",
    'fsync_duration_seconds_bucket{le="+Inf"}': "0+100",
    "fsync_longest_seconds": 0.6,
    "node_lease_duration_seconds": 4,
    # A start, then an election.
    "node_lease_margin_seconds": "0 3.7",
    "node_lease_lowest_margin_seconds": "_ 2 3.4",
    "clock_seconds": "0.2+60",
    "clock_offset_seconds": -5,
    'certificate_expiry_timestamp_seconds{certificate="node"}': 182 * DAY,
    'certificate_expiry_timestamp_seconds{certificate="https"}': 29 * DAY,
    "nodes_failing_launches": 0,
    'under_replicated_leases{status="degraded"}': "1 1 0",
    'under_replicated_leases{status="unavailable"}': 0,
    'device_grade{grade="healthy"}': "0 1",
    'device_grade{grade="dirty"}': "1 0",
    'device_grade{grade="missing"}': 0,
    "gpu_checks": 0,
    'leases{status="migrating"}': "1 0",
    'http_requests_total{status="200"}': "0+100",
    'http_requests_total{status="503"}': "0+1",
    "webhook_failed_attempts": "1 0",
    "webhook_dead_letters": 0,
    "email_delay_seconds": 5,
    "subscription_lag_entries": 10,
    "subscription_acknowledged_timestamp_seconds": 0,
    'tenant_limit_exhausted{limit="funds"}': 0,
    "service_instances_desired": 1,
    "service_instances_ready": "0 0 1",
    "risk_warnings": 0,
    "idle_leases": 0,
    'day_utilization_ratio{use="startup"}': 0.02,
    'maintenance_nodes{phase="failed"}': 0,
    "backup_failures_total": 2,
    "backup_interval_seconds": 600,
    "backup_last_success_timestamp_seconds": "0+60",
}

FAULTS = [
    ("NodeDown", {"up": 0}),
    ("NoLeader", {"raft_leads_quorum": 0}),
    ("NoLeader", {"raft_leads_quorum": "_", "raft_is_leader": 0}),
    ("LeaderFlapping", {"raft_term": "1+1"}),
    ("ReplicaLagging", {"applied_index": 7}),
    ("NodeLost", {'nodes{status="lost"}': 1}),
    ("DiskLow", {"disk_free_bytes": 2**36}),
    ("DiskLow", {"disk_inodes": 1000, "disk_free_inodes": 10}),
    ("DiskFull", {'disk_free_bytes{disk="raft"}': 2**29}),
    ("FsyncSlow", {'fsync_duration_seconds_bucket{le="0.004"}': "0+50"}),
    ("FsyncStalled", {"fsync_longest_seconds": "0 6 0"}),
    ("RenewalMarginLow", {"node_lease_lowest_margin_seconds": "3.4 0.5 3.4"}),
    ("RenewalMarginLow", {"node_lease_duration_seconds": 10}),
    ("NodeLeaseExpired", {"node_lease_margin_seconds": 0}),
    ("ClockOffset", {"clock_seconds": "-5+60"}),
    ("ClusterTimeOffset", {"clock_offset_seconds": -90}),
    ("CertificateExpiring", {'certificate_expiry_timestamp_seconds{certificate="https"}': 13 * DAY}),
    ("CertificateExpiring", {'certificate_expiry_timestamp_seconds{certificate="node"}': -DAY}),
    ("CertificateExpiring", {'certificate_expiry_timestamp_seconds{certificate="ca"}': 80 * DAY}),
    ("LaunchesFailing", {"nodes_failing_launches": 1}),
    ("DataUnderReplicated", {'under_replicated_leases{status="degraded"}': 1}),
    ("DataUnavailable", {'under_replicated_leases{status="unavailable"}': 1}),
    ("GpuUnhealthy", {'device_grade{grade="missing"}': 1}),
    ("GpuOutOfService", {'device_grade{grade="dirty"}': 1}),
    ("GpuCheckFailing", {"gpu_checks": 1}),
    ("LeasesInterrupted", {'leases{status="migrating"}': 1}),
    ("ApiErrors", {'http_requests_total{status="503"}': "0+10"}),
    ("WebhookFailing", {"webhook_dead_letters": 1}),
    ("EmailDelayed", {"email_delay_seconds": 4000}),
    ("SubscriberStalled", {"subscription_lag_entries": 200000}),
    ("TenantOutOfFunds", {'tenant_limit_exhausted{limit="funds"}': 1}),
    ("ServiceDown", {"service_instances_ready": 0}),
    ("GpuAtRisk", {"risk_warnings": 1}),
    ("IdleLeases", {"idle_leases": 1}),
    ("GpuTimeLost", {'day_utilization_ratio{use="startup"}': 0.2}),
    ("MaintenanceFailed", {'maintenance_nodes{phase="failed"}': 1}),
    ("BackupFailing", {"backup_failures_total": "2 3"}),
    ("BackupStale", {"backup_last_success_timestamp_seconds": 0}),
]


def scenario(changes, *expected):
    """A promtool test that exactly these alerts fire at some time."""
    series = [
        {"series": 'up{job="holdfast"}' if name == "up" else f"holdfast_{name}", "values": f"{values}x{MINUTES}"}
        for name, values in (HEALTHY | changes).items()
    ]
    fired = {
        "expr": 'max by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1d]))',
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": f'{{alertname="Holdfast{name}"}}', "value": 1} for name in expected],
    }
    return {"interval": "1m", "input_series": series, "promql_expr_test": [fired]}


def test_each_alert_fires_for_its_own_fault_and_for_nothing_else(tmp_path):
    assert {name for name, _ in FAULTS} == set(ALERTS)
    assert set(re.findall(r"holdfast_(\w+)", RULES.read_text())) <= {name.split("{")[0] for name in HEALTHY}
    faults = [scenario({series: values for _, changes in FAULTS for series, values in changes.items()}, *ALERTS)]
    if not os.environ.get("HOLDFAST_QUICK"):
        faults += [scenario(changes, name) for name, changes in FAULTS]
    for interval, tests in [("1m", [scenario({})]), ("5m", faults)]:
        path = tmp_path / "tests.yml"
        path.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": tests}))
        result = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr


def test_each_alert_links_to_its_entry_in_the_installed_manual():
    page = (ROOT / "docs/troubleshooting.md").read_text()
    assert sorted(re.findall(r"^### Holdfast(\w+)$", page, re.MULTILINE)) == sorted(ALERTS)
    installed = re.search(r'"\.\./docs/\*\*/\*", "(.*?)"', (ROOT / "node/Cargo.toml").read_text())[1]
    links = [f"file:///{installed}troubleshooting.md#holdfast{name.lower()}" for name in ALERTS]
    assert re.findall(r"runbook_url: (.*)", RULES.read_text()) == links
    for file, anchor in re.findall(r"\]\(([\w-]+\.md)#([\w-]+)\)", page):
        assert f"#-{anchor}\n" in (ROOT / "docs" / file).read_text().lower().replace(" ", "-"), file
