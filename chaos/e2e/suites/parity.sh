# shellcheck shell=bash
# One Debian image with Miniforge, under Podman with OpenSSH's server and under Holdfast. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static
need_apt podman containernetworking-plugins iptables openssh-client rsync git
need_venv parity pytest==9.2.0 boto3 asyncssh py-spy
need_debian parity openssh-server,sudo,tmux,rsync,git,gdb-minimal,python3,procps,iproute2
# Miniforge is conda from conda-forge. Its scripts name their prefix, so it is installed at the path that the image has.
export MINIFORGE=$CACHE/miniforge
if [[ ! -d $MINIFORGE ]]; then
    command -v micromamba >/dev/null || { echo "install micromamba, which fetches conda" >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$MINIFORGE.partial" --relocate-prefix /opt/conda --channel conda-forge conda
    mv "$MINIFORGE.partial" "$MINIFORGE"
fi
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
