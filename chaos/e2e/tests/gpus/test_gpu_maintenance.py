"""Rolling maintenance stops at a node that comes back with fewer usable GPUs."""

import signal

import pytest

from cluster import Cluster, wait
from fake_driver import FakeDriver
from gpu_host import GpuHost
from tenancy import Tenant


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        cluster.add("--simulate", "1xa100")
        yield cluster


def config(cluster, text):
    (path := cluster.root / f"n{len(cluster.nodes)}.toml").write_text(text)
    return ["--config", path]


def start(cluster, *args):
    """Waits until the nodes have reported their commands."""
    wait(lambda: cluster.cli("maintenance", "start", "--detach", *args).returncode == 0, "the start")


def outcome(cluster):
    run = wait(lambda: (run := cluster.json("maintenance", "show"))["status"] != "running" and run, "the end")
    return [node["phase"] for node in run["nodes"]], run.get("reason")


def test_lost_gpus_stop_the_run_until_they_are_repaired_or_accepted(cluster):
    driver = FakeDriver(cluster.root / "driver", 4)
    driver.inject("gpu0 remap_pending 1")
    upgrade = cluster.root / "upgrade"
    upgrade.write_text("driver count 3\ngpu1 remap_failed 1\n")
    flags = config(cluster, f"maintenance.command = 'cat {upgrade} >>{driver.state}'")
    cluster.add(*flags, env=driver.env, role="worker")
    cluster.add("--simulate", "1xh100", *config(cluster, "maintenance.command = 'true'"), role="worker")
    gpus = {gpu["details"]["index"]: gpu["id"] for gpu in cluster.json("gpus")["gpus"] if gpu.get("details")}
    wait(lambda: "remapping is pending" in cluster.ok("--json", "gpus"), "the earlier fault")
    start(cluster, "n1", "n2")
    phases, reason = outcome(cluster)
    assert phases == ["failed", "waiting"] and cluster.view()["n1"]["cordoned"]
    assert "only 1 of 3 GPUs are usable" in reason and gpus[0] not in reason and gpus[2] not in reason
    assert f"GPU 1 ({gpus[1]}): memory row remapping failed" in reason and f"GPU 3 ({gpus[3]})" in reason

    upgrade.write_text("driver count 4\n")
    start(cluster, "--resume")
    assert "only 2 of 3 GPUs are usable: GPU 1" in outcome(cluster)[1]
    cluster.ok("node", "uncordon", "n1")
    start(cluster, "--resume")
    assert outcome(cluster) == (["done", "done"], None)


def test_a_gpu_that_a_reboot_loses_stops_the_run(cluster):
    reboot = cluster.root / "reboot"
    flags = config(cluster, f"maintenance = {{ command = 'true', reboot = 'touch {reboot}' }}")
    node = cluster.add("--simulate", "2xh100", *flags, role="worker")

    def maintain(gpus, *args):
        start(cluster, *args)
        wait(reboot.exists, "the reboot")
        reboot.unlink()
        node.stop(signal.SIGKILL)
        node.serve_flags = ["--simulate", gpus, *flags]
        node.start()
        return outcome(cluster)

    assert "only 1 of 2 GPUs are usable" in maintain("1xh100", "n1")[1]
    assert maintain("2xh100", "--resume") == (["done"], None)


def test_gpus_that_no_sandbox_can_use_stop_the_run(cluster):
    host = GpuHost(cluster, gpus=1)
    host.add(*config(cluster, "maintenance.command = 'rm /usr/bin/slirp4netns'"))
    Tenant(cluster, "blue").run("true")
    start(cluster, "n1")
    phases, reason = outcome(cluster)
    assert phases == ["failed"] and "no longer usable in containers" in reason and "slirp4netns" in reason
