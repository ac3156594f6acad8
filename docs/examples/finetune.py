"""Fine-tunes a causal language model on a text file: torchrun finetune.py corpus.txt"""

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, default_data_collator
from transformers.trainer_utils import get_last_checkpoint


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path, help="UTF-8 text to train on")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--output", default="model", help="directory for the fine-tuned model")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--block-size", type=int, default=128, help="tokens per example")
    parser.add_argument("--batch-size", type=int, default=4, help="examples per process and step")
    parser.add_argument("--save-steps", type=int, default=0, help="steps between checkpoints; 0 for none")
    args = parser.parse_args()

    text = args.text.read_text(encoding="utf-8")
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    blocks = [block for block in tokens.split(args.block_size) if len(block) == args.block_size]
    if not blocks:
        parser.error(f"{args.text} has fewer than {args.block_size} tokens")

    trainer = Trainer(
        model=AutoModelForCausalLM.from_pretrained(args.model),
        processing_class=tokenizer,
        data_collator=default_data_collator,
        train_dataset=[{"input_ids": block, "labels": block} for block in blocks],
        args=TrainingArguments(
            output_dir=args.output,
            num_train_epochs=args.epochs,
            per_device_train_batch_size=args.batch_size,
            logging_strategy="epoch",
            save_strategy="steps" if args.save_steps else "no",
            save_steps=args.save_steps,
            save_total_limit=2,
            use_cpu=not torch.cuda.is_available(),
            ddp_find_unused_parameters=False,
        ),
    )
    print(f"rank {trainer.args.process_index} of {trainer.args.world_size} on {trainer.args.device}")
    trainer.train(resume_from_checkpoint=get_last_checkpoint(args.output) if Path(args.output).is_dir() else None)
    trainer.save_model()
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
