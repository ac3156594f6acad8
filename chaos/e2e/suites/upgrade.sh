# shellcheck shell=bash
# A rolling upgrade from each release, and each version's CLI against the other's cluster.

# shellcheck source=chaos/e2e/lib/release.sh
source chaos/e2e/lib/release.sh
for commit in "${releases[@]}"; do
    need_release "$commit"
done
need_apt libfaketime
need_venv upgrade pytest
tools_ready
pytest --durations=0 "${TESTS[@]}"
