# Train Qwen3-8B on preferences with DPO, ZeRO-3 and the default method
# Cluster: 2 hosts x 8 GPUs of 80 GB, 10 Gbit/s, 256 GB of RAM per host
#
# Start it with Slurm:
#     sbatch --nodes 2 --gpus-per-node 8 --mem 0 launch/slurm.sh dpo.py --config jobs/dpo_8b_zero3.yaml
# Or on each host, with the variables of docs/two-hosts.md:
#     decent-opt run --config allreduce -- torchrun --nnodes 2 --node-rank $NODE_RANK \
#         --master-addr $MASTER_ADDR --nproc-per-node 8 dpo.py --config jobs/dpo_8b_zero3.yaml
# Estimate its memory and time:
#     decent-opt plan --parameters 8.2B --pretrained --trl dpo --engine zero3 --tokens 524288 --micro-batch 8192 \
#         --hosts 2 --gpus-per-host 8 --gpu a100 --host-memory 256gb --bandwidth 10gbit --learning-rate 5e-7
#
# The estimate assumes pairs of the maximum length.
# This job has run only with a tiny model on emulated GPUs, so its hyperparameters are not tuned.

decent_opt: {algorithm: allreduce, recovery: true}  # 4-bit gradients and cached weights

model_name_or_path: Qwen/Qwen3-8B  # Apache 2.0 license
attn_implementation: flash_attention_2  # needs the package kernels or flash-attn; sdpa needs neither
deepspeed: configs/adamw_zero3.json
dtype: bfloat16  # DeepSpeed keeps float32 master weights.
bf16: true
gradient_checkpointing: true

datasets:
  - path: HuggingFaceH4/ultrafeedback_binarized  # MIT license
    split: train_prefs
    columns: [chosen, rejected]
    skip_invalid_rows: true  # such as those with an empty answer, or the same answer twice
    truncate_long_rows: true
test_split_size: 0.01
max_length: 2048

beta: 0.1
per_device_train_batch_size: 2
per_device_eval_batch_size: 2
gradient_accumulation_steps: 4  # 128 pairs per step
num_train_epochs: 1
learning_rate: 5.0e-7
lr_scheduler_type: cosine
warmup_steps: 30

output_dir: runs/dpo_8b_zero3
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 5
save_steps: 100
save_total_limit: 2
dataset_num_proc: 8
ddp_timeout: 7200  # seconds; ranks wait while another downloads, tokenizes or saves
