# shellcheck shell=bash
# Services behind the gateway: official clients, web apps, images, HAProxy, and updates, scaling and faults under load.
# HOLDFAST_QUICK=1 runs only test_serving.py.

need_apt runc slirp4netns
packages=(pytest==9.2.0 openai==3.79.0 httpx2==2.18.5 websockets==17.4 gguf==0.19.0 huggingface_hub==2.10.0)
if [[ -n ${HOLDFAST_QUICK-} ]]; then
    need_venv serving "${packages[@]}"
else
    need_apt curl iproute2 nftables skopeo umoci busybox-static chromium liblua5.3-0 libopentracing-c-wrapper0
    # Installing these would start their services.
    need_programs haproxy nginx nginx-common
    need_venv serving-all "${packages[@]}" playwright==1.66.1 anthropic==2.25.0 h2==4.4.1 fastapi==0.171.0 uvicorn==0.59.1 gradio==6.34.0
fi
# shellcheck source=chaos/e2e/lib/llama.sh
source chaos/e2e/lib/llama.sh
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
