# shellcheck shell=bash
# Reads chaos/e2e/schedule.sh. Source it at the repository root.

# schedule: prints one line for each entry: `ci` or `nightly`, the suite, and the paths of its test files.
# shellcheck disable=SC2317
schedule() (
    entry() {
        local files=("${@:3}")
        echo "$1" "$2" "${files[@]/#/chaos/e2e/tests/}"
    }
    ci() { entry ci "$@"; }
    nightly() { entry nightly "$@"; }
    # A command substitution turns this off, and a mistyped line would go unnoticed.
    set -e
    cd chaos/e2e/tests
    # shellcheck source=chaos/e2e/schedule.sh
    source ../schedule.sh
)

# suites_of ci|nightly: prints that run's suites, one on each line.
suites_of() { schedule | awk -v run="$1" '$1 == run { print $2 }'; }

# tests_of SUITE: prints the test files that the suite runs, one on each line.
tests_of() {
    schedule | awk -v suite="$1" -v quick="${HOLDFAST_QUICK-}" '
        $2 == suite { has[$1]; for (i = 3; i <= NF; i++) files[$1] = files[$1] $i "\n" }
        END { printf "%s%s", files["ci"], (quick != "" && "ci" in has) ? "" : files["nightly"] }'
}
