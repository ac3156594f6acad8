# shellcheck shell=bash
# Installs llama-server, and exports a small model as MODEL. Requires install.sh, gguf and huggingface_hub.

need_conda llama-server llama.cpp '=*=cpu*'
model=$CACHE/SmolLM2-135M-Instruct.gguf
if [[ ! -f $model ]]; then
    need_weights
    python chaos/e2e/lib/to_gguf.py "$WEIGHTS" "$model.partial"
    mv "$model.partial" "$model"
fi
export MODEL=$model
