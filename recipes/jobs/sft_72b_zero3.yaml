# Fine-tune all weights of Qwen2.5-72B with ZeRO-3 and the default method
# Cluster: 4 hosts x 8 GPUs of 80 GB, 25 Gbit/s, 1000 GB of RAM per host
#
# Start it with Slurm:
#     sbatch --nodes 4 --gpus-per-node 8 --mem 0 launch/slurm.sh sft.py --config jobs/sft_72b_zero3.yaml
# Or on each host, with the variables of docs/two-hosts.md:
#     decent-opt run --config allreduce -- torchrun --nnodes 4 --node-rank $NODE_RANK \
#         --master-addr $MASTER_ADDR --nproc-per-node 8 sft.py --config jobs/sft_72b_zero3.yaml
# Estimate its memory and time:
#     decent-opt plan --parameters 72.7B --pretrained --trl sft --engine zero3 --tokens 1048576 --micro-batch 4096 \
#         --hosts 4 --gpus-per-host 8 --gpu h100 --host-memory 1000gb --bandwidth 25gbit --learning-rate 5e-6
#
# A checkpoint takes about 1 TB in all, plus 145 GB per host for recovery, and three exist while the newest is written.
# Saving it may take longer than the 240 s that the launch scripts allow after a preemption notice.
# This job has run only with a tiny model on emulated GPUs, so its hyperparameters are not tuned.

decent_opt: {algorithm: allreduce, recovery: true}  # 4-bit gradients and cached weights

model_name_or_path: Qwen/Qwen2.5-72B-Instruct  # Qwen license, which has conditions; read it first
attn_implementation: flash_attention_2  # needs the package kernels or flash-attn; sdpa needs neither
deepspeed: configs/adamw_zero3.json
dtype: bfloat16  # DeepSpeed keeps float32 master weights.
bf16: true
gradient_checkpointing: true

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

per_device_train_batch_size: 1
per_device_eval_batch_size: 1
gradient_accumulation_steps: 8  # 1,048,576 tokens per step
num_train_epochs: 1
learning_rate: 5.0e-6
lr_scheduler_type: cosine
warmup_steps: 30

output_dir: runs/sft_72b_zero3
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 5
save_steps: 80
save_total_limit: 2
dataset_num_proc: 8
ddp_timeout: 7200  # seconds; ranks wait while another downloads, tokenizes or saves
