# shellcheck shell=bash
# Images, inputs and models that nodes copy from each other, against origins on loopback that count requests. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static apache2-utils
# Installing it would start its service, on every address.
need_programs docker-registry
need_venv downloads pytest huggingface_hub
tools_ready
pytest -rs --durations=3 "${TESTS[@]}"
