"""megatron-core's dist_checkpointing in Megatron-LM's layout. Each rank has 8 MiB of a column-parallel layer."""

from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pacing
import torch
import torch.distributed as dist


def main() -> None:
    # megatron-core imports TorchScript, which PyTorch has removed, and calls CUDA even for tensors on the CPU.
    torch.jit.script = lambda function: function
    torch.cuda.synchronize = lambda: None
    torch.cuda.current_device = lambda: "cpu"
    dist_checkpointing = import_module("megatron.core.dist_checkpointing")
    sharded_object = dist_checkpointing.mapping.ShardedObject
    sharded_tensor = dist_checkpointing.ShardedTensor.from_rank_offsets

    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(rank)
    tensors = {"weight": torch.randn(1024, 1024), "momentum": torch.zeros(1024, 1024)}
    tracker = Path("out/latest_checkpointed_iteration.txt")

    def state(iteration: int) -> dict[str, Any]:
        shards = {name: sharded_tensor(name, data, (0, rank, ranks)) for name, data in tensors.items()}
        # As in Megatron-LM, the shard begins with an archive of several tensors.
        generators = [torch.get_rng_state() for _ in range(3)]
        return {"tensors": shards, "rng": sharded_object("rng", generators, (ranks,), (rank,)), "iteration": iteration}

    # The first save pauses while its helper process imports PyTorch. After 10 s, Holdfast would rightly warn.
    with TemporaryDirectory() as scratch:
        dist_checkpointing.save(state(0), scratch)

    first = 0
    if tracker.exists():
        loaded = dist_checkpointing.load(state(0), f"out/iter_{int(tracker.read_text()):07}")
        tensors, first = loaded["tensors"], loaded["iteration"]
        torch.set_rng_state(loaded["rng"][0])
    for step in range(first, pacing.STEPS):
        pacing.begin_step(step)
        batch = torch.randn(8, 1024)
        dist.all_reduce(batch)
        tensors["momentum"].mul_(0.9).add_((batch @ tensors["weight"].T - batch).T @ batch)
        tensors["weight"].sub_(tensors["momentum"], alpha=1e-4)
        if (step + 1) % pacing.SAVE_EVERY == 0:
            (directory := Path(f"out/iter_{step + 1:07}")).mkdir(exist_ok=True)
            dist_checkpointing.save(state(step + 1), str(directory))
            if rank == 0:
                tracker.write_text(str(step + 1))
    weights = [torch.empty(1024, 1024) for _ in range(ranks)]
    dist.all_gather(weights, tensors["weight"])
    if rank == 0:
        torch.save(weights, "out/final.pt")
    dist.destroy_process_group()


# The writer spawns a process that imports this file.
if __name__ == "__main__":
    main()
