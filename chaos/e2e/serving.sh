# shellcheck shell=bash
# Services behind the gateway: llama-server under the OpenAI client, and updates, scaling and faults under load.

need_apt runc slirp4netns
need_venv serving pytest==9.2.0 openai==3.76.1 httpx2==2.18.2 websockets==17.4 gguf==0.19.0 huggingface_hub==2.8.0
# shellcheck source=chaos/e2e/lib/llama.sh
source chaos/e2e/lib/llama.sh
tools_ready
pytest -rs --durations=5 chaos/e2e/test_serving.py
