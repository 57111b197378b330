"""Bits per parameter that leave a host in a call of Muon, clipping or a moving average, with and without decent-opt.

    python -m benchmarks.optimizer_traffic    print the table of MEASUREMENTS.md; needs root and iproute2

The model is an MLP with 0.5M parameters, on two emulated hosts with two ranks each. The traffic of torch's own Muon
depends on the shapes, by which DTensor chooses its collectives.
"""

from __future__ import annotations

import json
import math
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from benchmarks import torchrun
from benchmarks.cluster import Cluster, sent_by_this_host, why_not

HOSTS = 2
RANKS_PER_HOST = 2
WIDTH = 256
SHAPES = [(WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
LR = 1e-3
CALLS = 4
Row = tuple[str, str, float]  # the call, the sharding and the bits


def new_model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(*shape, bias=False) for shape in SHAPES))


def bits_of(call: Callable[[], object]) -> float:
    """Return the mean bits per parameter of a call, after as many calls to connect and to fill caches."""
    sent = []
    for _ in range(2):
        for _ in range(CALLS):
            call()
        dist.barrier()
        sent.append(sent_by_this_host())
        dist.barrier()
    return 8 * (sent[1] - sent[0]) / CALLS / sum(map(math.prod, SHAPES))


def fsdp_rows(sharding: str, **sizes: int) -> Iterator[Row]:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))
    model = fully_shard(new_model(), mesh=mesh)
    params = list(model.parameters())
    averages = [param.detach().clone() for param in params]
    optimizer = torch.optim.Muon(params, lr=LR)
    model(torch.randn(8, WIDTH)).square().mean().backward()
    calls: dict[str, Callable[[], object]] = {
        "step of torch's Muon": optimizer.step,
        "`clip_grad_norm_`": lambda: nn.utils.clip_grad_norm_(params, 1.0),
        "EMA of the shards": lambda: torch._foreach_lerp_(averages, [param.detach() for param in params], 0.01),
        "`full_tensor()` in float32": lambda: [param.full_tensor() for param in params],
    }
    for name, call in calls.items():
        yield name, sharding, bits_of(call)


def zero_row(stage: int) -> Row:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.
    zero = {"stage": stage, "reduce_scatter": False, "reduce_bucket_size": 10**6}
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "bf16": {"enabled": True},
        "optimizer": {"type": "Muon", "params": {"lr": LR, "torch_adam": True}},
        "zero_optimization": zero | {"stage3_param_persistence_threshold": 0},
    }
    model = new_model()
    engine = deepspeed.initialize(model=model, model_parameters=list(model.parameters()), config=config)[0]

    def step() -> None:
        engine.backward(engine(torch.randn(8, WIDTH).bfloat16()).square().mean())
        engine.step()

    with torch.compiler.set_stance("force_eager"):  # DeepSpeed would compile Muon's iteration.
        return "whole bf16 training step with DeepSpeed's Muon", f"ZeRO-{stage}", bits_of(step)


def run_rank() -> None:
    dist.init_process_group("gloo")
    rows = [
        *fsdp_rows("FSDP2", shard=HOSTS * RANKS_PER_HOST),
        *fsdp_rows("HSDP", replicate=HOSTS, shard=RANKS_PER_HOST),
        zero_row(2),
        zero_row(3),
    ]
    if dist.get_rank() == 0:
        Path("rows.json").write_text(json.dumps(rows), "utf-8")
    dist.destroy_process_group()


def measure(prefix: list[str]) -> list[Row]:
    """Run this module on all ranks of new hosts, behind a command prefix."""
    arguments = [f"--nproc-per-node={RANKS_PER_HOST}", "-m", "benchmarks.optimizer_traffic"]
    with tempfile.TemporaryDirectory() as folder, Cluster(HOSTS, name=f"do{os.getpid()}o") as cluster:
        hosts = [torchrun.start(cluster, host, Path(folder), prefix, arguments) for host in range(HOSTS)]
        if not torchrun.succeed(hosts, limit=900):
            raise SystemExit("optimizer_traffic: the ranks have failed; their output is above")
        return json.loads(Path(folder, "rows.json").read_text("utf-8"))


def main() -> None:
    if (reason := why_not()) is not None:
        raise SystemExit(f"optimizer_traffic: {reason}")
    pairs = zip(measure([]), measure([*torchrun.LAUNCHER, "--"]), strict=True)
    print("| Call | Sharding | Without decent-opt | With the default method |\n|---|---|---|---|")
    for (call, sharding, plain), (_, _, ours) in pairs:
        print(f"| {call} | {sharding} | {plain:.1f} | {ours:.1f} |")


if __name__ == "__main__":
    if dist.is_torchelastic_launched():
        run_rank()
    else:
        main()
