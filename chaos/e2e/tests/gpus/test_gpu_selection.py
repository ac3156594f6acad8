"""Declared devices are selected by the variables that the operator names."""

import pytest

from cluster import Cluster, wait
from fake_driver import FakeDriver
from tenancy import Tenant

SHOW = "env | grep -E 'VISIBLE|SLOT|RENUMBERED' | sort"
AMD = """[devices]
cpu_milli = 64000
declared = [{ model = "mi300x", kind = "gpu", count = 3 }]
variables = [
    { model = "mi300x", name = "ROCR_VISIBLE_DEVICES" },
    { model = "mi300x", name = "SLOT", values = [7, 7000, 70], renumber = false },
]
"""


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


def start(cluster, config, model, env=None):
    (path := cluster.root / "node.toml").write_text(config)
    cluster.add("--config", path, env=env)
    cluster.ok("price", "set", model, "2")


def test_processes_sandboxes_and_checks_get_their_own_devices(cluster):
    start(cluster, AMD + f'[checks.show]\nevery = "1d"\ncommand = "{SHOW} >checked"', "mi300x")
    wait(lambda: (file := cluster.root / "checked").exists() and file.read_text(), "the check")
    assert (cluster.root / "checked").read_text() == "ROCR_VISIBLE_DEVICES=0,1,2\nSLOT=7,7000,70\n"
    leases = [cluster.lease(f"{SHOW}; sleep 600", "--env", "SLOT=1", gpus="1xmi300x") for _ in range(3)]
    for lease in leases:
        cluster.prints(lease, "SLOT")
    shown = {cluster.ok("logs", lease): lease for lease in leases}
    expected = [f"ROCR_VISIBLE_DEVICES={index}\nSLOT={slot}\n" for index, slot in enumerate([7, 7000, 70])]
    assert sorted(shown) == expected
    cluster.ok("release", shown[expected[2]])
    assert Tenant(cluster, "blue").run(SHOW, gpus="1xmi300x") == "ROCR_VISIBLE_DEVICES=0\nSLOT=70\n"


def test_neither_vendor_sees_the_others_devices(cluster):
    config = """devices.declared = [{ model = "ascend910b", kind = "other" }]
        devices.variables = [{ model = "ascend910b", name = "ASCEND_RT_VISIBLE_DEVICES" }]"""
    start(cluster, config, "ascend910b", FakeDriver(cluster.root / "driver", 1).env)
    assert cluster.run(SHOW, gpus="1xascend910b").stdout == "ASCEND_RT_VISIBLE_DEVICES=0\nCUDA_VISIBLE_DEVICES=\n"
    assert cluster.run(SHOW).stdout == "ASCEND_RT_VISIBLE_DEVICES=\nCUDA_VISIBLE_DEVICES=0\n"


def test_a_wrong_number_of_values_stops_the_daemon(cluster):
    with pytest.raises(RuntimeError, match="SLOT needs one value for each mi300x: 2, not 3"):
        start(cluster, AMD.replace("count = 3", "count = 2"), "mi300x")
