# shellcheck shell=bash
# GPU risks, sensors, idle leases, utilization and rolling maintenance, on five nodes.

need_venv failover pytest
pytest -rs --durations=5 chaos/e2e/tests/gpus/test_fleet.py
