"""Small ZeRO engines that are sharded over emulated hosts, with and without decent-opt."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.integrations.deepspeed import attach
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.training import Model

deepspeed = pytest.importorskip("deepspeed", reason="deepspeed is not installed")
BF16 = {"bf16": {"enabled": True}}


def build(stage, options, zero=None, trains=True, **settings):
    """Return an engine with these options, or a plain one for None. Four ranks are two hosts, and three are three."""
    small.ready()
    sizes = {"reduce_bucket_size": 5000, "stage3_param_persistence_threshold": 400, "stage3_max_reuse_distance": 0}
    settings = {
        "gradient_accumulation_steps": 3,
        **settings,
        "zero_optimization": {"stage": stage, **sizes, **(zero or {})},
    }
    settings.update(
        train_micro_batch_size_per_gpu=1, zero_allow_untested_optimizer=True, zero_force_ds_cpu_optimizer=False
    )
    model = Model()
    groups = [{"params": [p for p in model.parameters() if p.requires_grad and p.dim() == dim]} for dim in (1, 2)]
    optimizer = torch.optim.SGD(groups, lr=0.2) if trains and "optimizer" not in settings else None
    with mock.patch.object(deepspeed.get_accelerator(), "is_fp16_supported", return_value=True):
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=settings)
    if options is not None:
        attach(engine, {"algorithm": "allreduce", "host_size": 2 if dist.get_world_size() == 4 else 1, **options})
    return engine


def masters(engine):
    trained = (p for p in engine.module.parameters() if p.requires_grad)
    return torch.cat([deepspeed.utils.safe_get_full_fp32_param(p).flatten() for p in trained])
