# shellcheck shell=bash
# Placeholders, kept files and reflinks after a failover. Needs root.

need_apt runc slirp4netns xfsprogs
need_venv failover pytest
tools_ready
pytest -rs "${TESTS[@]}"
