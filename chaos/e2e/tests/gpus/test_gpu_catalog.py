"""Which built-in image a request gets. A local mirror serves a small image under each reference."""

from cluster import Cluster, wait
from gpu_host import GpuHost
from services import build_image
from tenancy import await_sandboxes, run_args

ADAPTER = """
mount -t tmpfs tmpfs /sys/class; mkdir -p /sys/class/infiniband/mlx5_0/ports/1; cd /sys/class/infiniband/mlx5_0/ports/1
echo Ethernet >link_layer; echo 4: ACTIVE >state; echo 200 Gb/sec >rate
"""


def test_a_name_resolves_by_gpu_driver_and_rdma(public, tmp_path):
    with Cluster() as cluster:
        host = GpuHost(cluster, gpus=3)
        host.sh(ADAPTER)
        host.driver.inject("gpu1 name NVIDIA GB10", "gpu1 compute_capability 121")
        host.driver.inject("gpu2 name NVIDIA P100", "gpu2 compute_capability 60")
        mirrors = (f'registry_mirrors."{name}" = ["{public.address}/catalog"]' for name in ("docker.io", "nvcr.io"))
        (config := tmp_path / "holdfast.toml").write_text("\n".join(["[workloads]", *mirrors]))
        host.add("--config", config)
        await_sandboxes(cluster)
        wait(lambda: "mlx5_0" in str(cluster.view()), "the adapter")
        built = build_image(tmp_path, "catalog")
        for entry in cluster.json("image", "list")["images"]:
            for variant in entry["variants"]:
                public.push(built, "catalog/" + variant["reference"].removeprefix("nvcr.io/"))
        for model in ("gb10", "p100"):
            cluster.ok("price", "set", model, "1")

        def request(model, *flags):
            result = cluster.cli(*run_args("true", "--no-upload", "--detach", "--image", *flags, gpus=f"1x{model}"))
            return result.stderr if result.returncode else str(cluster.json("show", result.stdout.strip()))

        assert "libibverbs, which --rdma needs, does not run on p100" in request("p100", "pytorch", "--rdma")
        assert not cluster.json("leases", "--ended")["leases"]
        for words, reference in [
            ("h100 pytorch", "pytorch/pytorch:2.8.0"),
            ("h100 pytorch --rdma", "nvidia/pytorch:25.10"),
            ("h100 tensorflow", "tensorflow:2.17.0-gpu"),
            ("h100 tensorflow --rdma", "nvidia/tensorflow:24.05"),
            ("h100 vllm --rdma", "vllm-openai:v0.35.0"),
            ("gb10 pytorch", "nvidia/pytorch:25.10"),
            ("gb10 vllm", "vllm-openai:v0.35.0"),
        ]:
            assert reference in request(*words.split()), words

        cluster.ok("image", "set", "own", "tensorflow/tensorflow:2.17.0-gpu")
        assert "no variant with libibverbs" in request("h100", "own", "--rdma")
        public.push(built, "catalog/team/own:1")
        cluster.ok("image", "add", "own", "team/own:1")
        assert "team/own@sha256" in request("h100", "own", "--rdma")
