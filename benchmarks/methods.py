"""The methods that speed.py and loss.py compare: DDP, this package, and what others offer.

A method is a name, with options behind it: `averager:period=4,lr=0.3`. It makes of a model and its optimizer what a
training loop trains with:

    trained = find("averager:period=4").make(model, optimizer)
    loss = trained.model(batch).loss ...
    trained.optimizer.step()

`lr` is the learning rate, which the loop sets; all other options are the method's own.
"""

# No `from __future__ import annotations` here: DDP compares a hook's annotations with the classes themselves.

import importlib.util
import inspect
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

from decent_opt import QuantizedState, quantized_hook
from decent_opt.config.values import periods_of
from decent_opt.integrations.ddp import decentralize


@dataclass(frozen=True)
class Trained:
    """What a loop trains with; after `period` steps the same messages are sent again."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    period: int = 1


def ours(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """Gossip with the options given."""
    gossip = decentralize(model, optimizer, **options)
    return Trained(model, gossip, max(periods_of(gossip.rounds.config.period)))


def ddp(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """Gradients are averaged at every step, in float32."""
    return Trained(DistributedDataParallel(model, **options), optimizer)


def ddp_bf16(model: nn.Module, optimizer: torch.optim.Optimizer, **options: Any) -> Trained:
    """DDP with messages of half the size."""
    replica = DistributedDataParallel(model, **options)
    replica.register_comm_hook(None, bf16_hook)
    return Trained(replica, optimizer)


def bf16_hook(state: None, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """torch's own, which DDP refuses by its name unless the backend is NCCL. Gloo reduces bf16 as well."""
    return default_hooks.bf16_compress_hook(state, bucket)


def quantized(model: nn.Module, optimizer: torch.optim.Optimizer, bits: int, **options: Any) -> Trained:
    """DDP with the quantized all-reduce. Every rank is a worker, because emulated hosts share one hostname."""
    replica = DistributedDataParallel(model, **options)
    replica.register_comm_hook(QuantizedState(bits, host_size=1), quantized_hook)
    return Trained(replica, optimizer)


def power_sgd(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, **options: Any) -> Trained:
    """DDP whose gradients are compressed to a low rank, from the third step on."""
    replica = DistributedDataParallel(model, **options)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
    replica.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return Trained(replica, optimizer)


def averager(model: nn.Module, optimizer: torch.optim.Optimizer, period: int) -> Trained:
    """torch's PeriodicModelAverager: parameters are averaged over all workers after every `period` steps."""
    # It counts from 0, and would average the models before they differ.
    periodic = PeriodicModelAverager(period=period, warmup_steps=period - 1)
    optimizer.register_step_post_hook(lambda *_: periodic.average_parameters(model.parameters()))
    return Trained(model, optimizer, period)


class Quorum:
    """What torchft's algorithms ask their manager for, where nobody joins or leaves: an average.

    The real one also asks a server, once a round, who is there. That costs time, which torchft is spared here.
    """

    _use_async_quorum = False

    def __init__(self) -> None:
        self.rounds = 0

    def allreduce(self, tensor: Tensor, **_: Any) -> dist.Work | None:
        return dist.all_reduce(tensor.div_(dist.get_world_size()), async_op=True)

    def should_commit(self) -> bool:
        self.rounds += 1
        return True

    def current_step(self) -> int:
        return self.rounds

    def _nothing(self, *_: Any) -> None: ...

    start_quorum = register_state_dict_fn = allow_state_dict_read = disallow_state_dict_read = _nothing


def torchft_local_sgd(model: nn.Module, optimizer: torch.optim.Optimizer, period: int) -> Trained:
    """torchft's LocalSGD."""
    from torchft.local_sgd import LocalSGD

    LocalSGD(Quorum(), model, optimizer, period).__enter__()  # hooks on the optimizer hold it
    return Trained(model, optimizer, period)


def torchft_diloco(
    model: nn.Module, optimizer: torch.optim.Optimizer, period: int, outer_lr: float, outer_momentum: float
) -> Trained:
    """torchft's DiLoCo: what the workers moved since the last round is a gradient for an outer optimizer."""
    from torchft.local_sgd import DiLoCo

    outer = torch.optim.SGD(model.parameters(), outer_lr, outer_momentum, nesterov=outer_momentum > 0)
    DiLoCo(Quorum(), [model], optimizer, outer, period).__enter__()
    return Trained(model, optimizer, period)


def decent_dp(model: nn.Module, optimizer: torch.optim.Optimizer, topology: str, clip: float) -> Trained:
    """Decent-DP: neighbours average parameters at every step, while the next one runs.

    It steps optimizers of its own in the backward pass, so it also has to clip gradients by itself. These optimizers
    are like the one given, which is left without gradients but keeps the loop's learning rate.
    """
    from decent_dp.ddp import DecentralizedDataParallel

    accepted = inspect.signature(type(optimizer)).parameters
    options = {name: value for name, value in optimizer.defaults.items() if name in accepted}

    def like_given(named: list[tuple[str, Tensor]]) -> torch.optim.Optimizer:
        own = type(optimizer)([parameter for _, parameter in named], **options)

        def follow(*_: Any) -> None:
            own.param_groups[0]["lr"] = optimizer.param_groups[0]["lr"]

        own.register_step_pre_hook(follow)
        return own

    replica = DecentralizedDataParallel(model, like_given, topology=topology, grad_clip_norm=clip, _local_world_size=1)
    return Trained(replica, optimizer)


Make = Callable[..., Trained]
SIGNS = {"algorithm": "cpd", "compressor": "sign", "period": 1}
METHODS: dict[str, tuple[Make, dict[str, Any]]] = {
    "ddp": (ddp, {}),
    "ddp-bf16": (ddp_bf16, {}),
    "allreduce": (quantized, {"bits": 4}),
    "onebit": (ours, {"algorithm": "onebit"}),
    "quantized-4bit": (quantized, {"bits": 4}),
    "quantized-2bit": (quantized, {"bits": 2}),
    "powersgd": (power_sgd, {"rank": 4}),
    "averager": (averager, {"period": 8}),
    "torchft-local-sgd": (torchft_local_sgd, {"period": 8}),
    "torchft-diloco": (torchft_diloco, {"period": 8, "outer_lr": 0.7, "outer_momentum": 0.9}),
    "decent-dp": (decent_dp, {"topology": "ring", "clip": 1.0}),
    "ours": (ours, {}),
    "ours-ring": (ours, {"period": 8, "topology": "ring"}),
    "ours-average": (ours, {"period": 8, "global_every": 1}),
    "ours-signs-paper": (ours, {**SIGNS, "order": "paper"}),
    "ours-signs-fresh": (ours, {**SIGNS, "order": "fresh"}),
}
# Modules that a method needs, and what to install. With later versions of opentelemetry torchft 0.2.0 does not start.
TORCHFT = ("torchft", "torchft 'opentelemetry-sdk==1.39.*'")
PACKAGES = {"torchft-local-sgd": TORCHFT, "torchft-diloco": TORCHFT, "decent-dp": ("decent_dp", "decent-dp")}


@dataclass(frozen=True)
class Method:
    """A method with its options; `lr` is None where the loop keeps its own."""

    function: Make
    options: dict[str, Any]
    lr: float | None = None

    def make(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> Trained:
        """What to train with; collective."""
        return self.function(model, optimizer, **self.options)


def find(name: str) -> Method:
    """The method of a name such as `averager:period=4,lr=0.3`.

    Raises:
        ValueError: there is no such method, or an option has no value.
    """
    base, _, text = name.partition(":")
    if base not in METHODS:
        raise ValueError(f"method: allowed are {', '.join(METHODS)}, with options as in ours:period=4; got {name!r}")
    function, defaults = METHODS[base]
    options = defaults | dict(option(part) for part in text.split(",") if part)
    lr = options.pop("lr", None)
    return Method(function, options, lr)


def option(text: str) -> tuple[str, Any]:
    """`period=4` as ("period", 4); what is no JSON is text."""
    name, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"option: needed is NAME=VALUE, got {text!r}")
    try:
        return name, json.loads(value)
    except json.JSONDecodeError:
        return name, value


def without_lr(name: str) -> str:
    """The name that speed is measured by: a step takes as long at any learning rate."""
    base, _, text = name.partition(":")
    options = ",".join(part for part in text.split(",") if not part.startswith("lr="))
    return f"{base}:{options}" if options else base


def installed(names: list[str]) -> list[str]:
    """Those whose packages are there; says how to install what the others need."""
    there = []
    for name in names:
        module, packages = PACKAGES.get(name.partition(":")[0], ("torch", ""))
        if importlib.util.find_spec(module):
            there.append(name)
        else:
            print(f"{name}: left out, needs `pip install {packages}`", flush=True)
    return there
