"""Variables that depend on the host, on machines in separate network namespaces."""

import subprocess
from pathlib import Path

import pytest

from cluster import Cluster
from fake_cuda import FakeCuda
from lab import SWITCH, ip, lab
from tenancy import run_args

PYTHON = "/usr/bin/python3"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Two machines with an RDMA adapter and differently named interfaces."""
    classes = tmp_path_factory.mktemp("sys")
    (port := classes / "infiniband/mlx5_0/ports/1").mkdir(parents=True)
    for name, text in {"link_layer": "Ethernet", "state": "4: ACTIVE", "rate": "200 Gb/sec (4X HDR)"}.items():
        (port / name).write_text(text)
    with lab() as network:
        machines = [network.machine((classes, "/sys/class")) for _ in range(2)]
        with network.on(machines[1]):
            ip("link set eth0 down", "link set eth0 name ens5", "link set ens5 up", f"route add default via {SWITCH}")
            ip("link add docker0 up type bridge", "address add 172.17.0.1/16 dev docker0")
        with network.cluster(*machines, settings='rdma.fabric = "one"') as cluster:
            yield cluster


def values(cluster, name, *flags):
    output = cluster.ok(*run_args(f"echo value=${name}", "--no-upload", "--nodes", 2, *flags, gpus="2xh100"))
    return sorted(line.partition("value=")[2] for line in output.splitlines())


def test_gloo_uses_the_interface_of_each_advertised_address(cluster):
    assert values(cluster, "GLOO_SOCKET_IFNAME") == ["ens5", "eth0"]
    assert values(cluster, "GLOO_SOCKET_IFNAME", "-e", "GLOO_SOCKET_IFNAME=ib0") == ["ib0", "ib0"]


@pytest.mark.parametrize(
    ("flags", "transport"),
    [
        ([], ""),
        (["--rdma"], "IB"),
        (["--rdma", "-e", "NCCL_NET=Socket"], "Socket"),
        (["--rdma", "-e", "NCCL_NET_PLUGIN=ofi"], ""),
        (["--rdma", "-e", "NCCL_IB_DISABLE=1"], ""),
    ],
)
def test_rdma_requires_verbs_unless_the_tenant_chooses_a_transport(cluster, flags, transport):
    assert values(cluster, "NCCL_NET", *flags) == [transport] * 2


def test_a_trusted_job_imports_the_packages_of_the_daemons_user(cluster):
    packages = Path(subprocess.check_output([PYTHON, "-m", "site", "--user-site"], env=cluster.env, text=True).strip())
    assert packages.is_relative_to(cluster.root)
    packages.mkdir(parents=True)
    (packages / "installed.py").write_text("print('found')")
    assert cluster.ok("lease", "1xh100", "--for=1m", "-y", "--", PYTHON, "-c", "import installed") == "found\n"

    (editable := cluster.root / "editable").mkdir()
    (editable / "linked.py").write_text("print('linked')")
    (packages / "editable.pth").write_text(str(editable))
    install = f"ls -A; own=$({PYTHON} -m site --user-site); mkdir -p $own; echo 'print(2)' >$own/installed.py"
    use = f"{PYTHON} -c 'import installed, linked'"
    assert cluster.ok(*run_args(f"{install}; {use}", "--no-upload")) == "2\nlinked\n"
    assert cluster.ok(*run_args(use, "--no-upload")) == "found\nlinked\n"
    assert cluster.ok(*run_args(f"PYTHONPATH=src {use}"), cwd=editable) == "found\nlinked\n"


def test_a_plain_process_loads_the_daemons_libcuda():
    with Cluster() as cluster:
        FakeCuda(driver := cluster.root / "driver", 1)
        cluster.add(env={"LD_LIBRARY_PATH": f"{cluster.root}:{driver}"})
        load = f"""{PYTHON} -c 'import ctypes; ctypes.CDLL("libcuda.so.1")' && echo $LD_LIBRARY_PATH"""
        assert cluster.run(load).stdout == f"{driver}\n"
        assert cluster.run("echo $LD_LIBRARY_PATH", "-e", "LD_LIBRARY_PATH=/own").stdout == "/own\n"
