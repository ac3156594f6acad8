"""Verifies and times an NCCL all-reduce on a lease's GPUs. Runs in the user's Python, 3.7 or newer."""

import multiprocessing
import os
import sys
import time
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import wait

BYTES = 256 << 20
ROUNDS = 10
LOCAL_SIZE = int(os.environ["HOLDFAST_LOCAL_DEVICES"])
SIZE = int(os.environ["HOLDFAST_GANG_DEVICES"])


def report(status: str, text: str) -> None:
    # One write, so that the output of other ranks cannot split it.
    os.write(1, f"holdfast-{status} {' '.join(text.split())}\n".encode())
    if status != "ok":
        os._exit(1)


def all_reduce(local_rank: int) -> None:
    if not find_spec("torch"):
        report("skipped", f"PyTorch is not installed on {os.uname().nodename}")
    torch, dist = import_module("torch"), import_module("torch.distributed")
    if not (dist.is_available() and dist.is_nccl_available()):
        report("skipped", f"PyTorch {torch.__version__} was built without NCCL")
    rank = int(os.environ["HOLDFAST_RANK"]) * LOCAL_SIZE + local_rank
    torch.cuda.set_device(local_rank)
    dist.init_process_group("nccl", rank=rank, world_size=SIZE)
    tensor = torch.full((BYTES // 4,), rank + 1.0, device="cuda")
    dist.all_reduce(tensor)
    if not tensor.min().item() == tensor.max().item() == SIZE * (SIZE + 1) / 2:
        report("error", f"wrong sum on rank {rank}")

    # This round absorbs the time that the ranks took to verify.
    dist.all_reduce(tensor)
    torch.cuda.synchronize()
    start = time.perf_counter()
    for _ in range(ROUNDS):
        dist.all_reduce(tensor)
    torch.cuda.synchronize()
    # Bus bandwidth, as nccl-tests defines it.
    bandwidth = ROUNDS * BYTES / (time.perf_counter() - start) / 1e9 * 2 * (SIZE - 1) / SIZE
    dist.destroy_process_group()
    if rank == 0:
        measured = f"{SIZE} GPUs, {bandwidth:.1f} GB/s bus bandwidth" if SIZE > 1 else "1 GPU"
        report("ok", f"correct sum on {measured}, PyTorch {torch.__version__}")


def worker(local_rank: int) -> None:
    try:
        all_reduce(local_rank)
    except (ImportError, OSError, RuntimeError, ValueError) as error:
        report("error", f"{type(error).__name__}: {error}")


def main() -> None:
    context = multiprocessing.get_context("fork")
    workers = [context.Process(target=worker, args=(rank,), daemon=True) for rank in range(LOCAL_SIZE)]
    for process in workers:
        process.start()
    # The others would wait for a failed worker until the timeout.
    while workers:
        ended = wait([process.sentinel for process in workers])
        process = next(process for process in workers if process.sentinel in ended)
        process.join()
        if process.exitcode:
            sys.exit(f"a worker exited with {process.exitcode}")
        workers.remove(process)


if __name__ == "__main__":
    main()
