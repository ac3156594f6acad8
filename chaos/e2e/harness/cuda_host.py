"""A GPU host whose workloads can load the fake libcuda, and `holdfast doctor --gpu` on it."""

import json
from collections import defaultdict

from cluster import Arg, Background, Cluster, wait
from gpu_host import GpuHost

ADAPTER = """mount -t tmpfs tmpfs /sys/class; mkdir -p /sys/class/infiniband/mlx5_0/ports/1
cd /sys/class/infiniband/mlx5_0/ports/1; echo 4: ACTIVE >state; echo 400 Gb/sec >rate; echo InfiniBand >link_layer"""


class CudaHost(GpuHost):
    """Starts its node. `rows` has the last report, as `STATUS DETAIL` lines by check."""

    def __init__(self, cluster: Cluster, gpus: int, rdma: bool = False, setup: str = ":") -> None:
        super().__init__(cluster, gpus, cuda=True)
        self.driver.inject("gpu pcie_width 16", "gpu pcie_width_max 16", "gpu persistence 1")
        self.sh(f"{setup}; {ADAPTER if rdma else ':'}")
        (config := self.directory / "holdfast.toml").write_text('rdma.fabric = "one"')
        self.node = self.add("--config", config)
        wait(lambda: cluster.view()[self.node.name].get("host", {}).get("containers"), "the container probe")
        wait(lambda: cluster.view()[self.node.name]["devices_free"] == gpus, "healthy GPUs")
        self.rows: dict[str, list[str]] = {}

    def start_doctor(self, *flags: Arg) -> Background:
        args: list[Arg] = ["doctor", "--gpu", "--data", self.node.data, *flags]
        return self.cluster.spawn(*args, env=self.env, machine=self.machine)

    def doctor(self, *flags: Arg) -> int:
        return self.read_report(self.start_doctor("--json", *flags))

    def read_report(self, doctor: Background) -> int:
        """Waits for the report, and returns the exit code."""
        code = doctor.process.wait(900)
        self.rows = defaultdict(list)
        for check in json.loads(doctor.output())["checks"]:
            self.rows[check["name"]].append(f"{check['status']} {check['detail']}")
        return code
