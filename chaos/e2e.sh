#!/usr/bin/env bash
# Runs end-to-end suites against real outside software, installing what each needs. See docs/testing.md.
# usage: chaos/e2e.sh [--install] SUITE...   (--install: only install the tools of suites that call `tools_ready`)
#
# A suite is chaos/e2e/suites/SUITE.sh. It is sourced in a subshell at the repository root, with the functions of
# chaos/e2e/lib/install.sh, $CACHE, and $HOLDFAST: the binary under test (a debug build unless set).
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)

usage() {
    echo "usage: chaos/e2e.sh [--install] SUITE..."
    echo "suites: $(basename -s .sh "$root"/chaos/e2e/suites/*.sh | xargs)"
}
install_only=false
if [[ ${1-} == --install ]]; then
    install_only=true
    shift
fi
case "${1-}" in
    -h | --help) usage; exit ;;
    '') usage >&2; exit 64 ;;
esac
for suite in "$@"; do
    [[ $suite != */* && -f $root/chaos/e2e/suites/$suite.sh ]] || { echo "unknown suite: $suite"; usage; exit 64; } >&2
done

# shellcheck source=chaos/e2e/lib/install.sh
source "$root/chaos/e2e/lib/install.sh"
# A suite calls this between its installation and its tests.
tools_ready() { if $install_only; then exit 0; fi; }
if $install_only; then
    cd "$root"
    for suite in "$@"; do
        grep -qx tools_ready "chaos/e2e/suites/$suite.sh" || { echo "$suite installs its tools only when it runs" >&2; exit 64; }
        # shellcheck source=/dev/null
        (source "chaos/e2e/suites/$suite.sh")
    done
    exit
fi

if [[ -z ${HOLDFAST-} ]]; then
    cd "$root"
    build=(--bin holdfast -p holdfast-node)
    if [[ " $* " == *" vm "* ]]; then
        need_apt cmake libclang-dev
        build+=(--features holdfast-node/rdma --bin holdfast-chaos -p holdfast-chaos)
    fi
    cargo build --locked "${build[@]}"
    HOLDFAST=${CARGO_TARGET_DIR:-target}/debug/holdfast
fi
HOLDFAST=$(realpath -e "$HOLDFAST")
export HOLDFAST
cd "$root"

for suite in "$@"; do
    echo "== $suite"
    started=$SECONDS
    # shellcheck source=/dev/null
    (source "chaos/e2e/suites/$suite.sh")
    echo "== $suite passed in $((SECONDS - started)) s"
done
