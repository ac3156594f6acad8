"""Converts a Llama-style model with a byte-level tokenizer, such as SmolLM2, to GGUF for llama-server.

usage: to_gguf.py DIRECTORY OUT.gguf
"""

import json
import sys
from pathlib import Path
from typing import Any

import gguf
import numpy as np


def add_tokenizer(out: gguf.GGUFWriter, config: Any, tokenizer: Any, chat_template: str) -> None:
    vocabulary = tokenizer["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    out.add_tokenizer_model("gpt2")
    out.add_tokenizer_pre("smollm")
    out.add_token_list(tokens)
    out.add_token_types([gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens])
    out.add_token_merges([pair if isinstance(pair, str) else " ".join(pair) for pair in tokenizer["model"]["merges"]])
    out.add_bos_token_id(config["bos_token_id"])
    out.add_eos_token_id(config["eos_token_id"])
    out.add_add_bos_token(False)
    out.add_chat_template(chat_template)


def add_tensors(out: gguf.GGUFWriter, config: Any, safetensors: bytes) -> None:
    start = 8 + int.from_bytes(safetensors[:8], "little")
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    entries = json.loads(safetensors[8:start])
    entries.pop("__metadata__", None)
    for name, entry in entries.items():
        renamed = names.get_name(name, try_suffixes=(".weight",))
        if entry["dtype"] != "BF16" or renamed is None:
            sys.exit(f"cannot convert tensor {name}")
        begin, end = (start + offset for offset in entry["data_offsets"])
        bits = np.frombuffer(safetensors[begin:end], np.uint16).astype(np.uint32) << 16
        tensor = bits.view(np.float32).reshape(entry["shape"])
        if count := heads.get(name.split(".")[-2]):
            # llama.cpp rotates neighbouring rows, and transformers rotates halves.
            tensor = tensor.reshape(count, 2, -1, tensor.shape[1]).swapaxes(1, 2).reshape(tensor.shape)
        out.add_tensor(renamed, tensor.astype(np.float16) if tensor.ndim == 2 else tensor)


def main() -> None:
    directory, out = Path(sys.argv[1]), gguf.GGUFWriter(sys.argv[2], "llama")
    files = ("config", "tokenizer", "tokenizer_config")
    config, tokenizer, chat = (json.loads((directory / f"{name}.json").read_bytes()) for name in files)
    out.add_context_length(config["max_position_embeddings"])
    out.add_embedding_length(config["hidden_size"])
    out.add_block_count(config["num_hidden_layers"])
    out.add_feed_forward_length(config["intermediate_size"])
    out.add_head_count(config["num_attention_heads"])
    out.add_head_count_kv(config["num_key_value_heads"])
    out.add_layer_norm_rms_eps(config["rms_norm_eps"])
    out.add_rope_freq_base(config["rope_theta"])
    add_tokenizer(out, config, tokenizer, chat["chat_template"])
    add_tensors(out, config, (directory / "model.safetensors").read_bytes())
    out.write_header_to_file()
    out.write_kv_data_to_file()
    out.write_tensors_to_file()
    out.close()


if __name__ == "__main__":
    main()
