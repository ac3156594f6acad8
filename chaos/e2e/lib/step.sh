# shellcheck shell=bash

# step COMMAND...: prints a command, runs it and prints how long it took, or that it failed.
step() {
    local started=$SECONDS
    echo "== $*"
    "$@" || {
        local status=$?
        echo "== FAILED with status $status: $*"
        return "$status"
    }
    echo "== $((SECONDS - started)) s: $*"
}
