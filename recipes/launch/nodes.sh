#!/usr/bin/env bash
# One job on several nodes: run this on each of them, with the script and its flags behind it.
#
#     NODE=0 bash launch/nodes.sh text_classification.py --output runs/topics    # on the first node
#     NODE=1 bash launch/nodes.sh text_classification.py --output runs/topics    # on the second
set -euo pipefail

NODES=2                          # <- how many nodes
WORKERS=4                        # <- workers on each: its GPUs, or 1 per socket
FIRST=10.0.0.1                   # <- address of node 0, which the others can reach
PORT=29500                       # <- a free port there
export GLOO_SOCKET_IFNAME=eth0   # <- the interface towards the other nodes (gloo)
export NCCL_SOCKET_IFNAME=eth0   # <- the same (NCCL)
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}

exec torchrun --nnodes "$NODES" --node-rank "${NODE:?set NODE to the rank of this node, starting at 0}" \
    --nproc-per-node "$WORKERS" --master-addr "$FIRST" --master-port "$PORT" "$@"
