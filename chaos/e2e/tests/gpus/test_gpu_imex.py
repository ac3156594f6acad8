"""Gangs on a multi-node NVLink system get an IMEX channel of their own, or NCCL is told not to use that link."""

import shutil
from pathlib import Path

from cluster import Cluster, wait
from gpu_host import GpuHost
from scenario import config_flags
from tenancy import Tenant

CHANNELS = "/dev/nvidia-caps-imex-channels"
SHOW = f"echo has $(ls {CHANNELS} 2>/dev/null) mnnvl=$NCCL_MNNVL_ENABLE"


def await_channels(cluster, *counts):
    def reported():
        return [node.get("host", {}).get("imex_channels") for _, node in sorted(cluster.view().items())]

    wait(lambda: reported() == list(counts), f"{counts} channels")


def gang(tenant, *flags):
    """Starts a job on two nodes, and returns it with what each rank has."""
    lease = tenant.start(f"{SHOW}; sleep 600", "--nodes", 2, *flags, gpus="2xh100")
    wait(lambda: tenant.cluster.cli("logs", lease).stdout.count("mnnvl=") == 2, "both ranks")
    return lease, [line.partition("has ")[2] for line in tenant.ok("logs", lease).splitlines() if "has " in line]


def end(cluster, lease):
    cluster.ok("release", lease)
    cluster.reaches(lease, "ended")


def test_no_two_gangs_share_a_channel(image_archive):
    with Cluster() as cluster:
        hosts = [GpuHost(cluster, gpus=3) for _ in range(2)]
        for host, count in zip(hosts, (4, 3), strict=True):
            host.driver.inject("gpu fabric_state 3", "gpu fabric_status 0", "gpu fabric_cluster 1")
            host.sh(f"mkdir {CHANNELS}; for n in $(seq 0 {count - 1}); do mknod {CHANNELS}/channel$n c 120 $n; done")
            spec = host.generate()
            spec["containerEdits"]["deviceNodes"].append({"path": f"{CHANNELS}/channel0"})
            host.write_spec(spec)
            host.add(*config_flags(cluster))
        blue, green = (Tenant(cluster, name, "--trusted") for name in ("blue", "green"))
        image, off = ["--image", image_archive], ["mnnvl=0"] * 2

        await_channels(cluster, 0, 0)
        cluster.ok("topology", "set", "nvlink")
        assert list(cluster.json("topology", "show")["domains"].values()) == [{"nvlink": f"{1:032x}.0"}] * 2
        lease, found = gang(blue, *image)
        assert found == off
        end(cluster, lease)

        cluster.spawn("600", binary=Path(shutil.copy("/bin/sleep", cluster.root / "nvidia-imex")))
        await_channels(cluster, 4, 3)
        leases, found = zip(*(gang(tenant, *image) for tenant in (blue, green, blue)), strict=True)
        assert found == (["channel1 mnnvl="] * 2, ["channel2 mnnvl="] * 2, off)
        end(cluster, leases[0])
        assert gang(green, *image)[1] == ["channel1 mnnvl="] * 2
        end(cluster, leases[1])

        # A plain process would open the host's channels.
        lease, found = gang(blue)
        assert [line.split()[-1] for line in found] == off
        end(cluster, lease)
        assert Tenant(cluster, "red").run(SHOW) == "has mnnvl=0\n"
        assert blue.run(SHOW, *image, "--env", "NCCL_MNNVL_ENABLE=1") == "has mnnvl=1\n"
        for host in hosts:
            host.install("/etc/nccl.conf", "NCCL_MNNVL_ENABLE=1\n")
        assert blue.run(SHOW).endswith(" mnnvl=\n")


def test_other_nvswitch_hosts_are_left_alone():
    with Cluster() as cluster:
        host = GpuHost(cluster)
        host.driver.inject("gpu fabric_state 3", "gpu fabric_status 0")
        host.add()
        assert Tenant(cluster, "blue").run(SHOW) == "has mnnvl=\n"
