#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gres=gpu:1
#SBATCH --cpus-per-task=1
#SBATCH --mem=4G
#SBATCH --time=0-00:30:00
#SBATCH --signal=SIGUSR1@90
#SBATCH --open-mode=append

srun "$PYTHON" two_node_lightning.py "$1"
