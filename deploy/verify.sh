#!/usr/bin/env bash
# The read-only gate: format, lints, documentation, tests (tidy checks among them). Fails on anything.
# Changes nothing in the tree; its linters are installed into the cache of chaos/e2e.sh.
# usage: deploy/verify.sh [--tests-ran]   (--tests-ran: leave the tests to the caller, and rustdoc to chaos/nightly.sh)
set -euo pipefail
cd "$(dirname "$0")/.."

# shellcheck source=chaos/e2e/lib/step.sh
source chaos/e2e/lib/step.sh
case "${1-}" in
    '' | --tests-ran) ;;
    *) echo "usage: deploy/verify.sh [--tests-ran]" >&2; exit 64 ;;
esac

# shellcheck source=chaos/e2e/lib/install.sh
source chaos/e2e/lib/install.sh
need_apt shellcheck
need_conda actionlint actionlint =1.7.12
# mypy reads the types of the Python client's dependencies.
need_venv lint ruff==0.17.8 mypy==2.5.0 httpx==0.29.0 httpx2==2.18.5 blake3==1.0.12 wcmatch==13.0.3 wsproto==1.3.2 tomli==2.5.0 playwright==1.66.1 gguf==0.19.0 aiosmtpd==1.4.6

# on_files COMMAND PATHSPEC...: runs a command, given as one string, on the matching files that git does not ignore.
on_files() { git ls-files -z --cached --others --exclude-standard -- "${@:2}" | xargs -0 sh -c "$1"' "$@"' sh; }

features() { cargo tree --workspace --locked --edges "$1" --prefix none --format '{p} {f}' | sed 's/ (\*)$//' | sort -u; }
# A dev-dependency that turns on a feature makes `cargo test` recompile what `cargo run` has built. Turn it on in chaos/Cargo.toml.
tests_add_no_feature() {
    local built tested
    built=$(features normal,build) && tested=$(features normal,build,dev) || return
    ! comm -23 <(echo "$built") <(echo "$tested") | grep .
}

step chaos/e2e/check_schedule.sh
step tests_add_no_feature
# versus_etcd.sh predates this check.
step on_files 'shellcheck -x' '*.sh' .ci/run .cargo/unoptimised-tests deploy/debian ':!storage/benches/versus_etcd.sh'
step actionlint .github/workflows/*.yml
step ruff format --check
step ruff check
step on_files 'mypy --strict' '*.py' ':!*/test_*.py' ':!*/conftest.py' ':!node/client/python' ':!deploy/recipes'
step mypy --strict deploy/recipes
for platform in linux win32 darwin; do
    step mypy --strict --python-version 3.10 --platform "$platform" node/client/python/src
done
step cargo fmt --all -- --check
step cargo clippy --workspace --all-targets --locked -- -D warnings
if [[ ${1-} == --tests-ran ]]; then
    echo "== linters passed"
    exit
fi
# Private items are documented too, so links to them resolve.
RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" step cargo doc --workspace --no-deps --locked --document-private-items
step cargo test --workspace --locked
echo "== all green"
