# Fine-tune all weights of Qwen3-8B with ZeRO-3 and the default method
# Cluster: 2 hosts x 4 GPUs of 48 GB, 10 Gbit/s, 128 GB of RAM per host
#
# Start it with Slurm:
#     sbatch --nodes 2 --gpus-per-node 4 --mem 0 launch/slurm.sh sft.py --config jobs/sft_8b_zero3.yaml
# Or on each host, with the variables of docs/two-hosts.md:
#     decent-opt run --config allreduce -- torchrun --nnodes 2 --node-rank $NODE_RANK \
#         --master-addr $MASTER_ADDR --nproc-per-node 4 sft.py --config jobs/sft_8b_zero3.yaml
# Estimate its memory and time:
#     decent-opt plan --parameters 8.2B --pretrained --trl sft --engine zero3 --tokens 262144 --micro-batch 8192 \
#         --hosts 2 --gpus-per-host 4 --gpu l40s --host-memory 128gb --bandwidth 10gbit --learning-rate 1e-5
#
# This job has run only with a tiny model on emulated GPUs, so its hyperparameters are not tuned.

decent_opt: {algorithm: allreduce, recovery: true}  # 4-bit gradients and cached weights

model_name_or_path: Qwen/Qwen3-8B  # Apache 2.0 license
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

per_device_train_batch_size: 2
per_device_eval_batch_size: 2
gradient_accumulation_steps: 4  # 262,144 tokens per step
num_train_epochs: 1
learning_rate: 1.0e-5
lr_scheduler_type: cosine
warmup_steps: 30

output_dir: runs/sft_8b_zero3
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 5
save_steps: 200
save_total_limit: 2
dataset_num_proc: 8
ddp_timeout: 7200  # seconds; ranks wait while another downloads, tokenizes or saves
