#!/usr/bin/env bash
# Run one job on several nodes. Edit the lines marked with <-, then run this on each node with the script and its flags.
#
#     NODE=0 bash launch/nodes.sh text_classification.py --output runs/topics    # on the first node
#     NODE=1 bash launch/nodes.sh text_classification.py --output runs/topics    # on the second
set -euo pipefail

NODES=2                          # <- number of nodes
WORKERS=4                        # <- workers per node: one per GPU, or one per CPU socket
FIRST=10.0.0.1                   # <- address of node 0, reachable from the other nodes
PORT=29500                       # <- a free port on node 0
export GLOO_SOCKET_IFNAME=eth0   # <- the network interface that reaches the other nodes (gloo)
export NCCL_SOCKET_IFNAME=eth0   # <- the same (NCCL)
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}

exec torchrun --nnodes "$NODES" --node-rank "${NODE:?set NODE to the rank of this node, starting at 0}" \
    --nproc-per-node "$WORKERS" --master-addr "$FIRST" --master-port "$PORT" "$@"
