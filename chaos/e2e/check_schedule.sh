#!/usr/bin/env bash
# Fails unless schedule.sh names every suite and every test file, and nothing that does not exist.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=chaos/e2e/lib/schedule.sh
source chaos/e2e/lib/schedule.sh

scheduled=$(schedule | awk '{ print "chaos/e2e/suites/" $2 ".sh"; for (i = 3; i <= NF; i++) print $i }' | sort -u)
present=$(find chaos/e2e -path 'chaos/e2e/suites/*.sh' -o -name 'test_*.py' | sort)
[[ $scheduled != "$present" ]] || exit 0
{
    comm -13 <(echo "$scheduled") <(echo "$present") | sed 's|$| never runs; add it to chaos/e2e/schedule.sh|'
    comm -23 <(echo "$scheduled") <(echo "$present") | sed 's|$| is in chaos/e2e/schedule.sh, but does not exist|'
} >&2
exit 1
