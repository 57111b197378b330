#!/usr/bin/env bash
# Run one job on this machine. Pass the script and its flags as arguments, and edit the lines marked with <-.
#
#     bash launch/node.sh text_classification.py --output runs/topics
set -euo pipefail

WORKERS=4                        # <- one per GPU, or one per 2 to 8 CPU cores
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}    # <- without GPUs: cores / workers
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-240}    # <- seconds to save after SIGTERM

exec torchrun --standalone --nproc-per-node "$WORKERS" "$@"
