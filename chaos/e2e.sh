#!/usr/bin/env bash
# Runs end-to-end suites against real outside software, installing what each needs. See docs/testing.md.
# usage: chaos/e2e.sh [--install | --lanes N] SUITE...
#   --install   only install the tools of suites that call `tools_ready`
#   --lanes N   run N suites at a time, and print each one's output when it ends
#
# A suite is chaos/e2e/suites/SUITE.sh. It is sourced in a subshell at the repository root, with the functions of
# chaos/e2e/lib/install.sh, $CACHE, $HOLDFAST: the binary under test (a debug build unless set), and the array TESTS: its
# files in chaos/e2e/schedule.sh.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=chaos/e2e/lib/schedule.sh
source "$root/chaos/e2e/lib/schedule.sh"
scheduled=$(cd "$root" && schedule | cut -d ' ' -f 2 | sort -u)

usage() {
    echo "usage: chaos/e2e.sh [--install | --lanes N] SUITE..."
    echo "suites of chaos/e2e/schedule.sh: $(xargs <<<"$scheduled")"
}
install_only=false lanes=1
if [[ ${1-} == --install ]]; then
    install_only=true
    shift
elif [[ ${1-} == --lanes ]]; then
    [[ ${2-} =~ ^[1-9][0-9]*$ ]] || { echo "--lanes takes a positive number"; usage; exit 64; } >&2
    lanes=$2
    shift 2
fi
case "${1-}" in
    -h | --help) usage; exit ;;
    '') usage >&2; exit 64 ;;
esac
for suite in "$@"; do
    grep -qxFe "$suite" <<<"$scheduled" || { echo "unknown suite: $suite"; usage; exit 64; } >&2
done

# shellcheck source=chaos/e2e/lib/install.sh
source "$root/chaos/e2e/lib/install.sh"
# Set by lib/lane.sh for this process alone.
install_lock=${INSTALL_LOCK-}
unset INSTALL_LOCK
# A suite calls this between its installation and its tests.
tools_ready() {
    if $install_only; then exit 0; fi
    [[ -z $install_lock ]] || flock --unlock "$install_lock"
}
run_suite() (
    # shellcheck disable=SC2034
    mapfile -t TESTS < <(tests_of "$1")
    # shellcheck source=/dev/null
    source "chaos/e2e/suites/$1.sh"
)
if $install_only; then
    cd "$root"
    for suite in "$@"; do
        grep -qx tools_ready "chaos/e2e/suites/$suite.sh" || { echo "$suite installs its tools only when it runs" >&2; exit 64; }
        run_suite "$suite"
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

if ((lanes > 1)); then
    logs=$(mktemp -d -t holdfast-e2e.XXXXXX)
    # Tests send SIGINT, which every descendant ignores if this script was started in the background.
    if ! printf '%s\n' "$@" | awk '!seen[$0]++' |
        xargs -P "$lanes" -n 1 env --default-signal=INT,QUIT chaos/e2e/lib/lane.sh "$logs"; then
        echo "== FAILED: $(basename -s .log "$logs"/*.log | xargs); see $logs" >&2
        exit 1
    fi
    rm -r "$logs"
    exit
fi

for suite in "$@"; do
    echo "== $suite"
    started=$SECONDS
    run_suite "$suite"
    echo "== $suite passed in $((SECONDS - started)) s"
done
