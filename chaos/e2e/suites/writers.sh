# shellcheck shell=bash
# GROMACS, a batch job and a large SQLite database through a power cut, a node loss and a drain. Needs root.

need_apt gromacs e2fsprogs python3
need_venv failover pytest
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
