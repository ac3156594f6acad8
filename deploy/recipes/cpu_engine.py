"""Writes $MODEL, merged with $ADAPTER if that is set, into the directory that the argument names."""

import os
import sys
from pathlib import Path

import transformers
from peft import PeftModel


def main() -> None:
    transformers.logging.disable_progress_bar()
    base, adapter, revision = os.environ["MODEL"], os.environ["ADAPTER"], os.environ.get("MODEL_REVISION", "main")
    model = transformers.AutoModelForCausalLM.from_pretrained(base, revision=revision, dtype="float32")
    if adapter:
        model = PeftModel.from_pretrained(model, adapter).merge_and_unload()
    model.save_pretrained(sys.argv[1])
    has_tokenizer = adapter and Path(adapter, "tokenizer_config.json").exists()
    tokenizer = transformers.AutoTokenizer.from_pretrained(adapter if has_tokenizer else base, revision=revision)
    tokenizer.save_pretrained(sys.argv[1])


if __name__ == "__main__":
    main()
