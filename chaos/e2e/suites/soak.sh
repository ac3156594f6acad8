# shellcheck shell=bash
# One long-lived cluster under the oracles of `promises` and random faults. Needs root.
# HOLDFAST_SOAK_MINUTES is its length, and HOLDFAST_SOAK_SEED repeats its choices.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3
need_venv containers pytest boto3
tools_ready
pytest -s "${TESTS[@]}"
