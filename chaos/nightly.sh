#!/usr/bin/env bash
# What is too long for CI: deploy/verify.sh with rustdoc and 200 simulator seeds, the nightly suites of chaos/e2e/schedule.sh, and
# long runs of the fault tests: kills, power losses, full disks and simulator seeds. Each part leaves a marker file when it
# passes, so an interrupted run resumes; delete the directory to start over.
# usage: chaos/nightly.sh [DIRECTORY]
# A shorter run: SUITES=clock KILLS=20 POWER_LOSSES=5 FULL_DISKS=3 STRIKES=5 SEEDS=50 TWICE=20 PROFILE=dev chaos/nightly.sh DIRECTORY
# SUITES replaces the list of suites.
# STRIKES is the number of faults that each profile of `holdfast-chaos real` injects; those need root and network namespaces.
# TWICE is the number of seeds in the determinism check.
# The power-loss and full-disk tests need root, a loop device and mkfs.ext4, and are reported as skipped without them.
set -euo pipefail
cd "$(dirname "$0")/.."
done_in="${1:-target/nightly}"
mkdir -p "$done_in"
# shellcheck source=chaos/e2e/lib/schedule.sh
source chaos/e2e/lib/schedule.sh

KILLS="${KILLS:-1000}" POWER_LOSSES="${POWER_LOSSES:-200}" FULL_DISKS="${FULL_DISKS:-50}" SEEDS="${SEEDS:-1000}"
STRIKES="${STRIKES:-100}" TWICE="${TWICE:-2000}"
PROFILE="${PROFILE:-release}"
SUITES="${SUITES-$(suites_of nightly)}"
BATCH=50
least() { echo $(($1 < $2 ? $1 : $2)); }

part() {
    local name="$1"
    shift
    if [ -e "$done_in/$name" ]; then
        echo "== $name: done before"
        return
    fi
    echo "== $name"
    "$@" >"$done_in/$name.log" 2>&1 || { tail -40 "$done_in/$name.log"; echo "== $name failed; see $done_in/$name.log" >&2; exit 1; }
    # Print the test's totals and the reasons for any skips.
    grep -hE '^(skipped|[0-9]+ kills|power loss |round |\{"double_runs")' "$done_in/$name.log" | tail -3 || true
    touch "$done_in/$name"
}

# Fails if the filter matches no test, which cargo reports as success.
test_of() {
    cargo test --profile "$PROFILE" --workspace --test node --test chaos -- --nocapture "$1::$2" |
        awk '{ print } /^running [1-9]/ { ran = 1 } END { if (!ran) { print "no test ran"; exit 1 } }'
}

HOLDFAST_SEEDS=${HOLDFAST_SEEDS:-200} part verify deploy/verify.sh
for ((at = 0; at < KILLS; at += BATCH)); do
    HOLDFAST_KILLS=$(least $BATCH $((KILLS - at))) part "kills-$at" test_of disaster kills_under_load
done
for ((at = 0; at < POWER_LOSSES; at += BATCH)); do
    HOLDFAST_POWER_LOSSES=$(least $BATCH $((POWER_LOSSES - at))) part "power-$at" test_of power power_loss_keeps
done
HOLDFAST_FULL_DISKS=$FULL_DISKS part full-disks test_of power log_stops_on_a_full_disk
part damage test_of damage ""
programs="${CARGO_TARGET_DIR:-target}/$([ "$PROFILE" = dev ] && echo debug || echo "$PROFILE")"
cargo build --quiet --profile "$PROFILE" --bin holdfast
for suite in $SUITES; do
    # Without a binary, chaos/e2e.sh builds what `vm` needs: the rdma feature, and holdfast-chaos.
    if [[ $suite == vm ]]; then binary=; else binary=$programs/holdfast; fi
    HOLDFAST=$binary part "suite-$suite" chaos/e2e.sh "$suite"
done
if ((EUID == 0)); then
    cargo build --quiet --profile "$PROFILE" --bins
    for profile in leader-kill node-kill pause partition one-way loss power-loss disk-error; do
        part "real-$profile" cargo run --profile "$PROFILE" --bin holdfast-chaos -- \
            real --profile "$profile" --runs "$STRIKES" --seed "$RANDOM" --keep "$done_in/real-$profile.logs"
    done
else
    echo "skipped: real processes in network namespaces need root"
fi
for ((at = 1; at <= SEEDS; at += BATCH)); do
    part "seeds-$at" cargo run --profile "$PROFILE" --bin holdfast-chaos -- sweep --from "$at" --count "$BATCH"
done
# At least 90 % of the failures that mutants cause must shrink to a readable case: at most ten faults and three replicas.
shrinks() {
    local small=0 all=0 bug faults case
    for bug in late-sync vote-forgotten truncate-ignored apply-swaps dedup-forgotten stale-read gang-torn charge-lost \
        start-without-acceptance wiped-disk-comes-back; do
        for seed in 1 2 3 4 5 6; do
            case="$done_in/$bug-$seed"
            "$chaos" run --seed "$seed" --mutant "$bug" --keep "$case.json" >/dev/null 2>&1 && continue
            "$chaos" shrink "$case.json" >/dev/null 2>&1 || continue
            faults=$(grep -c '"kind"' "$case.min.json" || true)
            all=$((all + 1)) small=$((small + (faults <= 10 && $(grep -oE '"replicas": [0-9]+' "$case.min.json" | grep -oE '[0-9]+') <= 3)))
        done
    done
    echo "round of shrinking: $small of $all failures to at most 10 faults and 3 replicas"
    ((all > 0 && small * 10 >= all * 9))
}
chaos=$programs/holdfast-chaos
cargo build --quiet --profile "$PROFILE" --bin holdfast-chaos
part shrinks shrinks

# Determinism check: runs the same seeds in two processes. If their traces differ, saved cases are not reproducible.
twice() {
    for process in first second; do
        cargo run --profile "$PROFILE" --bin holdfast-chaos -- sweep --from 1000000 --count "$TWICE" --jobs 2 \
            --traces "$done_in/$process.traces" || return
    done
    diff <(sort -n "$done_in/first.traces") <(sort -n "$done_in/second.traces")
}
part twice twice
echo "== all passed"
