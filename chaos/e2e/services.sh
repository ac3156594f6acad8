# shellcheck shell=bash
# The slow tests of services: faults under load, HAProxy, images, web apps in Chromium, official clients and the autoscaler.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static chromium liblua5.3-0 libopentracing-c-wrapper0
# Installing these would start their services.
need_programs haproxy nginx nginx-common
need_venv services pytest==9.2.0 openai==3.76.1 httpx2==2.18.2 websockets==17.4 gguf==0.19.0 playwright==1.66.1 \
    huggingface_hub==2.8.0 anthropic==2.25.0 h2==4.4.1 fastapi==0.170.1 uvicorn==0.58.0 gradio==6.34.0
# shellcheck source=chaos/e2e/lib/llama.sh
source chaos/e2e/lib/llama.sh
tools_ready
pytest -rs --durations=5 chaos/e2e/test_services_*.py
