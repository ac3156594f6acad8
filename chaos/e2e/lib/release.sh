# shellcheck shell=bash
# The released commits, oldest first. Requires install.sh.

releases=(5746a61 07fe530)
release=${releases[-1]}

# need_release [COMMIT]: builds a release, by default the newest, unless it is cached as $CACHE/release-COMMIT/holdfast.
# Exports that path as $HOLDFAST_RELEASED.
# shellcheck disable=SC2120
need_release() {
    local commit=${1:-$release}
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
