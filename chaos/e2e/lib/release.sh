# shellcheck shell=bash
# The released commits, oldest first. Requires install.sh.

# shellcheck disable=SC2034
releases=(5746a61 07fe530 d5b69d76)

# need_release COMMIT: builds a release, unless it is cached as $CACHE/release-COMMIT/holdfast.
# Exports that path as $HOLDFAST_RELEASED.
need_release() {
    local commit=$1
    local build=$CACHE/build-$commit
    export HOLDFAST_RELEASED=$CACHE/release-$commit/holdfast
    [[ -x $HOLDFAST_RELEASED ]] && return
    git cat-file -e "$commit" || { echo "commit $commit is missing; run: git fetch --unshallow" >&2; return 1; }
    mkdir -p "$build" "$(dirname "$HOLDFAST_RELEASED")"
    git archive "$commit" | tar -x -C "$build"
    CARGO_INCREMENTAL=0 cargo build --locked --manifest-path "$build/Cargo.toml" --target-dir "$build/target" \
        -p holdfast-node --bin holdfast
    mv "$build/target/debug/holdfast" "$HOLDFAST_RELEASED"
    rm -r "$build"
}
