"""Translate a recipe's flags into the options of `decentralize`, and name the method that runs.

The baseline for comparisons is DDP's exact gradient all-reduce, with its bytes counted:

    ddp.register_comm_hook(AllReduce(monitor), counted_all_reduce)
"""

# No `from __future__ import annotations` here: DDP compares a hook's annotations with the classes themselves.
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.config import DecentConfig
from decent_opt.config.merge import merge
from decent_opt.config.presets import CPD_PRESETS
from decent_opt.errors import ConfigError
from decent_opt.integrations.ddp import all_reduced
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.recipes.support.flags import flag

ALGORITHMS = {
    "allreduce": "quantized all-reduce",
    "cpd": "CPD-SGDM, compressed gossip",
    "sparse": "as much of each gradient as the link hides, at 2 bits",
    "onebit": "cpd with a period of 1",
    "pd": "PD-SGDM, periodic gossip of parameters",
    "cpd-paper": "CPD-SGDM with the paper's settings",
    "blocks": "m/n blocks of each gradient",
}
BASELINES = {"ddp": "DDP all-reduce", "hsdp": "HSDP all-reduce"}
_OPTION_FLAGS = ("period", "topology", "outer_momentum", "compressor", "order", "gamma")


def method_flag(default: str | None = None, **others: str) -> Any:
    """Define `--method`, also spelled `--algorithm`.

    Args:
        default: None selects the method that the launcher names, or else `allreduce`.
        others: Descriptions of the methods that only this recipe has.
    """
    methods = {**ALGORITHMS, **others}
    about = "; ".join(f"{name}: {description}" for name, description in methods.items())
    about += f" (default: {default or 'allreduce'})"
    return flag(default, about, type=str.lower, choices=list(methods), alias="--algorithm")


def period_flag() -> Any:
    """Define `--period`."""
    return flag(None, "optimizer steps between two syncs (default: 8 for pd; cpd fits it to the link)", type=int)


def topology_flag() -> Any:
    """Define `--topology`."""
    return flag(
        None,
        "pd, cpd: the graph, such as complete (default: auto for cpd, else ring)",
        type=str,
    )


def compressor_flag() -> Any:
    """Define `--compressor`."""
    return flag(None, "cpd: the compressor, such as int8 or topk:share=0.1 (default: sign)", type=str)


def order_flag() -> Any:
    """Define `--order`."""
    about = "cpd: fresh blocks on each sync, paper overlaps it with compute (default: paper)"
    return flag(None, about, type=str, choices=["fresh", "paper"])


def method_of(settings: Any) -> str:
    """Return the method that the flags ask for, or "auto" if another source names it. "cpd" includes its variant.

    Raises:
        ConfigError: If an option's flag is set, but no method that could have it.
    """
    if settings.method is not None:
        return str(settings.method).removesuffix("-paper")
    if "algorithm" in merge().model_fields_set:  # from the launcher or DECENT_OPT_CONFIG
        return "auto"
    for name, value in _given_options(settings).items():
        given = f"--{name.replace('_', '-')} {value}"
        raise ConfigError(f"--algorithm must be cpd, pd or onebit with {given}, got none.")
    return "allreduce"


def is_periodic(settings: Any) -> bool:
    """Return whether the flags ask for gossip with the paper's settings. With Adam, that needs a warm-up."""
    return settings.method in ("pd", "cpd-paper")


def options_of(settings: Any) -> dict[str, Any]:
    """Return the options of `decentralize` for these flags."""
    is_named = method_of(settings) != "auto" and settings.method is not None
    return _given_options(settings) | ({"algorithm": settings.method} if is_named else {})


def name_of(settings: Any, optimizer: Any = None) -> str:
    """Name a run's method for the table and the plot. Only the optimizer knows what other sources have named."""
    if hasattr(optimizer, "rounds") and settings.method not in BASELINES:
        return describe(optimizer.rounds.config)
    method = method_of(settings)
    if method in ("pd", *CPD_PRESETS):
        return describe(DecentConfig(**options_of(settings)))
    return (BASELINES | ALGORITHMS).get(method, method)


def describe(config: DecentConfig) -> str:
    """Name the method of a running optimizer's configuration."""
    if config.lossless:
        return "lossless all-reduce"
    if config.tau == "auto":
        return f"sparse, {config.bits} bits"
    if config.has_sparse_method:
        return f"sparse, tau={1 / config.slices:.2g}, {config.bits} bits"
    if config.algorithm == "allreduce":
        return f"{config.bits}-bit all-reduce"
    if config.algorithm == "blocks":
        return "m/n blocks" if config.tau is None else f"m/n blocks, tau={config.tau:g}"
    name = "PD" if config.algorithm == "pd" else f"CPD {config.compressor}"
    return f"{name}, {config.topology}, p={config.period}"


def _given_options(settings: Any) -> dict[str, Any]:
    """Return the options that the user has set. No recipe has all of these flags, and None or 0 means unset."""
    values = {name: getattr(settings, name, None) for name in _OPTION_FLAGS}
    return {name: value for name, value in values.items() if value}


# -- the baseline ------------------------------------------------------------------------------------------------------


@dataclass
class AllReduce:
    """State of `counted_all_reduce`.

    Attributes:
        monitor: Receives one record of kind "gradient" per bucket.
        step: The optimizer step that the next gradients belong to, starting at 1.
    """

    monitor: Monitor
    step: int = 1


def counted_all_reduce(state: AllReduce, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket over the workers as DDP does by default, and record the bytes of the reduced buffer."""
    buffer, workers = bucket.buffer(), dist.get_world_size()
    sent = ring_all_reduce_bytes(buffer.nbytes, workers)
    state.monitor.emit(RoundRecord("gradient", state.step, -1, {-1: sent}, {-1: sent}, sent))
    state.step += bucket.is_last()
    return all_reduced(buffer, None, workers)
