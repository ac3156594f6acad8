"""Lightning's demo model on two nodes. Each rank writes RANK.json. usage: two_node_lightning.py CASE

Unless CASE is `undisturbed`, the first attempt waits at one step to be interrupted. For a `preemption`, the only
checkpoint is the one that Lightning saves on SIGUSR1.
"""

import json
import os
import sys
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel

STEPS, INTERRUPTED_AT = 6, 3
case = sys.argv[1]
steps: list[int] = []


def begin_epoch(*_: object) -> None:
    if steps and trainer.global_step == INTERRUPTED_AT and case != "undisturbed":
        trainer.strategy.barrier()
        if trainer.is_global_zero:
            Path("waiting.tmp").write_text(f"{os.environ['SLURM_JOB_ID']} {os.environ['SLURMD_NODENAME']}")
            Path("waiting.tmp").rename("waiting")
        time.sleep(600)


def begin_step(*_: object) -> None:
    steps.append(trainer.global_step)


callbacks = [LambdaCallback(on_train_epoch_start=begin_epoch, on_train_batch_start=begin_step)]
if case == "node_loss":
    callbacks.append(ModelCheckpoint(".", save_last=True, enable_version_counter=False))
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    num_nodes=2,
    devices=1,
    max_steps=STEPS,
    callbacks=callbacks,
    enable_checkpointing=case == "node_loss",
    limit_val_batches=0,
    logger=False,
    enable_progress_bar=False,
)
model = BoringModel()
# One sample for each rank, so an epoch is one step.
data = torch.utils.data.DataLoader(torch.randn(2, 32))
trainer.fit(model, data, ckpt_path="last.ckpt" if Path("last.ckpt").exists() else None)
result = {
    "steps": steps,
    "world": trainer.world_size,
    "restarts": int(os.environ.get("SLURM_RESTART_COUNT", 0)),
    "weights": model.layer.weight.sum().item(),
}
Path(f"{trainer.global_rank}.json").write_text(json.dumps(result))
