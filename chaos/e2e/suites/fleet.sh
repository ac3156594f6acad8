# shellcheck shell=bash
# GPU risks, sensors, idle leases, utilization and rolling maintenance, on five nodes.

need_venv failover pytest
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
