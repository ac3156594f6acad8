"""Trains a LoRA adapter into ./adapter. The settings are the variables in finetune.toml."""

import json
import os
import random
import signal
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import LoraConfig, get_peft_model
from transformers.trainer_utils import get_last_checkpoint

CHECKPOINTS, ADAPTER = Path("checkpoints"), Path("adapter")
REVISION = os.environ.get("MODEL_REVISION", "main")
# The label of a token that the loss ignores.
IGNORED = -100
# A larger validation set makes the loss slower to compute, but hardly more accurate.
EVAL_EXAMPLES_MAX = 500
PLAIN_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}"
    "{% if message.role == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
Example = dict[str, list[int]]


def log(text: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        print(text, flush=True)


def encode(record: dict[str, Any], tokenizer: Any) -> Example:
    """Tokenizes an example. In a conversation, the loss covers only assistant turns whose weight is not 0."""
    if "text" in record:
        tokens = tokenizer(record["text"] + (tokenizer.eos_token or ""))["input_ids"]
        return {"input_ids": tokens, "labels": tokens}
    messages = record["messages"]
    text = tokenizer.apply_chat_template(messages, tokenize=False)
    spans = []
    for turn, message in enumerate(messages):
        if turn and message["role"] == "assistant" and message.get("weight") != 0:
            before = tokenizer.apply_chat_template(messages[:turn], tokenize=False, add_generation_prompt=True)
            through = tokenizer.apply_chat_template(messages[: turn + 1], tokenize=False)
            start = next((at for at, (a, b) in enumerate(zip(before, text, strict=False)) if a != b), len(before))
            answer = message["content"].strip()
            # Some templates render a turn differently once it is no longer the last.
            spans.append((start, len(through) if text.startswith(through) else text.find(answer, start) + len(answer)))
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)
    pairs = zip(encoded["input_ids"], encoded["offset_mapping"], strict=True)
    labels = [token if any(start < last <= end for start, end in spans) else IGNORED for token, (_, last) in pairs]
    return {"input_ids": encoded["input_ids"], "labels": labels}


def load_examples(tokenizer: Any) -> tuple[list[Example], list[Example]]:
    """Returns the training and validation sets. The split is the same at every restart."""
    context = int(os.environ["CONTEXT"])
    with Path(os.environ["DATA"]).open(encoding="utf-8") as lines:
        encoded = [encode(json.loads(line), tokenizer) for line in lines if line.strip()]
    truncated = [{name: tokens[:context] for name, tokens in example.items()} for example in encoded]
    examples = [example for example in truncated if any(label != IGNORED for label in example["labels"][1:])]
    if long := sum(len(example["input_ids"]) > context for example in encoded):
        log(
            f"warning: {long} examples were cut to {context} tokens; {len(truncated) - len(examples)} lost their answer"
        )
    if len(examples) < 2:
        raise SystemExit("fewer than two examples have tokens to learn; raise the context")
    random.Random(0).shuffle(examples)
    eval_count = min(max(1, round(len(examples) * float(os.environ["HOLDOUT"]))), EVAL_EXAMPLES_MAX, len(examples) - 1)
    return examples[eval_count:], examples[:eval_count]


def load_model(dtype: Any) -> Any:
    options: dict[str, Any] = {"dtype": dtype}
    if torch.cuda.is_available():
        options["device_map"] = "auto" if os.environ["SPREAD"] == "1" else {"": int(os.environ.get("LOCAL_RANK", 0))}
    if os.environ["METHOD"] == "qlora":
        options["quantization_config"] = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype
        )
    model = transformers.AutoModelForCausalLM.from_pretrained(os.environ["MODEL"], revision=REVISION, **options)
    rank = int(os.environ["LORA_RANK"])
    lora = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", task_type="CAUSAL_LM")
    return get_peft_model(model, lora)


class Progress(transformers.TrainerCallback):  # type: ignore[misc]  # transformers is not installed for linting
    """Prints progress, and saves a checkpoint every SAVE_SECONDS and on SIGTERM."""

    def __init__(self) -> None:
        self.last_save = time.monotonic()
        self.stopping = self.exiting = False
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "stopping", True))

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        due = time.monotonic() - self.last_save >= float(os.environ["SAVE_SECONDS"])
        flags = torch.tensor([due, self.stopping], dtype=torch.int32, device=args.device)
        # All ranks must save at the same step.
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(flags)
        self.exiting = bool(flags[1])
        control.should_save = bool(flags.any())

    def on_save(self, *_: Any, **__: Any) -> None:
        self.last_save = time.monotonic()
        if self.exiting:
            raise SystemExit(128 + signal.SIGTERM)

    def on_log(self, _: Any, state: Any, *__: Any, logs: dict[str, Any], **___: Any) -> None:
        for key, name in [("loss", "training loss"), ("eval_loss", "validation loss")]:
            if key in logs:
                step = f"step {state.global_step}/{state.max_steps}" if state.global_step else "before training"
                log(f"{step}: {name} {float(logs[key]):.4f}")


def main() -> None:
    transformers.logging.disable_progress_bar()
    gpu = torch.cuda.is_available()
    bf16 = gpu and torch.cuda.get_device_capability()[0] >= 8
    tokenizer = transformers.AutoTokenizer.from_pretrained(os.environ["MODEL"], revision=REVISION)
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    train, eval_examples = load_examples(tokenizer)
    log(f"{len(train)} examples to train on, {len(eval_examples)} for validation")
    model = load_model(torch.bfloat16 if bf16 else torch.float16 if gpu else torch.float32)
    # `holdfast fit` sizes GPU memory for one sequence of CONTEXT tokens, so a micro-batch has at most that many.
    batch = max(1, int(os.environ["BATCH"]) // int(os.environ.get("WORLD_SIZE", 1)))
    sequences_per_context = int(os.environ["CONTEXT"]) // max(
        len(example["input_ids"]) for example in train + eval_examples
    )
    micro_batch = max(size for size in range(1, batch + 1) if batch % size == 0 and size <= sequences_per_context)
    arguments = transformers.TrainingArguments(
        output_dir=CHECKPOINTS,
        num_train_epochs=float(os.environ["EPOCHS"]),
        learning_rate=float(os.environ["LEARNING_RATE"]),
        per_device_train_batch_size=micro_batch,
        per_device_eval_batch_size=micro_batch,
        gradient_accumulation_steps=batch // micro_batch,
        gradient_checkpointing=gpu,
        gradient_checkpointing_kwargs={"use_reentrant": False},
        bf16=bf16,
        fp16=gpu and not bf16,
        use_cpu=not gpu,
        eval_strategy="epoch",
        prediction_loss_only=True,
        logging_steps=0.02,
        save_strategy="no",
        save_total_limit=2,
        disable_tqdm=True,
        report_to=[],
        ddp_find_unused_parameters=False,
    )
    trainer = transformers.Trainer(
        model=model,
        args=arguments,
        train_dataset=train,
        eval_dataset=eval_examples,
        data_collator=transformers.DataCollatorForSeq2Seq(tokenizer),
        callbacks=[Progress()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    # A new adapter changes nothing, so this is the base model's loss, also before a resume.
    before = trainer.evaluate()["eval_loss"]
    checkpoint = get_last_checkpoint(CHECKPOINTS)
    if checkpoint:
        log(f"resuming from {Path(checkpoint).name}")
    trainer.train(resume_from_checkpoint=checkpoint)
    after = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        model.peft_config["default"].base_model_name_or_path = os.environ.get("BASE_MODEL", os.environ["MODEL"])
        model.save_pretrained(ADAPTER, save_embedding_layers=False)
        tokenizer.save_pretrained(ADAPTER)
        result = {"held_back_loss_before": before, "held_back_loss": after, "steps": trainer.state.global_step}
        (ADAPTER / "result.json").write_text(json.dumps(result))
    log(f"validation loss {before:.4f} -> {after:.4f}")
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
