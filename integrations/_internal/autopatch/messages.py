"""Status messages for the user of an unmodified script."""

from __future__ import annotations

import os
import sys

import torch.distributed as dist

from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import has_exchange_options

replaced: list[str] = []  # Descriptions of what uses decentralized training in this process.


def workers() -> int:
    """Return the world size, from the environment if the process group is not initialized yet."""
    if dist.is_initialized():
        return dist.get_world_size()
    return int(os.environ.get("WORLD_SIZE") or os.environ.get("HOROVOD_SIZE") or 1)


def print_rank0(sentence: str) -> None:
    """Print one line to stderr on rank 0."""
    if (dist.get_rank() if dist.is_initialized() else int(os.environ.get("RANK", "0"))) == 0:
        print(f"decent-opt: {sentence}", file=sys.stderr, flush=True)


def tell_replaced(what: str, among: int, left_alone: list[str]) -> None:
    """Record and report what now uses decentralized training, how it communicates, and what was left unchanged."""
    replaced.append(what)
    if among == 1:
        print_rank0(f"{what} trains as ever, since there is one worker; torchrun --nproc-per-node 4 starts four")
        return
    rest = f"; left alone: {', '.join(left_alone)}" if left_alone else ""
    who = f"{among} workers" if DecentConfig.load().host_size in (None, 1) else f"hosts with {among} ranks in all"
    print_rank0(f"{what}: {who} exchange {_how()} in place of the all-reduce of gradients{rest}")


def _how() -> str:
    config = DecentConfig.load()
    options = ", ".join(f"{name}={getattr(config, name)}" for name in sorted(config.model_fields_set))
    if has_exchange_options(config) or not config.sync_init:
        what = "compressed changes of the parameters" if config.algorithm == "cpd" else "parameters"
    elif config.dense:
        what = "compressed changes of the parameters"
    elif isinstance(config.period, str):
        what = "as much as the link hides"
    else:
        what = "a bit per parameter at every step"
    return f"{what} with {options}" if options else what
