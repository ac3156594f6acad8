# shellcheck shell=bash
# The files of a release, installed and used as the manual says. Needs root on x86-64.
# RELEASE names a directory that `deploy/package.sh --dist` wrote. By default the suite builds one with the development profile.

need_apt iproute2 jq python3 git unzip qemu-user-static libc6-arm64-cross
# shellcheck source=chaos/e2e/lib/wine.sh
source chaos/e2e/lib/wine.sh
need_venv release pytest==9.2.0 auditwheel==6.8.2 pipx==1.22.0 uv==0.14.1
# For the tests' own package index. pipx installs its pip from there.
export DEPENDENCIES=$CACHE/release-dependencies
rm -rf "$DEPENDENCIES"
pip wheel --quiet --wheel-dir "$DEPENDENCIES" node/client/python/ pip
tools_ready
if [[ -z ${RELEASE-} ]]; then
    deploy/cross.sh check aarch64-apple-darwin --locked --package holdfast-cli
    RELEASE=$(deploy/package.sh --dist --dev)
fi
RELEASE=$(realpath -e "$RELEASE") pytest -rs --durations=5 "${TESTS[@]}"
