#!/usr/bin/env bash
# One job on several hosts of a SLURM cluster. It goes on from its last checkpoint when a worker has died, when its time
# is over, or when SLURM requeues it.
#
#     sbatch launch/slurm.sh lora.py --output_dir runs/lora --save_steps 50
#
# Activate your Python environment first: the job inherits it.
# A script with the Trainer that you do not change: sbatch launch/slurm.sh -m decent_opt.run train.py --output_dir out
#SBATCH --job-name=decent
#SBATCH --nodes=2                # <- how many hosts
#SBATCH --ntasks-per-node=1      # torchrun starts the workers of a host
#SBATCH --gpus-per-node=4        # <- their GPUs; leave out without any
#SBATCH --cpus-per-task=32       # <- their cores
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120      # two minutes before the time is over, see `requeue`
#SBATCH --open-mode=append       # a requeued job goes on in the same log
set -euo pipefail

WORKERS=4                        # <- workers on each host: its GPUs
RESTARTS=3                       # <- how often the run is started again after a failure
# export GLOO_SOCKET_IFNAME=eth0 NCCL_SOCKET_IFNAME=eth0    # <- where hosts do not find each other: their interface
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
# From SLURM 22.05 on srun does not take --cpus-per-task over from the job, and all workers of a host would share a core.
if [ -n "${SLURM_CPUS_PER_TASK:-}" ]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi

FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
PORT=$((20000 + SLURM_JOB_ID % 10000))              # two jobs may share a host

# The last whole checkpoint below --output_dir: the Trainer writes trainer_state.json at its end.
output='' previous=''
for word in "$@"; do
    case "$previous$word" in
        --output_dir=*) output=${word#*=} ;;
        --output_dir*) output=$word ;;
    esac
    previous=''
    if [ "$word" = --output_dir ]; then previous=$word; fi
done
last_checkpoint() {
    if [ -d "$output" ]; then
        find "$output" -maxdepth 2 -path '*/checkpoint-*/trainer_state.json' 2> /dev/null | sort -V | tail -n 1
    fi
}

# Only a run that has saved since it began is queued again: another would begin anew for ever. While bash waits for srun
# in the background it hears the signal.
began=$(last_checkpoint)
requeue() {
    if [ "$(last_checkpoint)" != "$began" ]; then scontrol requeue "$SLURM_JOB_ID" || true; fi
    wait "$!"
    exit
}
trap requeue USR1

export FIRST PORT WORKERS
for ((attempt = 0; ; attempt++)); do
    last=$(last_checkpoint)
    # srun ends the other hosts' workers when one host fails. In single quotes, as each host has a number of its own.
    srun --kill-on-bad-exit=1 bash -c 'exec torchrun --nnodes "$SLURM_NNODES" --node-rank "$SLURM_NODEID" \
        --nproc-per-node "$WORKERS" --master-addr "$FIRST" --master-port "$PORT" "$@"' \
        torchrun "$@" ${last:+--resume_from_checkpoint "$(dirname "$last")"} &
    wait "$!" && exit 0 || failure=$?
    if ((attempt == RESTARTS)); then exit "$failure"; fi
    echo "slurm.sh: training failed with exit code $failure; restart $((attempt + 1)) of $RESTARTS" >&2
done
