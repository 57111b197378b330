# Fine-tune all weights of Qwen3-1.7B with CPD-SGDM: local AdamW steps and 1-bit gossip
# Cluster: 2 hosts x 1 GPU of 80 GB, 20 Mbit/s, 64 GB of RAM per host
#
# Start it with Slurm:
#     sbatch --nodes 2 --gpus-per-node 1 --cpus-per-task 8 --mem 0 launch/slurm.sh sft.py --config jobs/sft_1.7b_cpd.yaml
# Or on each host, with the variables of docs/two-hosts.md:
#     decent-opt run --config cpd -- torchrun --nnodes 2 --node-rank $NODE_RANK \
#         --master-addr $MASTER_ADDR --nproc-per-node 1 sft.py --config jobs/sft_1.7b_cpd.yaml
# Estimate its memory and time:
#     decent-opt plan --parameters 1.72B --pretrained --trl sft --tokens 262144 --micro-batch 8192 \
#         --hosts 2 --gpus-per-host 1 --gpu a100 --host-memory 64gb --bandwidth 20mbit --learning-rate 2e-5
#
# Each checkpoint averages the replicas, which takes a calculated 7 minutes, so save rarely.
# Keep output_dir on local disks. A save takes longer than the launch scripts allow after a preemption notice.
# This job has run only with a tiny model on emulated GPUs, so its hyperparameters are not tuned.

# Local steps are for the slowest links. On this one, the planner expects even sparse to wait for the network.
# From 50 Mbit/s on, it advises sparse. Both change how the model trains.
decent_opt: {algorithm: cpd, recovery: true}

model_name_or_path: Qwen/Qwen3-1.7B  # Apache 2.0 license
attn_implementation: flash_attention_2  # needs the package kernels or flash-attn; sdpa needs neither
dtype: float32  # Under DDP, these are the master weights.
bf16: true
gradient_checkpointing: true
ddp_find_unused_parameters: false

datasets:
  - path: HuggingFaceH4/ultrachat_200k  # MIT license
    split: train_sft
    columns: [messages]
    skip_invalid_rows: true  # such as those with an empty message
    truncate_long_rows: true
test_split_size: 0.002
assistant_only_loss: true
packing: true
max_length: 4096

per_device_train_batch_size: 2
per_device_eval_batch_size: 2
gradient_accumulation_steps: 16  # 262,144 tokens per step
num_train_epochs: 1
learning_rate: 2.0e-5
lr_scheduler_type: cosine
warmup_steps: 30

output_dir: runs/sft_1.7b_cpd
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 5
save_steps: 400
save_total_limit: 2
dataset_num_proc: 8
ddp_timeout: 7200  # seconds; ranks wait while another downloads, tokenizes or saves
