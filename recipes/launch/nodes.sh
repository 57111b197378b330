#!/usr/bin/env bash
# Run one job on several nodes. Edit the lines marked with <-, then run this on each node with the script and its flags.
#
#     NODE=0 bash launch/nodes.sh text_classification.py --output runs/topics    # on the first node
#     NODE=1 bash launch/nodes.sh text_classification.py --output runs/topics    # on the second
#
# Variables override the marked lines, as in: NODE=0 NODES=4 WORKERS=8 FIRST=host0 INTERFACE=ens5 bash launch/nodes.sh
set -euo pipefail

NODES=${NODES:-2}                # <- number of nodes
WORKERS=${WORKERS:-4}            # <- workers per node: one per GPU, or one per CPU socket
FIRST=${FIRST:-10.0.0.1}         # <- address of node 0, reachable from the other nodes
PORT=${MASTER_PORT:-29500}       # <- a free port on node 0
INTERFACE=${INTERFACE:-eth0}     # <- the network interface that reaches the other nodes
export GLOO_SOCKET_IFNAME=$INTERFACE NCCL_SOCKET_IFNAME=$INTERFACE
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-240}    # <- seconds to save after SIGTERM

exec torchrun --nnodes "$NODES" --node-rank "${NODE:?set NODE to the rank of this node, starting at 0}" \
    --nproc-per-node "$WORKERS" --master-addr "$FIRST" --master-port "$PORT" "$@"
