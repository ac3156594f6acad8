"""The Ray recipe, for a sandboxed tenant on two machines."""

import shutil
import sysconfig

from cluster import wait
from lab import lab
from tenancy import Tenant


def test_tasks_on_both_ranks_read_each_others_objects():
    with lab() as network, network.cluster(network.machine(), network.machine()) as cluster:
        # The lab cannot reach PyPI, and a sandbox may not be allowed into the suite's environment.
        shutil.copytree(sysconfig.get_path("purelib"), cluster.root / "shared/packages")
        tenant = Tenant(cluster, "blue")
        tenant.ok("recipe", "copy", "ray_cluster")
        flags = ["--volume", f"{cluster.root}/shared:/mnt", "-e", "PYTHONPATH=/mnt/packages"]
        # The simulated nodes claim far more CPUs and memory than this machine has.
        flags += ["-e", "RAY_FLAGS=--num-cpus 1 --object-store-memory 200000000"]
        lease = tenant.ok("run", "-f", "ray_cluster.toml", "-y", "--detach", *flags).strip()
        wait(lambda: cluster.json("show", lease)["status"] == "ended", "the end of the job", 600)
        logs = tenant.ok("logs", lease)
        assert cluster.json("show", lease)["exit_code"] == 0, logs
        for rank in (0, 1):
            assert f"{lease}-{rank} at 198.19.0.{rank + 1} read 32 MiB from {lease}-0, 32 MiB from {lease}-1" in logs
