# shellcheck shell=bash
# Services behind the gateway: llama-server under the OpenAI client, and updates, scaling and faults under load.

need_apt runc slirp4netns
need_conda llama-server llama.cpp '=*=cpu*'
need_venv serving pytest==9.2.0 openai==3.76.1 httpx2==2.18.2 websockets==17.4 gguf==0.19.0 huggingface_hub==2.8.0
model=$CACHE/SmolLM2-135M-Instruct.gguf
if [[ ! -f $model ]]; then
    weights=$CACHE/SmolLM2-135M-Instruct
    hf download HuggingFaceTB/SmolLM2-135M-Instruct {config,tokenizer,tokenizer_config}.json model.safetensors --local-dir "$weights"
    python chaos/e2e/to_gguf.py "$weights" "$model.partial"
    mv "$model.partial" "$model"
fi
tools_ready
MODEL=$model pytest -rs --durations=5 chaos/e2e/test_serving.py
