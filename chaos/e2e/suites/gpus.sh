# shellcheck shell=bash
# GPU hosts on the fake NVML and CUDA drivers, with NVIDIA's headers and assemblers. Needs root.

# shellcheck source=chaos/e2e/lib/release.sh
source chaos/e2e/lib/release.sh
need_release 07fe530 # Its CLI does not know stalled jobs.
need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static
need_programs docker-registry
# CUDA 13 dropped the architectures before Turing, so the assembler of CUDA 12 is needed too.
need_venv gpus pytest boto3 nvidia-cuda-runtime-cu12==12.0.146 nvidia-cuda-nvcc-cu12==12.0.140 nvidia-cuda-nvcc==13.5.37
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
