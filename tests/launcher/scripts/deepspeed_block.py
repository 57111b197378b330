"""A ZeRO-3 script whose DeepSpeed config has a `decent_opt` block, and exists before DeepSpeed is imported."""

import json
import sys

import torch
from transformers.integrations import HfDeepSpeedConfig

settings = {
    "train_micro_batch_size_per_gpu": 2,
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 10_000},
    "decent_opt": {"bits": 2, "shard_group_size": 1},
}
assert "deepspeed" not in sys.modules
kept = HfDeepSpeedConfig(settings)

import deepspeed  # noqa: E402

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Compiling it takes minutes.
with deepspeed.zero.Init(config_dict_or_path=settings):
    model = torch.nn.Linear(64, 64)
shards = torch.distributed.get_world_size(model.weight.ds_process_group)
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=settings)
for _ in range(2):
    engine.backward(engine(torch.randn(2, 64)).square().mean())
    engine.step()
if engine.global_rank == 0:
    print(json.dumps({"shards": shards, "options": engine.decent.config.to_dict()}))
