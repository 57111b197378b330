"""The methods that the benchmarks compare: DDP, torch's communication hooks and model averager, DiLoCo, and decent-opt.

A method is given as a name with optional settings, such as `averager:period=4`:

    trained = find("averager:period=4").make(model, optimizer)
    trained.model(batch).loss.backward()
    trained.optimizer.step()
"""

# No `from __future__ import annotations` here: DDP compares a hook's annotations with the classes themselves.

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel

# decent-opt is imported only where it is used, so that the other methods' launches do not pay for that.


@dataclass(frozen=True)
class Trained:
    """The model and optimizer for the training loop. Their communication repeats every `period` steps."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    period: int = 1


def local_steps(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """Set up PD-SGDM or CPD-SGDM, with the options of `decentralize`."""
    from decent_opt.config.values import periods_of
    from decent_opt.integrations.ddp import decentralize

    wrapped = decentralize(model, optimizer, **options)
    return Trained(model, wrapped, max(periods_of(wrapped.rounds.config.period)))


def ddp(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """Set up plain DDP, which averages float32 gradients."""
    return Trained(DistributedDataParallel(model, **options), optimizer)


def ddp_bf16(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """Set up DDP with torch's bf16 hook."""
    replica = DistributedDataParallel(model, **options)
    replica.register_comm_hook(None, bf16_hook)
    return Trained(replica, optimizer)


def bf16_hook(state: None, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Call torch's bf16 hook under another name. DDP rejects that name without NCCL, although gloo can reduce bf16."""
    return default_hooks.bf16_compress_hook(state, bucket)


def quantized(model: nn.Module, optimizer: torch.optim.Optimizer, bits: int, **options: Any) -> Trained:
    """Set up DDP with the quantized all-reduce. Every rank is a worker, because emulated hosts share one hostname."""
    from decent_opt import QuantizedState, quantized_hook

    replica = DistributedDataParallel(model, **options)
    replica.register_comm_hook(QuantizedState(bits, host_size=1), quantized_hook)
    return Trained(replica, optimizer)


def power_sgd(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, **options: Any) -> Trained:
    """Set up DDP with PowerSGD."""
    replica = DistributedDataParallel(model, **options)
    register_power_sgd(replica, rank)
    return Trained(replica, optimizer)


def register_power_sgd(replica: DistributedDataParallel, rank: int) -> None:
    """Register torch's PowerSGD hook, which compresses from the third step on."""
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
    pending: list[torch.futures.Future[Tensor]] = []

    def hook(state: powerSGD_hook.PowerSGDState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        # The hook starts collectives in callbacks. On gloo, those of two buckets can interleave differently on each
        # rank and deadlock, so a bucket starts after the previous one has finished.
        if pending:
            pending.pop().wait()
        pending.append(powerSGD_hook.powerSGD_hook(state, bucket))
        return pending[0]

    replica.register_comm_hook(state, hook)


def averager(model: nn.Module, optimizer: torch.optim.Optimizer, period: int) -> Trained:
    """Set up torch's `PeriodicModelAverager`, which averages the parameters after every `period` steps."""
    # Without the warm-up, it would average at step 0, before the models differ.
    periodic = PeriodicModelAverager(period=period, warmup_steps=period - 1)
    optimizer.register_step_post_hook(lambda *_: periodic.average_parameters(model.parameters()))
    return Trained(model, optimizer, period)


def diloco(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """Set up torchft's DiLoCo, with the options of `benchmarks.diloco.attach`."""
    from benchmarks.diloco import attach

    attach(model, optimizer, **options)
    return Trained(model, optimizer, options["period"])


Make = Callable[..., Trained]
METHODS: dict[str, tuple[Make, dict[str, Any]]] = {
    "ddp": (ddp, {}),
    "ddp-bf16": (ddp_bf16, {}),
    "powersgd": (power_sgd, {"rank": 4}),
    "averager": (averager, {"period": 8}),
    "diloco": (diloco, {"period": 32, "fragments": 1, "outer_lr": 0.7, "outer_momentum": 0.9}),
    "allreduce": (quantized, {"bits": 4}),
    "pd": (local_steps, {"algorithm": "pd", "period": 8, "topology": "ring"}),
    "cpd": (local_steps, {"algorithm": "cpd-paper", "gamma": 0.8, "period": 1, "topology": "auto"}),
}


@dataclass(frozen=True)
class Method:
    """A method with its options."""

    function: Make
    options: dict[str, Any]

    def make(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> Trained:
        """Apply the method to a model and its optimizer. Collective."""
        return self.function(model, optimizer, **self.options)


def find(name: str) -> Method:
    """Return the method for a name such as `averager:period=4`.

    Raises:
        ValueError: If there is no such method, or an option has no value.
    """
    base, _, text = name.partition(":")
    if base not in METHODS:
        raise ValueError(f"method must be one of {', '.join(METHODS)}, with options as in pd:period=4, got {name!r}")
    function, defaults = METHODS[base]
    return Method(function, defaults | dict(option(part) for part in text.split(",") if part))


def option(text: str) -> tuple[str, Any]:
    """Parse `period=4` into `("period", 4)`. A value that is not JSON stays a string."""
    name, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"option must be NAME=VALUE, got {text!r}")
    try:
        return name, json.loads(value)
    except json.JSONDecodeError:
        return name, value
