"""Checks the metrics for disks, fsync, node leases, clocks and certificates against other tools and real faults."""

import shutil
import signal
import ssl
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

from cluster import Cluster, wait

MARGIN, LOWEST = "node_lease_margin_seconds", "node_lease_lowest_margin_seconds"
STALLING_DISK = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
    while (access(getenv("STALL"), F_OK) == 0) usleep(50000);
    return syscall(SYS_fdatasync, fd);
}
"""


def scrape(node):
    status, text = node.cluster.http("GET", "/metrics", token=node.cluster.scraper, node=node)
    assert status == 200
    samples = (line.rsplit(" ", 1) for line in text.splitlines() if line.startswith("holdfast_"))
    return {name.removeprefix("holdfast_"): float(value) for name, value in samples}


def issue_certificate(root, days):
    request = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=web -days {days} -keyout web.key -out web.crt"
    subprocess.run(request.split(), cwd=root, check=True, capture_output=True)


def has_expiry(node, name, path):
    date = subprocess.check_output(["openssl", "x509", "-noout", "-enddate", "-in", path], text=True)
    expected = ssl.cert_time_to_seconds(date.strip().split("=")[1])
    return scrape(node)[f'certificate_expiry_timestamp_seconds{{certificate="{name}"}}'] == expected


@pytest.fixture(scope="module")
def cluster():
    """A voter, a learner with its own certificate and log disk, and a worker whose clock is ten minutes fast."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as disk, Cluster() as cluster:
        root, cluster.log_disk = cluster.root, disk
        compiler = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", root / "stall.so"]
        subprocess.run(compiler, input=STALLING_DISK, text=True, check=True)
        issue_certificate(root, 5)
        (root / "n1.toml").write_text(f"""
            https = {{ certificate = "{root}/web.crt", key = "{root}/web.key" }}
            storage = {{ raft_directory = "{disk}", segment_mib = 8, reserve_mib = 0 }}
        """)
        faketime = str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")))
        cluster.add(gpus=False, env={"LD_PRELOAD": f"{root}/stall.so", "STALL": f"{root}/stall"})
        cluster.scraper = cluster.token("metrics")
        cluster.add("--config", root / "n1.toml", gpus=False)
        fast = {"LD_PRELOAD": faketime, "FAKETIME": "+600", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        cluster.add(role="worker", gpus=False, env=fast)
        wait(lambda: all(scrape(node)[MARGIN] for node in cluster.nodes), "renewals")
        yield cluster


def check_values(node):
    ahead, before = 600 * (node.name == "n2"), time.time()
    series = scrape(node)
    assert before - 0.01 <= series["clock_seconds"] - ahead <= time.time()
    assert series["clock_offset_seconds"] == pytest.approx(ahead, abs=10)
    for name, path in {"data": node.data, "raft": node.cluster.log_disk if node.name == "n1" else node.data}.items():
        usage = shutil.disk_usage(path)
        assert series[f'disk_size_bytes{{disk="{name}"}}'] == usage.total
        assert series[f'disk_free_bytes{{disk="{name}"}}'] == pytest.approx(usage.free, abs=usage.total / 50)
    assert series["fsync_duration_seconds_count"] > 0
    assert series[LOWEST] <= series[MARGIN] <= series["node_lease_duration_seconds"] == 4
    assert all(has_expiry(node, name, node.data / f"identity/{name}.crt") for name in ("node", "ca"))


def test_values_are_correct_in_every_role(cluster):
    for node in cluster.nodes:
        check_values(node)
    assert [scrape(node)["raft_leads_quorum"] for node in cluster.nodes] == [1, 0, 0]


def test_expiry_follows_a_replaced_certificate(cluster):
    assert has_expiry(cluster.nodes[1], "https", cluster.root / "web.crt")
    issue_certificate(cluster.root, 90)
    wait(lambda: has_expiry(cluster.nodes[1], "https", cluster.root / "web.crt"), "the new expiry")


def test_a_dip_of_the_margin_between_two_scrapes_shows(cluster):
    voter = cluster.nodes[0].daemon.process
    wait(lambda: all(scrape(node)[LOWEST] > 1.5 for node in cluster.nodes), "a calm minute")
    voter.send_signal(signal.SIGSTOP)
    time.sleep(3)
    voter.send_signal(signal.SIGCONT)
    wait(lambda: all(scrape(node)[MARGIN] > 3 for node in cluster.nodes), "renewals")
    assert all(scrape(node)[LOWEST] <= 1 for node in cluster.nodes)


def test_a_hung_fsync_shows_before_it_returns_and_blocks_no_bundle(cluster):
    voter, stall = cluster.nodes[0], cluster.root / "stall"
    stall.touch()
    note = cluster.spawn("note", "test", "a write")
    wait(lambda: scrape(voter)["fsync_longest_seconds"] > 4, "the hung fsync")
    assert cluster.json("cluster", "support-bundle")["missing"] == []
    stall.unlink()
    note.process.wait()
    wait(lambda: scrape(voter)["fsync_duration_seconds_sum"] > 4, "the histogram")
    assert scrape(voter)["fsync_longest_seconds"] > 4


def test_values_stay_correct_without_a_quorum(cluster):
    cluster.add(gpus=False)
    wait(lambda: sum(node["voter"] for node in cluster.view().values()) == 3, "three voters")
    view = cluster.view()
    followers = [node for node in cluster.nodes if view[node.name]["voter"] and not view[node.name]["leader"]]
    for node in followers:
        node.power_off()
    for node in set(cluster.nodes) - set(followers):
        wait(lambda node=node: scrape(node)[MARGIN] == 0, "the lease to expire")
        assert scrape(node)["raft_leads_quorum"] == 0
        check_values(node)
