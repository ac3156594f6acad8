# shellcheck shell=bash
# The commands of docs/tutorial-*.md, run as written. Their fixed ports take a network namespace, which needs root.

need_apt iproute2 jq python3
need_venv failover pytest
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
