# shellcheck shell=bash
# The built-in recipes: fine-tuning through a node kill and serving the result, LAMMPS over two nodes, and FPGA commands. Needs root.

need_apt lammps openmpi-bin iproute2 nftables runc slirp4netns
need_conda weed seaweedfs
need_venv recipes pytest==9.2.0 torch==2.16.0 'transformers[serving]==5.27.1' accelerate==1.16.0 peft==0.22.0 openai==3.79.0 boto3
export HF_HOME=$CACHE/huggingface
hf download --quiet HuggingFaceTB/SmolLM2-135M-Instruct {config,generation_config,tokenizer,tokenizer_config}.json model.safetensors
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
