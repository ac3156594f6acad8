# shellcheck shell=bash
# Bills after faults whose timing the Money oracle rarely draws. Needs root.

need_apt iproute2 nftables python3 libfaketime
need_venv containers pytest boto3
tools_ready
pytest --durations=0 "${TESTS[@]}"
