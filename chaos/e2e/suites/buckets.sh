# shellcheck shell=bash
# Inputs, outputs, mirrors and backups against mock S3 providers on loopback, and copies from gangs. Needs root.

need_venv failover pytest
tools_ready
pytest -rs --durations=3 "${TESTS[@]}"
