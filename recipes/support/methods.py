"""Translate a recipe's flags into the options of `decentralize`, and name the method that runs.

The baseline for comparisons is DDP's exact gradient all-reduce, with its bytes counted:

    ddp.register_comm_hook(AllReduce(monitor), counted_all_reduce)
"""

import logging

# No `from __future__ import annotations` here: DDP compares a hook's annotations with the classes themselves.
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import CPD_EXCHANGE, with_preset
from decent_opt.config.layers import process_layers
from decent_opt.config.method import leaves_method_open, names_only_cpd, running_name
from decent_opt.integrations.ddp import all_reduced
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.recipes.support.flags import flag
from decent_opt.recipes.support.workers import world

logger = logging.getLogger(__name__)

ALGORITHMS = {
    "allreduce": "quantized all-reduce",
    "sparse": "half of each gradient per step, at 2 bits",
    "onebit": "1-bit sync",
    "pd": "PD-SGDM, periodic gossip of parameters",
    "cpd": "CPD-SGDM, compressed gossip; without its other flags, a preset replaces their defaults",
    "blocks": "m/n blocks of each gradient",
}
GOSSIP = ("pd", "cpd")
BASELINES = {"ddp": "DDP all-reduce", "hsdp": "HSDP all-reduce"}

# The flags that select "pd" when no method is named, and their defaults with "pd" and "cpd".
_GOSSIP_FLAGS = {"period": 8, "topology": "ring", "outer_momentum": None}
_COMPRESSION_FLAGS = {"compressor": "sign", "order": "fresh", "gamma": None}
_WARMUP_FLAGS = ("warmup", "warmup_steps")


def method_flag(default: str | None = "auto", **others: str) -> Any:
    """Define `--method`, also spelled `--algorithm`.

    Args:
        default: None selects `allreduce`. Copies of the recipes of 0.5.0 and earlier rely on "auto".
        others: Descriptions of the methods that only this recipe has.
    """
    methods = {**ALGORITHMS, **others, "auto": "the default of decentralize(), which depends on the optimizer"}
    about = "; ".join(f"{name}: {description}" for name, description in methods.items())
    about += f" (default: {default or 'allreduce'}, or pd with --period or --topology)"
    return flag(default, about, type=str, choices=list(methods), alias="--algorithm")


def period_flag() -> Any:
    """Define `--period`."""
    return flag(None, "optimizer steps between two syncs (default: 8 for pd and cpd, 1 for onebit)", type=int)


def topology_flag() -> Any:
    """Define `--topology`."""
    return flag(None, "pd, cpd: the graph, such as one-peer-exponential or complete (default: ring)", type=str)


def compressor_flag() -> Any:
    """Define `--compressor`."""
    return flag(None, "cpd: the compressor, such as int8 or topk:share=0.1 (default: sign)", type=str)


def order_flag() -> Any:
    """Define `--order`."""
    about = "cpd: fresh blocks on each sync, paper overlaps it with compute (default: fresh)"
    return flag(None, about, type=str, choices=["fresh", "paper"])


def method_of(settings: Any) -> str:
    """Return the method that the flags ask for, or "auto" if they leave the choice to the library."""
    if settings.method in (None, "auto") and _given_options(settings):
        return "pd"
    if settings.method is None and any(getattr(settings, name, 0) for name in _WARMUP_FLAGS):
        return "auto"  # `allreduce` has no warm-up.
    return str(settings.method or default_method() or "auto")


def default_method() -> str | None:
    """Return "allreduce", or None if the launcher's options or DECENT_OPT_CONFIG select a method."""
    is_open = all(leaves_method_open(DecentConfig.load(layer.source)) for layer in process_layers())
    return "allreduce" if is_open else None


def is_periodic(settings: Any) -> bool:
    """Return whether the flags ask for `pd`, or for `cpd` without its preset. With Adam, these need a warm-up."""
    method = method_of(settings)
    return method == "pd" or (method == "cpd" and bool(_given_options(settings)))


def options_of(settings: Any) -> dict[str, Any]:
    """Return the options of `decentralize` for these flags."""
    method = method_of(settings)
    options = _given_options(settings)
    if method == "pd":
        for name in sorted(options.keys() & _COMPRESSION_FLAGS.keys()):
            del options[name]
            if world()[0] == 0:
                logger.warning("--%s has no effect, because the method is pd. Add --algorithm cpd.", name)
    if is_periodic(settings):
        defaults = _GOSSIP_FLAGS | (_COMPRESSION_FLAGS if method == "cpd" else {})
        options = {name: value for name, value in defaults.items() if value} | options
    if settings.method != "auto" and method != "auto":
        options["algorithm"] = method
    return options


def name_of(settings: Any, optimizer: Any = None) -> str:
    """Name a run's method for the table and the plot. Only the optimizer knows what the library's default is."""
    if hasattr(optimizer, "rounds") and settings.method not in BASELINES:
        return describe(optimizer.rounds.config)
    method = method_of(settings)
    if method in GOSSIP:
        config = DecentConfig(**options_of(settings))
        return describe(with_preset(config, CPD_EXCHANGE) if names_only_cpd(config) else config)
    return (BASELINES | ALGORITHMS).get(method, method)


def describe(config: DecentConfig) -> str:
    """Name the method of a running optimizer's configuration."""
    if config.is_sparse:
        return f"sparse, tau={1 / config.slices:.2g}, {config.bits} bits"
    if config.algorithm == "allreduce":
        return f"{config.bits}-bit all-reduce"
    if config.algorithm == "blocks":
        return "m/n blocks" if config.tau is None else f"m/n blocks, tau={config.tau:g}"
    if running_name(config) == "onebit" and str(config.compressor).startswith("sign"):
        return "1-bit sync" if config.period == 1 else f"1-bit sync, p={config.period}"
    compressor = f" {config.compressor}" if config.algorithm == "cpd" else ""
    return f"{config.algorithm.upper()}{compressor}, {config.topology}, p={config.period}"


def _given_options(settings: Any) -> dict[str, Any]:
    """Return the options that the user has set. No recipe has all of these flags, and None or 0 means unset."""
    values = {name: getattr(settings, name, None) for name in _GOSSIP_FLAGS | _COMPRESSION_FLAGS}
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
