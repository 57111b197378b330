# Teach SmolLM2-135M a few facts with the default method
# Cluster: a laptop with 16 GB of RAM, on which two CPU processes act as two hosts
#
# Start it:
#     decent-opt run --config allreduce -- torchrun --nproc-per-node 2 sft.py --config jobs/sft_135m_laptop.yaml
# Estimate its memory, and its time if the two were connected by a slow network:
#     decent-opt plan --parameters 135M --pretrained --trl sft --device cpu --step 3 \
#         --hosts 2 --memory 6gb --bandwidth 100mbit --learning-rate 2e-4
#
# This job shows the workflow. On one machine it cannot be faster than plain training, so use DDP for real work.

decent_opt: {algorithm: allreduce, host_size: 1}  # 4-bit gradients; each process counts as a host

model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct  # Apache 2.0 license
dtype: float32
use_cpu: auto  # GPUs if each process has one
bf16: false  # Most CPUs are much slower in bf16.
gradient_checkpointing: false
ddp_find_unused_parameters: false

data: [data/sample_chats.jsonl]  # 24 chats about a fictional cluster, written by a language model
max_length: 256

per_device_train_batch_size: 2
num_train_epochs: 3
learning_rate: 2.0e-4
warmup_steps: 2

output_dir: runs/sft_135m_laptop
resume_from_checkpoint: auto  # The same command starts and resumes the job.
logging_steps: 3
save_steps: 12
save_total_limit: 1
