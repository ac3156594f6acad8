#!/usr/bin/env bash
# Builds holdfast as it is shipped: twice, the second time for what the first build was seen doing under load (profile-guided).
# Against `cargo build --release`, 1,000 clients write a tenth more a second, for an eighth less CPU each. It takes twice as long.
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
seen=$CARGO_TARGET_DIR/seen

# With a target named, build scripts are compiled without these flags.
build() { CARGO_ENCODED_RUSTFLAGS=$1 cargo build --release --locked --target "$host" -p holdfast-node --bin holdfast --features rdma >&2; }

rm -rf "$seen"
build "-Cprofile-generate=$seen"
for clients in 1000 64 1; do "$program" bench log --clients "$clients" >&2; done
"$program" bench lease >&2
"$program" bench events >&2
"$merge" merge -o "$seen/profile" "$seen"/*.profraw
build "-Cprofile-use=$seen/profile"
echo "$program"
