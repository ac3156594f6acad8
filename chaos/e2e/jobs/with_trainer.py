"""A tiny GPT-2 under Hugging Face Trainer. Dropout makes the result depend on each rank's restored RNG state."""

import pacing
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

set_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0))
arguments = TrainingArguments(
    "out",
    max_steps=pacing.STEPS,
    save_steps=pacing.SAVE_EVERY,
    save_total_limit=1,
    per_device_train_batch_size=2,
    use_cpu=True,
    disable_tqdm=True,
)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 16))]
trainer = Trainer(model, arguments, train_dataset=rows)
model.register_forward_pre_hook(lambda *_: pacing.begin_step(trainer.state.global_step))
trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
if trainer.is_world_process_zero():
    torch.save(model.state_dict(), "out/final.pt")
trainer.accelerator.end_training()
