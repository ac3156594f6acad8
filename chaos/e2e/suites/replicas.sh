# shellcheck shell=bash
# Replicas through drains, removals, full disks and corruption.

need_venv failover pytest
tools_ready
pytest -rs chaos/e2e/tests/data/test_{replicas,disk_pressure}.py
