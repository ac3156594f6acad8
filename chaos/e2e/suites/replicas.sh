# shellcheck shell=bash
# Replicas through drains, removals, full disks and corruption.

need_venv failover pytest
tools_ready
pytest -rs "${TESTS[@]}"
