"""GPUs in containers, with specs and hooks in the shapes of three releases of the NVIDIA Container Toolkit."""

import os

import pytest

from cluster import Cluster
from gpu_host import DRIVER, GpuHost
from tenancy import Tenant

REPORT = (
    "readlink /usr/lib/nvidia/libcuda.so.1; stat -c %n=%t:%T /dev/nvidia? /dev/nvidia-uvm; echo $CUDA_VISIBLE_DEVICES"
)


@pytest.mark.skipif(os.geteuid() != 0, reason="containers need root")
@pytest.mark.parametrize("toolkit", ["1.14", "1.17", "1.20"])
def test_a_container_gets_its_gpu_and_the_current_driver(toolkit, image_archive):
    with Cluster() as cluster:
        host = GpuHost(cluster, toolkit=toolkit)
        host.write_spec(host.generate())
        host.add()
        tenant, flags = Tenant(cluster, "blue"), ["--device", host.uuids[1], "--image", image_archive]
        expected = [f"libcuda.so.{DRIVER}", "/dev/nvidia1=c3:1", "/dev/nvidia-uvm=1fe:0", "0"]
        assert tenant.run(REPORT, *flags).split() == expected

        host.upgrade("580.105.08")
        host.sh("rm /dev/nvidia-uvm; mknod /dev/nvidia-uvm c 509 0")
        expected = ["libcuda.so.580.105.08", "/dev/nvidia1=c3:1", "/dev/nvidia-uvm=1fd:0", "0"]
        assert cluster.run(REPORT, *flags).stdout.split() == expected
