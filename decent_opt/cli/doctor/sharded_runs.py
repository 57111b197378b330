"""The sharded training runs that `decent-opt doctor --gpu` compares: FSDP2 and ZeRO-3, with and without decent-opt."""

from __future__ import annotations

import sys
import warnings
from contextlib import redirect_stdout

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from decent_opt.cli.doctor.training_runs import (
    BATCH_SIZE,
    MICRO_BATCHES,
    WIDTH,
    MakeOptimizer,
    Model,
    Run,
    Training,
    batches,
)
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.integrations.deepspeed import attach, init_distributed
from decent_opt.integrations.fsdp import decentralize


def prepare_fsdp(device: torch.device, config: DecentConfig | None, make_optimizer: MakeOptimizer) -> Training:
    """Set up FSDP2 over all ranks, with decent-opt unless `config` is None. Collective."""
    model = Model(device)
    ranks = dist.get_world_size()
    if config is None or config.keeps_sharding:
        mesh = init_device_mesh(device.type, (ranks,))
    else:  # Local steps need replicas.
        replicas = fewest_parts(ranks)
        mesh = init_device_mesh(device.type, (replicas, ranks // replicas), mesh_dim_names=("replicate", "shard"))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16))
    optimizer = make_optimizer(model.parameters())
    if config is not None:
        optimizer = decentralize(model, optimizer, config=config)
    return Training(model, model, optimizer, batches(device, torch.bfloat16))


def train_zero3(device: torch.device, config: DecentConfig | None, make_optimizer: MakeOptimizer) -> Run:
    """Train with ZeRO-3 over all ranks, and with decent-opt unless `config` is None. Collective."""
    model = Model(device)
    optimizer = make_optimizer(model.parameters())
    # As in a large model, every pass gathers each layer, and the backward pass reduces several buckets.
    zero = {
        "stage": 3,
        "stage3_param_persistence_threshold": 0,
        "stage3_max_reuse_distance": 0,
        "stage3_prefetch_bucket_size": WIDTH**2,
        "reduce_bucket_size": 2 * WIDTH**2,
    }
    settings = {
        "train_micro_batch_size_per_gpu": BATCH_SIZE,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 0.0,
        "bf16": {"enabled": True},
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
    }
    # DeepSpeed's log does not belong in the report, nor does torch's deprecation warning for each of its collectives.
    with redirect_stdout(sys.stderr), warnings.catch_warnings():
        with raise_on_all_ranks():
            import deepspeed
        warnings.simplefilter("ignore", FutureWarning)
        init_distributed()
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=settings)
        attach(engine, config)
        for inputs in batches(device, torch.bfloat16).flatten(0, 1):
            engine.backward(engine(inputs))
            engine.step()
            # DeepSpeed's all-gather stream does not wait for the optimizer, and could gather stale weights. Its
            # throughput timer hides that by synchronizing, but only from the second step on.
            if device.type == "cuda" and engine.micro_steps == MICRO_BATCHES:
                torch.cuda.synchronize(device)
        result = model.result(0 if config is None else engine.decent.monitor.bytes_sent)
        engine.destroy()
    return result


def fewest_parts(ranks: int) -> int:
    """Return the smallest number of equal parts, at least two, into which the ranks can be divided."""
    return next(count for count in range(2, ranks + 1) if ranks % count == 0)
