"""Sandboxes with `--rdma`: their network and NCCL's transport. The adapters are only files in sysfs."""

import pytest

import services
from cluster import Cluster
from gpu_host import GpuHost
from lab import lab
from tenancy import Tenant, await_sandboxes

PLUGIN = "/opt/ofi/libnccl-net.so"


@pytest.fixture(scope="module")
def hosts():
    """Two InfiniBand nodes with two GPUs each."""
    with lab() as network, Cluster() as cluster:
        hosts = [GpuHost(cluster, on=network.machine()) for _ in range(2)]
        (config := cluster.root / "node.toml").write_text('rdma.fabric = "one"')
        for host in hosts:
            host.add_adapter("InfiniBand")
            host.add("--config", config)
        await_sandboxes(cluster)
        yield hosts


@pytest.fixture
def tenant(hosts):
    return Tenant(hosts[0].cluster, "blue")


@pytest.mark.parametrize(("gpus", "nodes", "private"), [(1, 1, True), (2, 2, True), (4, 2, False)])
def test_only_whole_nodes_are_on_the_hosts_network(hosts, tenant, gpus, nodes, private):
    script = "test -c /dev/infiniband/uverbs0 && readlink /proc/self/ns/net"
    output = tenant.run(script, "--rdma", "--nodes", nodes, gpus=f"{gpus}xh100")
    assert output.count("net:") == nodes
    assert [host.sh("readlink /proc/self/ns/net") not in output for host in hosts] == [private] * 2


def test_ranks_on_shared_nodes_rendezvous_over_a_private_network(tenant):
    script = """if [ $NODE_RANK = 0 ]; then busybox nc -l -p $MASTER_PORT -e echo $MASTER_ADDR $NCCL_SOCKET_IFNAME
        else until busybox nc $MASTER_ADDR $MASTER_PORT; do sleep 0.1; done; fi"""
    assert "198.19.0.1 eth0" in tenant.run(script, "--rdma", "--nodes", 2, gpus="2xh100")


@pytest.mark.parametrize(
    ("variables", "files", "transport"),
    [
        ([], {PLUGIN: ""}, "IB"),
        (["NCCL_NET=gIB"], {}, "gIB"),
        (["NCCL_NET_PLUGIN=ofi"], {}, ""),
        (["LD_LIBRARY_PATH=/absent:/opt/ofi"], {PLUGIN: ""}, ""),
        (["LD_LIBRARY_PATH=/opt/ofi", "NCCL_NET_PLUGIN=none"], {PLUGIN: ""}, "IB"),
        ([], {"/usr/lib/libnccl-net.so": ""}, ""),
        ([], {PLUGIN: "", "/etc/ld.so.conf.d/ofi.conf": "/opt/ofi\n"}, ""),
        ([], {"/etc/ld.so.cache": f"\0{PLUGIN}\0"}, ""),
        ([], {"/etc/nccl.conf": "NCCL_NET=gIB\n"}, ""),
        ([], {"/etc/nccl.conf": "#NCCL_NET=gIB\nNCCL_DEBUG=WARN\n"}, "IB"),
    ],
)
def test_an_image_keeps_its_own_transport(tenant, tmp_path, variables, files, transport):
    layout = services.build_image(tmp_path, "nccl")
    for path, text in files.items():
        (tmp_path / "file").write_text(text)
        services.call("umoci", "insert", "--image", layout, tmp_path / "file", path)
    services.call("umoci", "config", "--image", layout, *(f"--config.env={variable}" for variable in variables))
    services.call("skopeo", "copy", f"oci:{layout}", f"oci-archive:{tmp_path}/nccl.tar")
    assert tenant.run("echo $NCCL_NET", "--rdma", "--image", tmp_path / "nccl.tar").strip() == transport


@pytest.mark.parametrize("trusted", [False, True])
def test_nccl_net_is_unset_if_a_secret_an_upload_or_the_host_provides_a_plugin(hosts, trusted):
    def transport(*flags):
        return tenant.run("echo $NCCL_NET", "--rdma", *flags).strip()

    tenant = Tenant(hosts[0].cluster, *(["insider", "--trusted"] if trusted else ["stranger"]))
    tenant.ok("secret", "set", "NCCL_NET_PLUGIN", stdin=b"ofi")
    (tenant.project / "libnccl-net.so").touch()
    for host in hosts:
        host.sh("mkdir -p /usr/ofi; touch /usr/ofi/libnccl-net.so")
    assert transport() == "IB"
    assert transport("--secret", "NCCL_NET_PLUGIN") == ""
    assert transport("-e", "LD_LIBRARY_PATH=.") == transport("-e", "LD_LIBRARY_PATH=/usr/ofi") == ""


def test_verbs_are_not_required_on_efa():
    with Cluster() as cluster:
        host = GpuHost(cluster, gpus=1)
        host.add_adapter("Unknown")
        host.add()
        await_sandboxes(cluster)
        assert cluster.run("echo $NCCL_NET/$NCCL_IB_HCA", "--rdma").stdout == "/=mlx5_0:1\n"
