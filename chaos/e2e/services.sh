# shellcheck shell=bash
# The slow tests of services: faults under load, HAProxy, web apps in Chromium, official clients and the autoscaler.

need_apt runc slirp4netns chromium liblua5.3-0 libopentracing-c-wrapper0
# Installing it would start its service.
need_programs haproxy
need_venv services pytest==9.2.0 openai==3.76.1 httpx2==2.18.2 websockets==17.4 gguf==0.19.0 playwright==1.66.1 \
    huggingface_hub anthropic h2 fastapi uvicorn gradio
# shellcheck source=chaos/e2e/lib/llama.sh
source chaos/e2e/lib/llama.sh
tools_ready
pytest -rs --durations=5 chaos/e2e/test_services_*.py
