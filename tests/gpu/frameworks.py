"""Short training loops with the real frameworks on CUDA, and the ranks that run them over NCCL."""

import json
import math
import os
import tempfile
from contextlib import contextmanager, nullcontext
from functools import cache
from unittest import mock

import torch
import torch.distributed as dist
from emulated_gpu.checks import counted
from emulated_gpu.kernels import triton
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

from decent_opt._patching import revert_patches
from decent_opt.allreduce.sharded import fast_path
from decent_opt.launcher import fast_network
from decent_opt.launcher.install import apply_patches
from decent_opt.native import gpu
from decent_opt.testing import _clear_dtensor_cache
from tests.gpu.backends import run_in_new_world
from tests.integrations.deepspeed import small_deepspeed

WIDTH = 32
STEPS = 3  # The last one is on the fast path, and has DDP's final buckets.
KERNELS = {
    "default": nullcontext,
    "triton": triton,
    "torch": lambda: mock.patch.object(gpu, "usable", return_value=False),
}


def on_hosts(pool, function, hosts=(0, 1), backend="nccl", kernels="default"):
    """Return `function()` of every rank in a new world. `hosts` has the host of each rank."""
    store = f"{tempfile.mkdtemp(dir=_stores().name)}/store"
    return run_in_new_world(pool, store, backend, _on_host, len(hosts), function, hosts, kernels)


@cache
def _stores():
    """Return a folder that outlasts the calls, because torch polls the store for as long as an NCCL group exists."""
    return tempfile.TemporaryDirectory()


def _on_host(rank, function, hosts, kernels):
    with (
        mock.patch.dict(os.environ, GROUP_RANK=str(hosts[rank])),
        # Real NCCL on loopback may be so fast that the default method would pause.
        mock.patch.multiple(fast_network, UNCERTAIN_BITS_PER_GPU=math.inf, FAST_BITS_PER_GPU=math.inf),
        KERNELS[kernels](),
    ):
        _clear_dtensor_cache()
        result = function()
        torch.cuda.synchronize()  # so that the next call cannot race with this one
        return result


def launched(train, **options):
    """Return `train()` as under `decent-opt run` with these options, but with a single strict step."""
    with (
        mock.patch.dict(os.environ, DECENT_OPT_CONFIG=json.dumps(options)),
        mock.patch.object(fast_path, "STRICT_STEPS", 1),
    ):
        apply_patches()
        try:
            return train()
        finally:
            revert_patches()


@contextmanager
def no_waits():
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")


class HostRunsAhead:
    """A context for micro-batches in which the host reuses memory early. In the last step, it must not wait."""

    def __init__(self):
        self._count = 0

    @contextmanager
    def __call__(self):
        self._count += 1
        is_late = self._count > 2 * (STEPS - 1)
        torch.cuda._sleep(10_000_000)
        with counted(all_threads=True) as counts, no_waits() if is_late else nullcontext():
            yield
        assert not (is_late and counts.syncs), counts.syncs
        for numel in (1 << 10, 1 << 14, 1 << 18):
            torch.full((numel,), torch.nan, device="cuda")


def relative_error(found, expected):
    """Return the largest one of all steps."""
    return ((found - expected).norm(dim=-1) / expected.norm(dim=-1)).max()


def network(layers=2):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)), nn.Tanh())


def batches(like):
    """Return two micro-batches for each step. They are uploaded at once, since that blocks the host."""
    generator = torch.Generator().manual_seed(dist.get_rank())
    return torch.randn(STEPS, 2, 8, WIDTH, generator=generator).to(like.device, like.dtype)


def flat(tensors):
    return torch.cat([getattr(tensor, "_local_tensor", tensor).detach().flatten() for tensor in tensors])


def train(model, around=nullcontext, steps=STEPS, optimizer=None):
    """Return this rank's gradients, of shape (steps, numel). Each micro-batch runs inside `around()`."""
    optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.1)
    gradients = []
    for batch in batches(next(model.parameters()))[:steps]:
        for x in batch:
            with around():
                model(x).float().square().mean().backward()
        optimizer.step()
        gradients.append(flat(parameter.grad for parameter in model.parameters() if parameter.grad is not None))
        optimizer.zero_grad()
    return torch.stack(gradients).cpu()


def ddp(make_state=None, hook=None, device="cuda", dtype=None, layers=2, bucket_cap_mb=0.002, around=nullcontext):
    """Train with DDP, by default with one bucket per layer. `make_state(model)` returns the hook's state."""
    model = nn.parallel.DistributedDataParallel(network(layers).to(device, dtype), bucket_cap_mb=bucket_cap_mb)
    if hook is not None:
        model.register_comm_hook(make_state(model), hook)
    return train(model, around)


def _mesh(replicas):
    if replicas == 1:
        return init_device_mesh("cuda", (dist.get_world_size(),))
    return init_device_mesh(
        "cuda", (replicas, dist.get_world_size() // replicas), mesh_dim_names=("replicas", "shards")
    )


def fsdp2(layers=2, replicas=1, around=nullcontext):
    model = network(layers)
    options = {"mesh": _mesh(replicas), "mp_policy": fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32)}
    for module in (*model[:-1], model):
        fsdp.fully_shard(module, **options)
    gradients = train(model, around)
    model[0].unshard()  # on the compute stream
    return gradients


def fsdp1(strategy="FULL_SHARD", layers=2, **settings):
    model = fsdp.FullyShardedDataParallel(
        network(layers),
        sharding_strategy=fsdp.ShardingStrategy[strategy],
        auto_wrap_policy=ModuleWrapPolicy({nn.Linear}),
        device_id=0,
        device_mesh=_mesh(2) if strategy == "HYBRID_SHARD" else None,
        **settings,
    )
    gradients = train(model)
    model.state_dict()  # gathers on the compute stream
    return torch.cat([gradients, train(model, steps=1)])


def zero(stage, dtype="bf16", after_step=lambda model: None, **settings):
    """Return the update of each step with ZeRO. As in a large model, stage 3 gathers and prefetches in each pass."""
    import deepspeed

    small_deepspeed.ready()
    # Without persistent parameters, DeepSpeed's own all-gathers do not wait for its optimizer's step.
    sizes = {"stage3_param_persistence_threshold": WIDTH, "stage3_max_reuse_distance": 0}
    sizes |= {"stage3_prefetch_bucket_size": WIDTH**2, "reduce_bucket_size": WIDTH**2 + WIDTH}  # one layer
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": 2,
        dtype: {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, "overlap_comm": True, **sizes, **settings},
    }
    model = network()
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.SGD(model.parameters(), 0.1), config=config)
    masters = getattr(
        engine.optimizer, "fp32_partitioned_groups_flat" if stage == 3 else "single_partition_of_fp32_groups"
    )
    history = [flat(masters)]
    for batch in batches(model[0].weight):
        for x in batch:
            engine.backward(engine(x).float().square().mean())
            engine.step()
            after_step(model)
        history.append(flat(masters))
    return torch.stack(history).diff(dim=0).cpu()
