#!/usr/bin/env bash
# Builds the Debian package, and prints its path. It installs on this Debian or Ubuntu release and later ones.
# usage: deploy/package.sh [HOLDFAST HOLDFAST_CHAOS]   (packages these binaries instead of building; a build needs cmake, libclang-dev and npm)
set -euo pipefail
[[ $# == 0 || $# == 2 ]] || { sed -n '2,3s/^# //p' "$0" >&2; exit 64; }
binaries=()
for binary in "$@"; do binaries+=("$(realpath -e "$binary")"); done
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

if ((${#binaries[@]} == 0)); then
    HOLDFAST_REQUIRE_CONSOLE=1 cargo build --release --locked --bin holdfast --bin holdfast-chaos --features holdfast-node/rdma >&2
    binaries=("$target"/release/holdfast{,-chaos})
fi
export PATH=$PATH:$target/tools/bin
command -v cargo-deb >/dev/null || cargo install --locked --debug --root "$target/tools" cargo-deb@3.8.0 >&2

stage=$target/release/package
rm -rf "$stage"
install -Ds "${binaries[0]}" "$stage/bin/holdfast"
install -Ds "${binaries[1]}" "$stage/bin/holdfast-chaos"
for shell in bash zsh fish; do "$stage/bin/holdfast" completions "$shell" >"$stage/holdfast.$shell"; done
cargo deb --locked --package holdfast-node --no-build --no-strip --fast
