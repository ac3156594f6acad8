# shellcheck shell=bash
# Workspaces, volumes, SSH and links, against a real Debian image, OpenSSH, rsync, JupyterLab in Chromium and an S3 server. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 python3-pip python3-venv dpkg-dev
need_apt openssh-client openssl rsync curl chromium fonts-wqy-microhei libfaketime apache2-utils tmux screen dtach zsh git xauth
need_programs docker-registry
need_conda weed seaweedfs
need_conda code-server code-server
# shellcheck source=chaos/e2e/lib/slurm.sh
source chaos/e2e/lib/slurm.sh
# Only for its PyTorch, which a test copies into a workspace.
(need_slurm_venv)
export TORCH_VENV=$CACHE/venv-slurm
need_venv workspaces pytest==9.2.0 playwright==1.66.1 boto3 asyncssh huggingface_hub
need_weights
need_debian workspace sudo,python3-venv,git,rsync,acl,attr,libcap2-bin,procps
need_console_packages
CODE_SERVER_BIN=$(dirname "$(command -v code-server)")
export CODE_SERVER_BIN WHEELS=$CACHE/wheels-links HOLDFAST_PROMISES=${HOLDFAST_PROMISES:-4}
if [[ ! -d $WHEELS ]]; then
    /usr/bin/python3 -m pip download --quiet --dest "$WHEELS.partial" jupyterlab tensorboard
    mv "$WHEELS.partial" "$WHEELS"
fi
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
