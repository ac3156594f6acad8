# shellcheck shell=bash
# The same scripts on Debian's Slurm and on Holdfast, and unmodified tools that submit to Slurm. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 moosefs-client
need_programs moosefs-master moosefs-chunkserver
# shellcheck source=chaos/e2e/lib/slurm.sh
source chaos/e2e/lib/slurm.sh
need_slurm
need_venv slurm pytest==9.2.0 submitit==1.5.4 hydra-core==1.3.8 hydra-submitit-launcher==1.2.0 snakemake==9.27.2 \
    snakemake-executor-plugin-slurm==2.8.0 dask-jobqueue==0.9.0 torch==2.16.0 lightning==2.6.6
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
