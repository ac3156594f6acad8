"""Runs SmolLM2 in plain PyTorch, on weights that it maps into memory. Prints each stage before it begins.

usage: smollm.py DIRECTORY, which has model.safetensors, and gets embedding.pt in the first run
"""

import hashlib
import importlib
import json
import mmap
import sys
from pathlib import Path
from typing import Any

HEAD, LAYERS, THETA, EPSILON = 64, 30, 100_000, 1e-5
# "The capital of France is"
PROMPT = [504, 3575, 282, 4649, 314]

directory = Path(sys.argv[1])
print("stage import", flush=True)
torch = importlib.import_module("torch")
functional = torch.nn.functional
torch.set_num_threads(1)


def map_safetensors(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    start, data = 8 + int.from_bytes(mapped[:8], "little"), torch.frombuffer(mapped, dtype=torch.uint8)
    header = {name: entry for name, entry in json.loads(mapped[8:start]).items() if name != "__metadata__"}
    return {
        name: data[start:][slice(*entry["data_offsets"])].view(torch.bfloat16).view(entry["shape"])
        for name, entry in header.items()
    }


def norm(x: Any, name: str) -> Any:
    return functional.rms_norm(x, x.shape[-1:], weights[f"model.{name}.weight"].float(), EPSILON)


def project(x: Any, layer: int, name: str) -> Any:
    return x @ weights[f"model.layers.{layer}.{name}_proj.weight"].float().T


def rotate(x: Any) -> Any:
    angles = torch.outer(torch.arange(x.shape[1]), THETA ** (-torch.arange(0, HEAD, 2) / HEAD)).repeat(1, 2)
    first, second = x.chunk(2, -1)
    return x * angles.cos() + torch.cat([-second, first], -1) * angles.sin()


if not (saved := directory / "embedding.pt").exists():
    torch.save(map_safetensors(directory / "model.safetensors")["model.embed_tokens.weight"].clone(), saved)
print("stage torch.load", flush=True)
embedding = torch.load(saved, mmap=True).float()
print("stage safetensors", flush=True)
weights = map_safetensors(directory / "model.safetensors")
print("stage forward", flush=True)
x = embedding[PROMPT]
for layer in range(LAYERS):
    normed = norm(x, f"layers.{layer}.input_layernorm")
    q, k, v = (project(normed, layer, f"self_attn.{name}").unflatten(1, (-1, HEAD)).transpose(0, 1) for name in "qkv")
    heads = functional.scaled_dot_product_attention(rotate(q), rotate(k), v, is_causal=True, enable_gqa=True)
    x = x + project(heads.transpose(0, 1).flatten(1), layer, "self_attn.o")
    normed = norm(x, f"layers.{layer}.post_attention_layernorm")
    gate, up = (project(normed, layer, f"mlp.{name}") for name in ("gate", "up"))
    x = x + project(functional.silu(gate) * up, layer, "mlp.down")
logits = norm(x, "norm")[-1] @ embedding.T
print("next token", int(logits.argmax()), hashlib.sha256(logits.numpy().tobytes()).hexdigest())
