# shellcheck shell=bash
# Shared volumes on a real MooseFS, guarantees, borrowing and placement by network, through the CLI. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3
need_apt moosefs-client
# Installing these would start their services, on every address.
need_programs moosefs-master moosefs-chunkserver
need_venv containers pytest boto3
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
