# Fine-tune all weights of Qwen3-8B with FSDP2 and sparse
# Cluster: 4 hosts x 2 GPUs of 80 GB, 1 Gbit/s, 256 GB of RAM per host
#
# Start it with Slurm:
#     sbatch --nodes 4 --gpus-per-node 2 --mem 0 launch/slurm.sh sft.py --config jobs/sft_8b_sparse.yaml
# Or on each host, with the variables of docs/two-hosts.md:
#     decent-opt run --config sparse -- torchrun --nnodes 4 --node-rank $NODE_RANK \
#         --master-addr $MASTER_ADDR --nproc-per-node 2 sft.py --config jobs/sft_8b_sparse.yaml
# Estimate its memory and time:
#     decent-opt plan --parameters 8.2B --pretrained --trl sft --engine fsdp2 --tokens 262144 --micro-batch 8192 \
#         --hosts 4 --gpus-per-host 2 --gpu a100 --host-memory 256gb --bandwidth 1gbit --learning-rate 1e-5
#
# This link is too slow for allreduce. The model does not fit one of these hosts, so it is sharded across them.
# If it fits one of yours, add shard_group_size: host to decent_opt, for one replica per host.
# This job has run only with a tiny model on emulated GPUs, so its hyperparameters are not tuned.

# If the batch can grow, first try allreduce with more accumulation and a retuned learning rate.
decent_opt: {algorithm: sparse, recovery: true}  # changes how the model trains; compare a short run with allreduce

model_name_or_path: Qwen/Qwen3-8B  # Apache 2.0 license
attn_implementation: flash_attention_2  # needs the package kernels or flash-attn; sdpa needs neither
fsdp: true
fsdp_config:
  version: 2
  auto_wrap_policy: TRANSFORMER_BASED_WRAP
  reshard_after_forward: true
  cpu_ram_efficient_loading: true
  state_dict_type: SHARDED_STATE_DICT
  activation_checkpointing: true
gradient_checkpointing: false  # FSDP's activation checkpointing replaces it.
dtype: bfloat16  # Accelerate keeps float32 master weights.
bf16: true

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

output_dir: runs/sft_8b_sparse
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 5
save_steps: 100
save_total_limit: 2
dataset_num_proc: 8
ddp_timeout: 7200  # seconds; ranks wait while another downloads, tokenizes or saves
