# shellcheck shell=bash
# Seeded scenarios on real daemons, checked against what workloads and marker servers recorded. Needs root.
# HOLDFAST_PROMISES names the seeds: a count, or FIRST-LAST.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 libfaketime openssh-client openssl
need_venv containers pytest boto3
tools_ready

# Exit code 5 means that PYTEST_ADDOPTS has selected none of these.
oracles() { pytest -rs --durations=3 "$@" || [[ $? == 5 && -n ${PYTEST_ADDOPTS-} ]]; }

# Data and Status mostly wait, so they run side by side.
failed=0
waiting=(chaos/e2e/tests/promises/test_promises_{status,data}.py)
oracles "${waiting[0]}" &
status=$!
oracles "${waiting[1]}" || failed=1
wait "$status" || failed=1
oracles "${TESTS[@]}" "${waiting[@]/#/--deselect=}" || failed=1
[[ $failed == 0 ]]
