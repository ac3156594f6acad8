# shellcheck shell=bash
# Checkpoints, planned stops and node loss with shell workloads, through the CLI.

need_venv failover pytest
tools_ready
pytest -rs "${TESTS[@]}"
