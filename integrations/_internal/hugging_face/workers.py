"""Set up the workers for the Trainer and Accelerate: one per rank, or one per host.

A framework acts on every rank, so its decisions must be agreed among all ranks, even when the workers are hosts.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from decent_opt.communication import Transport
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.config.method import with_local_steps
from decent_opt.integrations.ddp import decentralize
from decent_opt.optim import Decentralized


def start_workers(model: nn.Module, base: Optimizer, config: Source) -> Decentralized:
    """Return the optimizer that takes local steps in place of `base`. This is a collective call."""
    if not isinstance(base, Decentralized) and isinstance(merged := resolve(config, {}), DecentConfig):
        config = with_local_steps(merged)
    optimizer = decentralize(model, base, config=config)
    if optimizer is not base:
        optimizer.local_worker.hosts.suggest(optimizer.rounds.config)
    return optimizer


def on_any_rank(transports: Sequence[Transport], answer: bool) -> bool:
    """Return whether `answer` is true on any rank that the transports reach together. This is a collective call."""
    for transport in reversed(transports):  # Not every rank of a host has counterparts on the others.
        answer = any(transport.gather(answer))
    return answer
