"""The shipped scrape configuration, alert rules and dashboard, against a real Prometheus."""

import json
import os
import re
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from cluster import HOST, Cluster, wait
from services import call, server

SHIPPED = Path(__file__).parents[4] / "deploy" / "monitoring"


class Prometheus:
    def __init__(self, cluster, port):
        self.cluster = cluster
        self.url = f"http://{HOST}:{port}/api/v1"

    def get(self, path):
        with urllib.request.urlopen(f"{self.url}/{path}") as response:
            return json.load(response)["data"]

    def query(self, expression):
        """Returns the series that have a number as their value."""
        expression = expression.replace("$__rate_interval", "1m")
        found = self.get(f"query?{urllib.parse.urlencode({'query': expression})}")["result"]
        return [series for series in found if series["value"][1] != "NaN"]

    def value(self, expression):
        return float(wait(lambda: self.query(expression), expression)[0]["value"][1])


def configuration(cluster):
    token = cluster.root / "metrics.token"
    token.write_text(cluster.ok("token", "create", "--role", "metrics"))
    text = (SHIPPED / "prometheus.yml").read_text()
    for shipped, ours in {
        "/usr/share/holdfast": SHIPPED,
        "/etc/prometheus/holdfast.token": token,
        "/etc/prometheus/holdfast-ca.crt": cluster.nodes[0].data / "identity" / "ca.crt",
        '["HOST:7400"]': json.dumps([node.address for node in cluster.nodes]),
        "15s": "1s",
    }.items():
        text = text.replace(shipped, str(ours))
    path = cluster.root / "prometheus.yml"
    path.write_text(text + "global: {evaluation_interval: 1s}\n")
    return path


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    """Has scraped a cluster with a webhook and backups, whose lease failed over once."""
    directory = tmp_path_factory.mktemp("prometheus")
    config = directory / "holdfast.toml"
    config.write_text(f'[webhooks]\nnetworks = ["{HOST}"]\n[backup]\ndestination = "{directory}/backups"\n')
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "2xh100", "--config", config)
        path, port = configuration(cluster), next(cluster.ports)
        call("promtool", "check", "config", path)
        flags = [f"--config.file={path}", f"--web.listen-address={HOST}:{port}", f"--storage.tsdb.path={directory}/db"]
        with server(directory / "log", port, "prometheus", *flags):
            wait(lambda: "Server is ready" in (directory / "log").read_text(), "Prometheus")
            scraper = Prometheus(cluster, port)
            scraper.value("sum(up) == 3")
            cluster.ok("webhook", "add", f"http://{HOST}:{next(cluster.ports)}/", "--name", "nobody")
            cluster.ok("tenant", "set", "web", "--trusted")
            flags = ["--tenant", "web", "--instances", 0, "--no-upload", "--detach", "-y"]
            cluster.ok("service", "create", "chat", "1xh100", *flags, "--", "true")
            cluster.ok("credit", "limit", "default", "prepaid")
            cluster.ok("tenant", "set", "研发部", "--trusted")
            scraper.lease = cluster.lease("sleep 600", "--tenant", "研发部")
            cluster.reaches(scraper.lease, "active")
            scraper.value("min(holdfast_queue_wait_seconds_count) > 0")
            cluster.node_of(scraper.lease).power_off()
            scraper.value("holdfast_failover_seconds_count > 0")
            yield scraper


def test_gpu_series_name_their_tenant_and_lease(prometheus):
    held = wait(lambda: prometheus.query('DCGM_FI_DEV_GPU_UTIL{tenant="研发部"}'), "a labelled GPU")
    assert [series["metric"]["lease"] for series in held] == [prometheus.lease]
    assert len(prometheus.query('DCGM_FI_DEV_GPU_UTIL{tenant=""}')) == 3


def test_histograms_count_each_lease_once(prometheus):
    assert prometheus.value("max(holdfast_queue_wait_seconds_count)") == 1
    assert prometheus.value('max(holdfast_failover_seconds_count{cause="node-lost"})') == 1
    # A node counts as lost only once its lease has certainly expired.
    assert prometheus.value("max(holdfast_failover_seconds_sum)") > 1


def test_every_gateway_has_a_latency_histogram_for_each_service(prometheus):
    assert prometheus.value('count(holdfast_gateway_first_byte_seconds_bucket{service="chat",le="+Inf"})') >= 2


def test_every_dashboard_query_has_data(prometheus):
    panels = json.loads((SHIPPED / "grafana.json").read_text())["panels"]
    for target in (target for panel in panels for target in panel["targets"]):
        prometheus.value(target["expr"])
        for label in re.findall(r"{{(\w+)}}", target.get("legendFormat", "")):
            assert all(label in series["metric"] for series in prometheus.query(target["expr"])), target


def test_alerts_use_real_series_and_notice_only_what_is_wrong(prometheus):
    def rules():
        return prometheus.get("rules")["groups"][0]["rules"]

    for rule in rules():
        for name in re.findall(r"holdfast_\w+", rule["query"]):
            prometheus.value(name)
    expected = {"HoldfastNodeDown", "HoldfastNodeLost", "HoldfastWebhookFailing", "HoldfastTenantOutOfFunds"}
    # The lost node's share of all GPU time grows towards a third, so this alert comes and then stays.
    expected |= {"HoldfastGpuTimeLost"}
    # Requests fail while a lost leader is replaced.
    possible = expected | {"HoldfastApiErrors", "HoldfastLeaderFlapping"}
    # These are true of a test machine that is overloaded or short of disk space.
    possible |= {"HoldfastFsyncSlow", "HoldfastFsyncStalled", "HoldfastRenewalMarginLow"}
    disk = os.statvfs(prometheus.cluster.root)
    if disk.f_bavail < disk.f_blocks * 0.15 or disk.f_favail < disk.f_files * 0.1:
        possible |= {"HoldfastDiskLow", "HoldfastDiskFull"}
    wait(lambda: expected <= {rule["name"] for rule in rules() if rule["alerts"]} <= possible, str(expected))
    assert {rule["health"] for rule in rules()} == {"ok"}


def test_promtool_objects_only_to_the_names_that_dcgm_chose(prometheus):
    cluster = prometheus.cluster
    node = next(node for node in cluster.nodes if node.daemon.alive())
    _, text = cluster.http("GET", "/metrics", token=cluster.token("metrics"), node=node)
    checked = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert checked.returncode in {0, 3}, checked.stderr
    assert [line for line in checked.stderr.splitlines() if not line.startswith("DCGM_")] == []
