"""Lightning's demo model. It keeps every epoch, and resumes through the symlink `last.ckpt`."""

from pathlib import Path

import lightning
import pacing
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel

lightning.seed_everything(0)
model = BoringModel()
trainer = lightning.Trainer(
    max_epochs=pacing.STEPS // pacing.SAVE_EVERY,
    callbacks=[ModelCheckpoint("out", save_last="link", save_top_k=-1, enable_version_counter=False)],
    accelerator="cpu",
    limit_val_batches=0,
    logger=False,
    enable_progress_bar=False,
)
model.register_forward_pre_hook(lambda *_: pacing.begin_step(trainer.global_step))
last = "out/last.ckpt" if Path("out/last.ckpt").is_symlink() else None
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(pacing.SAVE_EVERY, 32)), ckpt_path=last)
torch.save(model.state_dict(), "out/final.pt")
