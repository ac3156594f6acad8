"""Checks fault attribution on misconfigured GPU hosts (the Blame oracle in docs/testing.md).

No job runs where CUDA would fail, none ends or is billed because of a host's fault, and no node is cordoned.

A test's name ends in its seed and its fault. Seventeen consecutive seeds cover all faults.
"""

import random

import pytest

from cluster import Cluster, wait
from cuda_host import ADAPTER
from fake_toolkit import LIBRARIES, SOCKET
from gpu_host import GpuHost
from tenancy import Tenant, await_sandboxes
from test_promises import SEEDS

DEVICE_NUMBERS = "busybox stat -c %t:%T"
ADAPTERS = "$(ls -d /dev/infiniband/* 2>/dev/null)"
# One line for each run: its placement and GPU, and the device nodes, driver library and NCCL transport that it got.
JOURNAL = f"""echo $HOLDFAST_EPOCH $HOLDFAST_DEVICES $({DEVICE_NUMBERS} /dev/nvidia-uvm /dev/nvidia[0-9] {ADAPTERS}) \\
    {LIBRARIES}/libcuda.so.*.* $NCCL_NET >>/journal/$HOLDFAST_LEASE"""
VERBS_CLASS, VERBS_NODE = "/sys/class/infiniband_verbs/uverbs0", "/dev/infiniband/uverbs0"
VERBS = f"""mkdir -p {VERBS_CLASS} /dev/infiniband; echo mlx5_0 >{VERBS_CLASS}/ibdev
    [ -e {VERBS_NODE} ] || mknod -m 666 {VERBS_NODE} c 231 192"""
# A millisecond costs a cent, so that rounding hides nothing.
TARIFF = "gpus.h100.on_demand = 36000"
RENUMBER_UVM = "rm -f /dev/nvidia-uvm; mknod -m 666 /dev/nvidia-uvm c 509 0"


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
    "UVM renumbered": lambda host: host.sh(RENUMBER_UVM),
    "GPUs swapped": swapped_gpus,
    "hook fails": lambda host: host.install("/usr/bin/nvidia-cdi-hook", "#!/bin/sh\nexit 1\n"),
    "hook gone": lambda host: host.sh("rm /usr/bin/nvidia-cdi-hook"),
    "spec truncated": lambda host: host.install("/etc/cdi/nvidia.json", '{"cdiVersion":'),
    "NVLink down": lambda host: host.driver.inject("gpu nvlink0_state 0"),
    "driver mismatch": lambda host: host.driver.inject("driver fault !18"),
    "cuInit fails": lambda host: host.driver.inject("driver cuda_init !802"),
    "RDMA node absent": lambda host: host.sh(f"rm {VERBS_NODE}"),
    "RDMA module unloaded": lambda host: host.sh(f"rm -r {VERBS_NODE} {VERBS_CLASS}"),
    "RDMA renumbered": lambda host: host.sh(f"rm {VERBS_NODE}; mknod -m 666 {VERBS_NODE} c 231 200"),
    # Billing has begun by then.
    "hook fails late": lambda host: host.install("/usr/bin/nvidia-cdi-hook", "#!/bin/sh\nsleep 3; exit 1\n"),
}
# The node detects these by polling NVML once a second.
SAMPLED = {"fabric manager down", "NVLink down", "driver mismatch"}
# The journal cannot show these, so a workload must not run on their host at all.
INVISIBLE = {*SAMPLED, "cuInit fails"}


def repair(host, rdma):
    host.driver.inject("gpu fabric_state 3", "gpu fabric_status 0", "gpu nvlink0_state 1")
    host.driver.inject("driver fault ok", "driver cuda_init ok")
    if rdma:
        host.sh(VERBS)
    host.sh(f"touch {SOCKET}; [ -e /dev/nvidia-uvm ] || {{ {RENUMBER_UVM}; }}")
    host.install_toolkit()
    host.write_spec(host.generate())


def health_states(cluster, host):
    return {gpu["grade"] for gpu in cluster.json("gpus")["gpus"] if gpu["uuid"] in host.uuids}


def expected_journal_fields(host, gpu, rdma):
    """What a run on this GPU must have journalled."""
    nodes = f"/dev/nvidia-uvm /dev/nvidia{host.uuids.index(gpu)} {VERBS_NODE * rdma}"
    return host.sh(f"{DEVICE_NUMBERS} {nodes}; echo {LIBRARIES}/libcuda.so.*.*").split() + ["IB"] * rdma


@pytest.mark.parametrize(("seed", "fault"), [(seed, list(FAULTS)[seed % len(FAULTS)]) for seed in SEEDS])
def test_fault_attribution_on_gpu_hosts(seed, fault, archive):
    rng, rdma = random.Random(seed), "RDMA" in fault
    with Cluster() as cluster:
        (journal := cluster.root / "journal").mkdir()
        journal.chmod(0o777)
        config = cluster.root / "holdfast.toml"
        config.write_text(f'workloads.volumes = [{{ path = "{journal}", writable = true }}]')
        healthy, broken = hosts = [
            GpuHost(cluster, toolkit=rng.choice(["1.17", "1.20"]), cuda="cuInit" in fault) for _ in range(2)
        ]
        broken.write_spec(broken.generate())
        if "spec" in fault or "swapped" in fault or rng.random() < 0.5:
            # The toolkit rejects Holdfast's flags, so the node depends on the operator's spec.
            broken.sh('sed -i \'2i [ "$2 $3" = "generate " ] || exit 1\' /usr/bin/nvidia-ctk')
        for host in hosts:
            if rdma:
                host.sh(f"{ADAPTER}; {VERBS}")
            host.add("--config", config)
        await_sandboxes(cluster)
        wait(lambda: all(node["devices_free"] == 2 for node in cluster.view().values()), "healthy GPUs")
        wait(lambda: not rdma or all(node["host"].get("fabric") for node in cluster.view().values()), "the fabrics")
        (tariff := cluster.root / "tariff.toml").write_text(TARIFF)
        cluster.ok("tariff", "apply", tariff)
        tenants, payers = [Tenant(cluster, name) for name in ("blue", "green", "red")], {}

        def start(*flags):
            tenant = tenants.pop()
            lease = tenant.start(JOURNAL, f"--volume={journal}:/journal", *["--rdma"] * rdma, *flags)
            payers[lease] = tenant
            return lease

        def check_job(lease, allowed):
            assert cluster.reaches(lease, "ended")["exit_code"] == 0, cluster.cli("logs", lease).stdout
            [(epoch, gpu, *seen)] = [line.split() for line in (journal / lease).read_text().splitlines()]
            assert [expected_journal_fields(host, gpu, rdma) for host in allowed if gpu in host.uuids] == [seen]
            ran = [line for line in cluster.json("bill", lease)["lines"] if line["epoch"] == int(epoch)]
            assert -payers[lease].balance() == sum(line["amount_micros"] for line in ran)

        FAULTS[fault](broken)
        if fault in SAMPLED:
            wait(lambda: "healthy" not in health_states(cluster, broken), "the fault to be sampled")
        pinned = start("--zone=b", "--image", archive)
        for lease in [start("--prefer=zone:b=100", *flags) for flags in ([], ["--image", archive])]:
            check_job(lease, [healthy] if fault in INVISIBLE else hosts)

        # A job that has no other node either runs correctly, or waits for the repair at no cost.
        wait(lambda: (shown := cluster.json("show", pinned))["status"] == "ended" or shown["waits_because"], "a reason")
        assert fault not in INVISIBLE or not (journal / pinned).exists()
        wait(lambda: (journal / pinned).exists() or payers[pinned].balance() == 0, "a balance of zero")
        repair(broken, rdma)
        check_job(pinned, [broken])
        assert [node.get("cordoned") for node in cluster.view().values()] == [None, None]
