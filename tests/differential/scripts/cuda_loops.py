"""Hand-written CUDA training loops over NCCL, with every engine. Nothing waits for the GPU that need not."""

import os
import sys
from functools import partial

import harness  # isort: skip
import torch
import torch.distributed as dist
from harness import weights_of
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import (
    CPUOffload,
    CPUOffloadPolicy,
    FullyShardedDataParallel,
    MixedPrecision,
    MixedPrecisionPolicy,
    OffloadPolicy,
    ShardingStrategy,
    fully_shard,
)
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.checkpoint import checkpoint

STEPS = int(os.environ.get("STEPS", 24))  # by default, more than the strict steps
MICRO_BATCHES = 2
WIDTH = 32


class Block(nn.Module):
    def __init__(self, recomputes):
        super().__init__()
        self.recomputes = recomputes
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 2 * WIDTH, bias=False)
        self.down = nn.Linear(2 * WIDTH, WIDTH, bias=False)

    def forward(self, x):
        return x + (checkpoint(self.branch, x, use_reentrant=False) if self.recomputes else self.branch(x))

    def branch(self, x):
        return self.down(self.up(self.norm(x)).tanh())


class Network(nn.Module):
    def __init__(self, recomputes=False):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.Sequential(Block(recomputes), Block(recomputes))
        self.head = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return (self.head(self.blocks(x)) - x.roll(1, 1)).float().square().mean()


def batches(dtype=torch.float32):
    generator = torch.Generator().manual_seed(dist.get_rank())
    return torch.randn(STEPS, MICRO_BATCHES, 32, WIDTH, generator=generator).to("cuda", dtype)


def adamw(parameters):
    return torch.optim.AdamW(parameters, lr=2e-3)


def results(initial, weights, losses):
    return {"initial": initial, "weights": weights, "losses": torch.stack(losses).tolist()}


def train(model, optimizers, clip=None):
    """Accumulate, clip and step, with an occasional evaluation. Return the losses."""
    losses = []
    for step, batch in enumerate(batches()):
        for x in batch:
            loss = model(x)
            loss.backward()
            losses.append(loss.detach())
        (clip or partial(nn.utils.clip_grad_norm_, model.parameters()))(10.0)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if step % 7 == 0:
            with torch.no_grad():
                model(batch[0])
    return losses


def ddp(make_optimizer, folder, resumes):
    module = Network().cuda()
    initial = weights_of(module)
    model = nn.parallel.DistributedDataParallel(module, device_ids=[torch.cuda.current_device()], bucket_cap_mb=0.015)
    optimizer = make_optimizer(model.parameters())
    if harness.has_local_steps():
        from decent_opt import decentralize

        optimizer = decentralize(model, optimizer)
    losses = train(model, [optimizer])
    if harness.has_local_steps():
        optimizer.consensus_()
    return results(initial, weights_of(module), losses)


def hybrid_mesh():
    ranks_per_host = int(os.environ["LOCAL_WORLD_SIZE"])
    shape = (dist.get_world_size() // ranks_per_host, ranks_per_host)
    return init_device_mesh("cuda", shape, mesh_dim_names=("replicate", "shard"))


def fsdp2(folder, resumes, is_hybrid=False, uses_muon=False, offloads=False, prefetches=False):
    model = Network(recomputes=prefetches)
    initial = weights_of(model)
    options = {
        "mesh": hybrid_mesh() if is_hybrid else None,
        "mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32),
        "offload_policy": CPUOffloadPolicy() if offloads else OffloadPolicy(),
    }
    for module in (*model.blocks, model):
        fully_shard(module, **options)
    if prefetches:
        model.blocks[0].set_modules_to_forward_prefetch([model.blocks[1]])
    optimizers = [adamw(parameter for parameter in model.parameters() if not (uses_muon and parameter.ndim == 2))]
    if uses_muon:
        optimizers.append(torch.optim.Muon([p for p in model.parameters() if p.ndim == 2], lr=5e-3))
    losses = train(model, optimizers)
    return results(initial, weights_of(model), losses)


def fsdp1(strategy, folder, resumes, offloads=False):
    module = Network()
    initial = weights_of(module)
    model = FullyShardedDataParallel(
        module,
        sharding_strategy=strategy,
        auto_wrap_policy=ModuleWrapPolicy({Block}),
        mixed_precision=MixedPrecision(torch.bfloat16, torch.float32),
        cpu_offload=CPUOffload(offloads),
        device_id=torch.cuda.current_device(),
        device_mesh=hybrid_mesh() if strategy == ShardingStrategy.HYBRID_SHARD else None,
        use_orig_params=True,
    )
    losses = train(model, [adamw(model.parameters())], model.clip_grad_norm_)
    with FullyShardedDataParallel.summon_full_params(model):
        return results(initial, weights_of(model), losses)


def zero(stage, folder, resumes, **settings):
    model = Network().bfloat16()
    initial = weights_of(model)
    settings = {"stage": stage, "overlap_comm": True, "reduce_bucket_size": 5000, **settings}
    if stage == 3:  # As in a large model, every pass gathers most parameters, and prefetches some.
        settings["stage3_param_persistence_threshold"] = 2 * WIDTH
        settings["stage3_prefetch_bucket_size"] = 3000
        settings["stage3_max_reuse_distance"] = 3000
    config = {
        "train_micro_batch_size_per_gpu": 32,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 10.0,
        "bf16": {"enabled": True},
        "zero_optimization": settings,
        "zero_force_ds_cpu_optimizer": False,
    }
    engine, *_ = harness.import_deepspeed().initialize(model=model, optimizer=adamw(model.parameters()), config=config)
    losses = []
    for x in batches(torch.bfloat16).flatten(0, 1):
        loss = engine(x)
        losses.append(loss.detach().clone())
        engine.backward(loss)
        engine.step()
    return results(initial, weights_of(model), losses)


OFFLOADED = {"device": "cpu", "pin_memory": True}
SCENARIOS = {
    "ddp": partial(ddp, adamw),
    "ddp-sgd": partial(ddp, partial(torch.optim.SGD, lr=0.05, momentum=0.9)),
    "fsdp2": fsdp2,
    "fsdp2-prefetch": partial(fsdp2, prefetches=True),
    "fsdp2-muon": partial(fsdp2, uses_muon=True),
    "fsdp2-offload": partial(fsdp2, offloads=True),
    "hsdp": partial(fsdp2, is_hybrid=True),
    "hsdp-muon": partial(fsdp2, is_hybrid=True, uses_muon=True),
    "fsdp1": partial(fsdp1, ShardingStrategy.FULL_SHARD),
    "fsdp1-hybrid": partial(fsdp1, ShardingStrategy.HYBRID_SHARD),
    "fsdp1-offload": partial(fsdp1, ShardingStrategy.FULL_SHARD, offloads=True),
    **{f"zero{stage}": partial(zero, stage) for stage in range(4)},
    "zero2-offload": partial(zero, 2, offload_optimizer=OFFLOADED),
    "zero3-offload": partial(zero, 3, offload_optimizer=OFFLOADED, offload_param=OFFLOADED),
    "zero3-no-overlap": partial(zero, 3, overlap_comm=False),
}

if __name__ == "__main__":
    if torch.cuda.device_count() < int(os.environ["LOCAL_WORLD_SIZE"]):
        # Each host has an ID for NCCL. Ranks that share a GPU need one each.
        os.environ["NCCL_HOSTID"] += f"-{os.environ['LOCAL_RANK']}"
        os.environ["LOCAL_RANK"] = "0"
    needs_gloo = "fsdp2-offload" in sys.argv  # to clip gradients in host memory
    harness.main(SCENARIOS, "cpu:gloo,cuda:nccl" if needs_gloo else "nccl")
