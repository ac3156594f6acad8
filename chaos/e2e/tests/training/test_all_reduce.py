"""The all-reduce of `holdfast doctor --gpu` under real PyTorch, with gloo on the CPU in place of NCCL."""

import re
import sys

from cluster import Cluster
from cuda_host import CudaHost

PYTHON = """#!{python}
import os, sys
if "ALL_REDUCE" not in os.environ:
    os.execv(sys.executable, [sys.executable, "-S", *sys.argv[1:]])
import torch, torch.distributed as dist
full, init = torch.full, dist.init_process_group
torch.full = lambda size, value, device: full((1024,), value + {error})
torch.cuda.set_device = torch.cuda.synchronize = lambda *_: None
dist.init_process_group = lambda _, **options: init("gloo", **options)
print("host:1:1 [0] NCCL INFO Using network", os.environ.get("NCCL_NET", "Socket"))
exec(sys.argv[2])
"""


def test_the_sum_is_verified_on_one_node_and_on_two():
    with Cluster() as cluster:
        host, _ = (CudaHost(cluster, gpus, rdma=True) for gpus in (2, 3))
        (python := cluster.root / "python").touch(0o755)
        python.write_text(PYTHON.format(python=sys.executable, error=0))
        assert host.doctor("--python", python) == 0, host.rows
        assert host.rows["all-reduce"][0].startswith("ok correct sum on 2 GPUs")
        assert re.match("warning with n1: correct sum on 4 GPUs.*RDMA without GPUDirect", host.rows["rdma-reduce"][0])
        python.write_text(PYTHON.format(python=sys.executable, error=1))
        assert host.doctor("--python", python) == 1
        assert re.match("error .*wrong sum", host.rows["all-reduce"][0])
