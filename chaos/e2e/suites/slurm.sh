# shellcheck shell=bash
# The same scripts on Debian's Slurm and on Holdfast, and unmodified tools that submit to Slurm. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 moosefs-client
need_programs moosefs-master moosefs-chunkserver
# shellcheck source=chaos/e2e/lib/slurm.sh
source chaos/e2e/lib/slurm.sh
need_slurm
need_slurm_venv
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
