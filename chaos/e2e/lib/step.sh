# shellcheck shell=bash

# step COMMAND...: prints a command, runs it and prints how long it took. Expects `set -e`.
step() {
    local started=$SECONDS
    echo "== $*"
    "$@"
    echo "== $((SECONDS - started)) s: $*"
}
