#!/usr/bin/env bash
# Runs cargo for a release target, after installing that target's standard library and Zig, which compiles C and links.
# usage: deploy/cross.sh check|clippy|build TARGET [CARGO_ARGUMENT...]
#   TARGET: x86_64-unknown-linux-gnu, aarch64-unknown-linux-gnu, x86_64-pc-windows-gnu or aarch64-apple-darwin
set -euo pipefail
usage() { sed -n '2,4s/^# //p' "$0" >&2; exit 64; }
[[ $# -ge 2 && $1 =~ ^(check|clippy|build)$ ]] || usage
action=$1 target=$2
shift 2
# Linux programs need glibc 2.28, whatever this host has.
case $target in
    x86_64-unknown-linux-gnu | aarch64-unknown-linux-gnu) zig_target=$target.2.28 ;;
    x86_64-pc-windows-gnu | aarch64-apple-darwin) zig_target=$target ;;
    *) usage ;;
esac
# shellcheck source=chaos/e2e/lib/install.sh
source "$(dirname "$0")/../chaos/e2e/lib/install.sh"

# build_std SYSROOT VERSION: compiles the target's standard library. conda-forge has its source, but few targets prebuilt.
build_std() (
    flock 9
    local libraries=$1/lib/rustlib/$target/lib rust=$CACHE/conda-rust-$2 empty=$1/build-$target
    [[ ! -d $libraries ]] || exit 0
    command -v micromamba >/dev/null || { echo "run \`rustup target add $target\`, or install micromamba" >&2; exit 69; }
    echo "compiling the standard library for $target"
    [[ -x $rust/bin/cargo ]] ||
        micromamba create --quiet --yes --no-deps --prefix "$rust" --channel conda-forge {rust,rust-src,"rust-std-$(rustc --print host-tuple)"}"=$2"
    mkdir -p "$empty/src" "$libraries.partial"
    cd "$empty"
    printf '[package]\nname = "empty"\nedition = "2024"\n[workspace]\n' >Cargo.toml
    : >src/lib.rs
    PATH=$rust/bin:$PATH RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Cembed-bitcode=yes \
        cargo build --quiet --release --target "$target" --target-dir target -Zbuild-std=std,panic_abort,test
    find "target/$target" -regex '.*/lib[^/]*\.r\(lib\|meta\)' ! -name 'libempty*' -exec cp -t "$libraries.partial" {} +
    mv "$libraries.partial" "$libraries"
    rm -r "$empty"
) 9>"$CACHE/sysroot.lock"

if [[ ! -d $(rustc --print target-libdir --target "$target") ]]; then
    read -r _ version _ < <(rustc --version)
    sysroot=$CACHE/sysroot-$version
    if [[ -d $sysroot/lib/rustlib/$target/lib ]] || ! rustup target add "$target" >&2; then
        build_std "$sysroot" "$version" >&2
        variable=CARGO_TARGET_${target//-/_}_RUSTFLAGS
        export "${variable^^}=--sysroot=$sysroot"
    fi
fi
need_venv zig ziglang==0.15.2 cargo-zigbuild==0.24.1 >&2
exec cargo-zigbuild "${action/build/zigbuild}" --target "$zig_target" "$@"
