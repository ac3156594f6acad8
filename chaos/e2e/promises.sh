# shellcheck shell=bash
# Seeded scenarios on real daemons, judged by what workloads and marker servers saw. Needs root.
# HOLDFAST_PROMISES names the seeds: a count, or FIRST-LAST.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 libfaketime
need_venv containers pytest boto3
tools_ready
pytest -rs --durations=3 chaos/e2e/test_promises*.py
