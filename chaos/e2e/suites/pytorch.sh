# shellcheck shell=bash
# The manual's fine-tuning example under torchrun, failover of real training jobs, and `holdfast doctor` against a real PyTorch installation.

need_apt iproute2 nftables runc slirp4netns skopeo umoci
need_venv pytorch pytest torch==2.16.0 transformers==5.27.1 accelerate==1.16.0 lightning==2.6.6 \
    deepspeed==0.20.4 jax==0.10.2 orbax-checkpoint==0.12.13 megatron-core==0.16.1
tools_ready
HF_HOME=$CACHE/huggingface pytest "${TESTS[@]}"
