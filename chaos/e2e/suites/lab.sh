# shellcheck shell=bash
# Guarantees, borrowing and placement by network, through the CLI.

need_venv failover pytest
tools_ready
pytest -rs "${TESTS[@]}"
