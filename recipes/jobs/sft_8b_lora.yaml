# Train LoRA adapters for Qwen3-8B with DDP and the default method
# Cluster: 2 hosts x 1 GPU of 24 GB, 100 Mbit/s, 32 GB of RAM per host
#
# Start it on each host, with the variables of docs/two-hosts.md:
#     decent-opt run --config allreduce -- torchrun --nnodes 2 --node-rank $NODE_RANK \
#         --master-addr $MASTER_ADDR --nproc-per-node 1 sft.py --config jobs/sft_8b_lora.yaml
# Or with Slurm:
#     sbatch --nodes 2 --gpus-per-node 1 --cpus-per-task 4 --mem 0 launch/slurm.sh sft.py --config jobs/sft_8b_lora.yaml
# Estimate its memory and time:
#     decent-opt plan --parameters 8.2B --lora 16 --trl sft --tokens 49152 --micro-batch 1536 \
#         --hosts 2 --gpus-per-host 1 --gpu rtx4090 --host-memory 32gb --bandwidth 100mbit --learning-rate 2e-4
#
# The estimate assumes chats of the maximum length.
# This job has run only with a tiny model on emulated GPUs, so its hyperparameters are not tuned.

decent_opt: {algorithm: allreduce, recovery: true}  # 4-bit gradients of the adapters

model_name_or_path: Qwen/Qwen3-8B  # Apache 2.0 license
attn_implementation: sdpa  # With one chat per micro-batch, there is no padding for FlashAttention to remove.
lora: 16  # on all linear layers
dtype: bfloat16  # The frozen weights take 16.4 GB. PEFT keeps the adapters in float32.
bf16: true
gradient_checkpointing: true
ddp_find_unused_parameters: false
ddp_broadcast_buffers: false  # They are constant, and each broadcast would cost a round trip.

datasets:
  - path: HuggingFaceH4/ultrachat_200k  # MIT license
    split: train_sft[:20%]
    columns: [messages]
    skip_invalid_rows: true  # such as those with an empty message
    truncate_long_rows: true
test_split_size: 0.01
assistant_only_loss: true
max_length: 1536

per_device_train_batch_size: 1
per_device_eval_batch_size: 1
gradient_accumulation_steps: 16  # 32 chats per step
num_train_epochs: 1
learning_rate: 2.0e-4
lr_scheduler_type: cosine
warmup_steps: 30

output_dir: runs/sft_8b_lora
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 5
save_steps: 100
save_total_limit: 2
dataset_num_proc: 4
ddp_timeout: 7200  # seconds; ranks wait while another downloads, tokenizes or saves
