# shellcheck shell=bash
# Seeded scenarios on real daemons, checked against what workloads and marker servers recorded. Needs root.
# HOLDFAST_PROMISES names the seeds: a count, or FIRST-LAST.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 libfaketime openssh-client openssl
need_venv promises pytest boto3 stripe==17.2.0
tools_ready

# Exit code 5 means that PYTEST_ADDOPTS has selected none of these.
oracles() { pytest -rs --durations=3 "$@" || [[ $? == 5 && -n ${PYTEST_ADDOPTS-} ]]; }

# These mostly wait, so they run side by side.
waiting=(chaos/e2e/tests/promises/test_promises_{status,data,money_customers}.py)
failed=0 started=()
for file in "${waiting[@]}"; do
    oracles "$file" &
    started+=($!)
done
for pid in "${started[@]}"; do wait "$pid" || failed=1; done
oracles "${TESTS[@]}" "${waiting[@]/#/--deselect=}" || failed=1
[[ $failed == 0 ]]
