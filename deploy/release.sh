#!/usr/bin/env bash
# Builds the release binary with profile-guided optimization: an instrumented build, benchmarks, then the final build.
# Compared with `cargo build --release`, at 1,000 clients: about 10 % more writes/s and 12 % less CPU per write. The build takes twice as long.
# usage: deploy/release.sh   (needs cmake, libclang, npm and `rustup component add llvm-tools`; the last line is the program's path)
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# -eq 0 ] || { echo "usage: deploy/release.sh" >&2; exit 64; }

host=$(rustc -vV | sed -n 's/^host: //p')
merge=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
[ -x "$merge" ] || { echo "release.sh: llvm-profdata is missing: rustup component add llvm-tools" >&2; exit 1; }

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")/shipped
export HOLDFAST_REQUIRE_CONSOLE=1 CARGO_TARGET_DIR CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
program=$CARGO_TARGET_DIR/$host/release/holdfast
profiles=$CARGO_TARGET_DIR/profiles

# With an explicit --target, build scripts are compiled without the profiling flags.
flags=(--release --locked -p holdfast-node --bin holdfast --features rdma)

rm -rf "$profiles"
CARGO_ENCODED_RUSTFLAGS=-Cprofile-generate=$profiles cargo build --target "$host" "${flags[@]}" >&2
for clients in 1000 64 1; do "$program" bench log --clients "$clients" >&2; done
"$program" bench lease >&2
"$program" bench events >&2
"$merge" merge -o "$profiles/profile" "$profiles"/*.profraw
CARGO_ENCODED_RUSTFLAGS=-Cprofile-use=$profiles/profile deploy/cross.sh build "$host" "${flags[@]}" >&2
echo "$program"
