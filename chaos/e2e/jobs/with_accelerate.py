"""Accelerate's automatically numbered states, of which it keeps two. Dropout needs each rank's own RNG state."""

from pathlib import Path

import pacing
import torch
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration, set_seed

project = ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=2)
accelerator = Accelerator(cpu=True, project_config=project)
set_seed(0, device_specific=True)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Dropout(), torch.nn.Linear(64, 64))
batches = torch.randn(pacing.STEPS, 8, 64)
optimizer = torch.optim.Adam(model.parameters())
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
model, optimizer = accelerator.prepare(model, optimizer)
accelerator.register_for_checkpointing(schedule)
if Path("out/checkpoints").exists():
    accelerator.load_state()
    project.iteration = schedule.last_epoch // pacing.SAVE_EVERY
for step in range(schedule.last_epoch, pacing.STEPS):
    pacing.begin_step(step)
    accelerator.backward(torch.nn.functional.mse_loss(model(batches[step]), batches[step]))
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    if (step + 1) % pacing.SAVE_EVERY == 0:
        accelerator.save_state()
accelerator.save(accelerator.get_state_dict(model), "out/final.pt")
accelerator.end_training()
