# shellcheck shell=bash
# Network interruptions, restarts, distant voters, clusters that shrink, and what operators see of them. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 libfaketime
need_apt apache2-utils
need_programs docker-registry
# shellcheck source=chaos/e2e/lib/release.sh
source chaos/e2e/lib/release.sh
need_release 07fe530 # It has no support bundles.
need_apt openssl
need_venv containers pytest boto3
tools_ready
pytest -rs --durations=3 "${TESTS[@]}"
