#!/usr/bin/env bash
# Run one job on several hosts of a SLURM cluster. It resumes from its last checkpoint after a worker fails, the time
# limit is reached, or SLURM requeues it. Edit the lines marked with <-.
#
#     sbatch --nodes 2 --gpus-per-node 4 --mem 0 launch/slurm.sh sft.py --config jobs/sft_8b_zero3.yaml
#     sbatch launch/slurm.sh lora.py --decent_opt allreduce --output_dir runs/lora --save_steps 50
#
# Activate your Python environment first: the job inherits it.
# If the output folder is on the hosts' own disks, add --nodelist, so that a requeued job gets the same hosts.
# For an unmodified Trainer script: sbatch launch/slurm.sh -m decent_opt.run train.py --output_dir out
#SBATCH --job-name=decent
#SBATCH --nodes=2                # <- number of hosts
#SBATCH --ntasks-per-node=1      # torchrun starts the workers of a host
#SBATCH --gpus-per-node=4        # <- GPUs per host; remove this line if there are none
#SBATCH --cpus-per-task=32       # <- CPU cores per host
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@300      # <- seconds before the time limit: a minute more than the time to save, below
#SBATCH --open-mode=append       # a requeued job appends to the same log
set -euo pipefail

WORKERS=${SLURM_GPUS_ON_NODE:-4} # <- workers per host: one per GPU
RESTARTS=3                       # <- maximum number of restarts after failures
# export GLOO_SOCKET_IFNAME=eth0 NCCL_SOCKET_IFNAME=eth0    # <- set the interface if hosts cannot connect
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-240}    # <- seconds to save after SIGTERM
# Since SLURM 22.05, srun does not inherit --cpus-per-task from the job, so all workers of a host would share one core.
if [ -n "${SLURM_CPUS_PER_TASK:-}" ]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi

FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
PORT=$((20000 + SLURM_JOB_ID % 10000))              # two jobs may share a host

# Read output_dir and resume_from_checkpoint from the flags, or else from the job file.
output='' job='' named='' previous=''
for word in "$@"; do
    case "$previous" in
        --output_dir | --output-dir) output=$word ;;
        --config) job=$word ;;
        --resume_from_checkpoint | --resume-from-checkpoint) named=$word ;;
    esac
    case "$word" in
        --output_dir=* | --output-dir=*) output=${word#*=} ;;
        --config=*) job=${word#*=} ;;
        --resume_from_checkpoint=* | --resume-from-checkpoint=*) named=${word#*=} ;;
    esac
    previous=$word
done
from_job() {  # If the file is invalid, the training script says why.
    python3 -c 'import sys, yaml; print(yaml.safe_load(sys.stdin.buffer)[sys.argv[1]] or "")' "$1" \
        2> /dev/null < "$job" || true
}
output=${output:-$(from_job output_dir)}
in_job=$(from_job resume_from_checkpoint)
# "auto" marks a recipe, which finds its own checkpoint and saves on SIGTERM.
auto=''
if [ "${named,,}" = auto ] || [ "${in_job,,}" = auto ]; then auto=auto; fi
# A flag that names a checkpoint or "false" holds until this job, which keeps its ID when it is requeued, has saved.
started=''
if [[ ! ${named,,} =~ ^(true|auto)?$ ]]; then started=slurm-$SLURM_JOB_ID.started; fi

# Print the last complete checkpoint on any host. The Trainer writes trainer_state.json last.
last_checkpoint() {
    [ -z "$output" ] || srun --overlap bash -c '[ -z "$2" ] || [ -e "$2" ] || touch "$2"
        for file in "$1"/checkpoint-*[0-9]/trainer_state.json; do
            if [ "$file" -nt "$2" ]; then dirname "$file"; fi
        done' bash "$output" "$started" | sort -V | tail -n 1
}

# Requeue only if this job has saved a new checkpoint; otherwise it would repeat the same steps forever. srun runs in
# the background so that bash can handle signals while it waits.
began=$(last_checkpoint)
requeue() {
    if [ -n "$auto" ]; then
        scancel --signal TERM "$SLURM_JOB_ID" || true  # This reaches torchrun, but not this script.
        wait "$!" && exit 0
    fi
    if [ "$(last_checkpoint)" != "$began" ]; then scontrol requeue "$SLURM_JOB_ID" || true; fi
    wait "$!" && exit 0 || exit "$?"
}
trap requeue USR1
trap 'wait; exit 143' TERM  # SLURM is ending the job. Let the workers save, and do not restart them.

export FIRST PORT WORKERS
last=$began
for ((attempt = 0; ; attempt++)); do
    echo "slurm.sh: the last checkpoint on $SLURM_JOB_NODELIST is ${last:-none}" >&2
    # If one host fails, srun terminates the others. The single quotes let each host expand its own SLURM_NODEID.
    srun --kill-on-bad-exit=1 bash -c 'exec torchrun --nnodes "$SLURM_NNODES" --node-rank "$SLURM_NODEID" \
        --nproc-per-node "$WORKERS" --master-addr "$FIRST" --master-port "$PORT" "$@"' \
        torchrun "$@" ${last:+--resume_from_checkpoint "${auto:-$last}"} &
    wait "$!" && exit 0 || failure=$?
    if ((attempt == RESTARTS)); then exit "$failure"; fi
    echo "slurm.sh: training failed with exit code $failure; restart $((attempt + 1)) of $RESTARTS" >&2
    last=$(last_checkpoint)
done
