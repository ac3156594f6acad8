# shellcheck shell=bash
# Daemons that start with a wrong clock, and their recovery.

need_apt libfaketime
need_venv failover pytest
tools_ready
pytest -rs "${TESTS[@]}"
