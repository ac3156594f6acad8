# shellcheck shell=bash
# The last released version. Requires install.sh.

release=5746a61

# need_release: builds the release unless it is cached, and exports its path as $HOLDFAST_RELEASED.
need_release() {
    local build=$CACHE/build-$release
    export HOLDFAST_RELEASED=$CACHE/release-$release/holdfast
    [[ -x $HOLDFAST_RELEASED ]] && return
    git cat-file -e "$release" || { echo "commit $release is missing; run: git fetch --unshallow" >&2; return 1; }
    mkdir -p "$build" "$(dirname "$HOLDFAST_RELEASED")"
    git archive "$release" | tar -x -C "$build"
    cargo build --locked --manifest-path "$build/Cargo.toml" --target-dir "$build/target" -p holdfast-node --bin holdfast
    mv "$build/target/debug/holdfast" "$HOLDFAST_RELEASED"
    rm -r "$build"
}
