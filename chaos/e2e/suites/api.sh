# shellcheck shell=bash
# Public Rust items, flags, routes, JSON fields, metrics, configuration and workload variables against the releases. Needs root.

# shellcheck source=chaos/e2e/lib/release.sh
source chaos/e2e/lib/release.sh
need_apt iproute2 nftables runc skopeo slirp4netns umoci
need_venv api pytest==9.2.0

# It must read this toolchain's rustdoc JSON. Unoptimised, it builds several times faster.
version=0.51.0
checker=$CACHE/cargo-semver-checks-$version
[[ -x $checker/bin/cargo-semver-checks ]] ||
    CARGO_INCREMENTAL=0 cargo install --locked --debug --root "$checker" "cargo-semver-checks@$version" \
        --config 'profile.dev.package."*".opt-level=0' --config profile.dev.debug=false
PATH=$checker/bin:$PATH
tools_ready

# RUSTC_BOOTSTRAP unlocks rustdoc's JSON. It also reruns build scripts, so the checkout's target directory is not used.
target=$CACHE/api-target
document() {
    local flags='-Z unstable-options --output-format=json --document-hidden-items --cap-lints=allow'
    rm -rf "$target/doc"
    RUSTC_BOOTSTRAP=1 CARGO_INCREMENTAL=0 RUSTDOCFLAGS=$flags cargo doc --manifest-path "$1/Cargo.toml" \
        --target-dir "$target" --locked --workspace --lib --no-deps --document-private-items \
        --config 'profile.dev.package."*".codegen-units=1' # The same in both trees, or dependencies compile twice.
}
# The trees share their dependencies. Cargo cannot tell their own crates apart, so those are removed in between.
forget() {
    rm -f "$target/checkout"
    cargo clean --quiet --manifest-path "$1/Cargo.toml" --target-dir "$target" --workspace
}

for commit in "${releases[@]}"; do
    need_release "$commit"
done
export API_RELEASES=${releases[*]} API_CURRENT=$target
API_DOCS=$CACHE/api-docs-$(rustc --version | cut -d ' ' -f 2)
export API_DOCS
exec 9>"$target.lock"
flock 9
# The first release's Rust types have grown, so node/src/compat/tests.rs pins its handlers instead.
for commit in "${releases[@]:1}"; do
    [[ ! -d $API_DOCS/$commit ]] || continue
    mkdir -p "$API_DOCS/source"
    git archive "$commit" | tar -x -C "$API_DOCS/source"
    forget "$API_DOCS/source"
    document "$API_DOCS/source"
    mv "$target/doc" "$API_DOCS/$commit"
    rm -r "$API_DOCS/source"
done
[[ -f $target/checkout && $(<"$target/checkout") == "$PWD" ]] || forget .
document .
echo "$PWD" >"$target/checkout"
pytest "${TESTS[@]}"
