# shellcheck shell=bash
# The Python client, installed from its wheel, against a three-node cluster. Its workspace tests need root.

need_apt git iproute2 nftables runc slirp4netns skopeo umoci busybox-static
need_programs docker-registry
need_venv python pytest==9.2.0 flit_core==4.2.0 httpx==0.29.0 blake3==1.0.12 wcmatch==13.0.3 wsproto==1.3.2
tools_ready
built=$(mktemp -d)
trap 'rm -r "$built"' EXIT
pip=(pip --quiet --disable-pip-version-check)
"${pip[@]}" wheel --no-deps --no-build-isolation --wheel-dir "$built" node/client/python/
"${pip[@]}" install --no-deps --no-index --root-user-action=ignore --target "$built/site" "$built"/holdfast-*.whl
PYTHONPATH=$built/site pytest --rootdir=. -rs --durations=5 node/client/python/tests "${TESTS[@]}"
