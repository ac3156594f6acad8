"""Blame, on GPU hosts: no job runs where CUDA could not, none ends or pays for a host's fault, and no node is cordoned.

A test's name ends in its seed and its fault. Twelve consecutive seeds cover all faults.
"""

import random
import time

import pytest

from cluster import Cluster, wait
from fake_toolkit import LIBRARIES, SOCKET
from gpu_host import GpuHost
from tenancy import Tenant, await_sandboxes
from test_promises import SEEDS

NUMBERS = "busybox stat -c %t:%T"
# One line for each run: its GPU, and the numbers of the device nodes and the driver library that it got.
JOURNAL = f"""echo $HOLDFAST_DEVICES $({NUMBERS} /dev/nvidia-uvm /dev/nvidia[0-9]) {LIBRARIES}/libcuda.so.*.* \\
    >>/journal/$HOLDFAST_LEASE"""
UVM = "rm -f /dev/nvidia-uvm; mknod -m 666 /dev/nvidia-uvm c 509 0"


def spec_without_uvm(host):
    host.sh("mv /dev/nvidia-uvm /dev/away")
    host.write_spec(host.generate())
    host.sh("mv /dev/away /dev/nvidia-uvm")


def swapped_gpus(host):
    spec = host.generate()
    for device in spec["devices"]:
        for node in device["containerEdits"]["deviceNodes"]:
            node["path"] = f"/dev/nvidia{1 - int(node['path'][-1])}"
    host.write_spec(spec)


FAULTS = {
    "socket gone": lambda host: host.sh(f"rm {SOCKET}"),
    "driver update": lambda host: host.upgrade("580.105.08"),
    "fabric manager down": lambda host: host.driver.inject("gpu fabric_state 2"),
    "UVM absent": lambda host: host.sh("rm /dev/nvidia-uvm"),
    "spec without UVM": spec_without_uvm,
    "UVM renumbered": lambda host: host.sh(UVM),
    "GPUs swapped": swapped_gpus,
    "hook fails": lambda host: host.install("/usr/bin/nvidia-cdi-hook", "#!/bin/sh\nexit 1\n"),
    "hook gone": lambda host: host.sh("rm /usr/bin/nvidia-cdi-hook"),
    "spec truncated": lambda host: host.install("/etc/cdi/nvidia.json", '{"cdiVersion":'),
    "NVLink down": lambda host: host.driver.inject("gpu nvlink0_state 0"),
    "driver mismatch": lambda host: host.driver.inject("driver fault !18"),
}
# A workload cannot see these, so it must not run on their host at all.
INVISIBLE = {"fabric manager down", "NVLink down", "driver mismatch"}
# Sampling finds those, once a second.
SAMPLED_S = 3


def repair(host):
    host.driver.inject("gpu fabric_state 3", "gpu fabric_status 0", "gpu nvlink0_state 1", "driver fault ok")
    host.sh(f"touch {SOCKET}; [ -e /dev/nvidia-uvm ] || {{ {UVM}; }}")
    host.install_toolkit()
    host.write_spec(host.generate())


def sound_run(host, gpu):
    """What a run on this GPU must have journalled."""
    nodes = f"/dev/nvidia-uvm /dev/nvidia{host.uuids.index(gpu)}"
    return host.sh(f"{NUMBERS} {nodes}; echo {LIBRARIES}/libcuda.so.*.*").split()


@pytest.mark.parametrize(("seed", "fault"), [(seed, list(FAULTS)[seed % len(FAULTS)]) for seed in SEEDS])
def test_blame_on_gpu_hosts(seed, fault, archive):
    draw = random.Random(seed)
    with Cluster() as cluster:
        (journal := cluster.root / "journal").mkdir()
        journal.chmod(0o777)
        config = cluster.root / "holdfast.toml"
        config.write_text(f'workloads.volumes = [{{ path = "{journal}", writable = true }}]')
        sound, broken = hosts = [GpuHost(cluster, toolkit=draw.choice(["1.17", "1.20"])) for _ in range(2)]
        broken.write_spec(broken.generate())
        if "spec" in fault or "swapped" in fault or draw.random() < 0.5:
            # The toolkit rejects Holdfast's flags, so the node depends on the operator's spec.
            broken.sh('sed -i \'2i [ "$2 $3" = "generate " ] || exit 1\' /usr/bin/nvidia-ctk')
        for host in hosts:
            host.add("--config", config)
        await_sandboxes(cluster)
        tenant, volume = Tenant(cluster, "blue"), f"--volume={journal}:/journal"

        def judge(lease, allowed):
            assert cluster.reaches(lease, "ended")["exit_code"] == 0, cluster.cli("logs", lease).stdout
            [(gpu, *seen)] = [line.split() for line in (journal / lease).read_text().splitlines()]
            assert [sound_run(host, gpu) for host in allowed if gpu in host.uuids] == [seen]
            assert len({line["epoch"] for line in cluster.json("bill", lease)["lines"]}) <= 1

        FAULTS[fault](broken)
        time.sleep(SAMPLED_S * (fault in INVISIBLE))
        pinned = tenant.start(JOURNAL, volume, "--zone=b", "--image", archive)
        for lease in [
            tenant.start(JOURNAL, volume, "--prefer=zone:b=100", *flags) for flags in ([], ["--image", archive])
        ]:
            judge(lease, [sound] if fault in INVISIBLE else hosts)

        # A job that has no other node either runs soundly, or waits for the repair at no cost.
        wait(lambda: (shown := cluster.json("show", pinned))["status"] == "ended" or shown["waits_because"], "a reason")
        assert fault not in INVISIBLE or not (journal / pinned).exists()
        repair(broken)
        judge(pinned, [broken])
        assert [node.get("cordoned") for node in cluster.view().values()] == [None, None]
