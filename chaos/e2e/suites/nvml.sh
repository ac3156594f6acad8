# shellcheck shell=bash
# The NVML path on the fake library, checked against NVIDIA's header, its Python bindings and nvidia-smi captures.
# Then containers on a fake GPU host, which need root.

need_apt runc slirp4netns skopeo umoci busybox-static
need_venv nvml pytest nvidia-ml-py nvidia-nvml-dev-cu12 prometheus-client
tools_ready
pytest -rs "${TESTS[@]}"
