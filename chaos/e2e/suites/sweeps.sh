# shellcheck shell=bash
# Arrays, dependencies and inputs from other leases, through the CLI and the API. Sandboxed tenants need root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static
need_venv sweeps pytest==9.2.0
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
