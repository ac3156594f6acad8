"""FSDP with torch.distributed.checkpoint: each rank has, and saves, only its shard of the weights and of Adam."""

from pathlib import Path

import pacing
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 64))
batches = torch.randn(pacing.STEPS, dist.get_world_size(), 8, 64)[:, dist.get_rank()]
fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.Adam(model.parameters())


def state() -> dict[str, object]:
    return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer), strict=True))


first = max((int(path.name.removeprefix("step_")) for path in Path("out").glob("step_*")), default=0)
if first:
    dcp.load(loaded := state(), checkpoint_id=f"out/step_{first}")
    set_state_dict(model, optimizer, **loaded)
for step in range(first, pacing.STEPS):
    # The other ranks wait in a collective, so they fail as soon as rank 0's node dies.
    if dist.get_rank() == 0:
        pacing.begin_step(step)
    torch.nn.functional.mse_loss(model(batches[step]), batches[step]).backward()
    optimizer.step()
    optimizer.zero_grad()
    if (step + 1) % pacing.SAVE_EVERY == 0:
        dcp.save(state(), checkpoint_id=f"out/step_{step + 1}")
weights = {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}
if dist.get_rank() == 0:
    torch.save(weights, "out/final.pt")
dist.destroy_process_group()
