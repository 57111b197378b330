#!/usr/bin/env bash
# Run one job on several hosts of a SLURM cluster. It resumes from its last checkpoint after a worker fails, the time
# limit is reached, or SLURM requeues it. Edit the lines marked with <-.
#
#     sbatch launch/slurm.sh lora.py --output_dir runs/lora --save_steps 50
#
# Activate your Python environment first: the job inherits it.
# For an unmodified Trainer script: sbatch launch/slurm.sh -m decent_opt.run train.py --output_dir out
#SBATCH --job-name=decent
#SBATCH --nodes=2                # <- number of hosts
#SBATCH --ntasks-per-node=1      # torchrun starts the workers of a host
#SBATCH --gpus-per-node=4        # <- GPUs per host; remove this line if there are none
#SBATCH --cpus-per-task=32       # <- CPU cores per host
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120      # two minutes before the time limit; see `requeue`
#SBATCH --open-mode=append       # a requeued job appends to the same log
set -euo pipefail

WORKERS=4                        # <- workers per host: one per GPU
RESTARTS=3                       # <- maximum number of restarts after failures
# export GLOO_SOCKET_IFNAME=eth0 NCCL_SOCKET_IFNAME=eth0    # <- set the interface if hosts cannot connect
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
# Since SLURM 22.05, srun does not inherit --cpus-per-task from the job, so all workers of a host would share one core.
if [ -n "${SLURM_CPUS_PER_TASK:-}" ]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi

FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
PORT=$((20000 + SLURM_JOB_ID % 10000))              # two jobs may share a host

# Find the last complete checkpoint in --output_dir. The Trainer writes trainer_state.json last.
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

# Requeue only if this job has saved a new checkpoint; otherwise it would repeat the same steps forever. srun runs in
# the background so that bash can handle the signal while it waits.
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
    # If one host fails, srun terminates the others. The single quotes let each host expand its own SLURM_NODEID.
    srun --kill-on-bad-exit=1 bash -c 'exec torchrun --nnodes "$SLURM_NNODES" --node-rank "$SLURM_NODEID" \
        --nproc-per-node "$WORKERS" --master-addr "$FIRST" --master-port "$PORT" "$@"' \
        torchrun "$@" ${last:+--resume_from_checkpoint "$(dirname "$last")"} &
    wait "$!" && exit 0 || failure=$?
    if ((attempt == RESTARTS)); then exit "$failure"; fi
    echo "slurm.sh: training failed with exit code $failure; restart $((attempt + 1)) of $RESTARTS" >&2
done
