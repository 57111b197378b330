"""Set up the workers for the Trainer and Accelerate: one per rank, or one per host with `host_size`.

A framework acts on every rank, so its decisions must be agreed among all ranks, even when the workers are hosts.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._private_api import DDP_HOSTS
from decent_opt.checkpoint.layout import bare
from decent_opt.communication import Transport
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.config.method import with_local_steps
from decent_opt.integrations._internal.ddp.hosts import (
    DriftGuard,
    average_inside,
    choose_hosts,
    refuse,
    settle_buckets,
    suggest_hosts,
)
from decent_opt.integrations._internal.ddp.script_hooks import restore_reducer
from decent_opt.integrations.ddp import decentralize
from decent_opt.optim import Decentralized
from decent_opt.worker.base import wait_as_long_as
from decent_opt.worker.default_hosts import JOIN


class Workers:
    """Build the decentralized optimizer, available as `optimizer`. Construction is a collective call.

    If `hosts` is not None, call `take` once the model is wrapped in DDP.
    """

    def __init__(self, model: nn.Module, base: Optimizer, config: Source) -> None:
        size = None
        if not isinstance(base, Decentralized) and isinstance(merged := resolve(config, {}), DecentConfig):
            config = with_local_steps(merged)  # Otherwise `--config` would override the options of `choose_hosts`.
            size = merged.host_size
        self.hosts, options = choose_hosts(model, base, size)
        self._guard: DriftGuard | None = None
        if self.hosts is None:
            self.optimizer: Decentralized = decentralize(model, base, config=config, **options)
            if self.optimizer is not base:
                suggest_hosts(model, self.optimizer.local_worker)
        else:
            self.optimizer = decentralize(bare(model), base, config=config, process_group=self.hosts)
            self.optimizer.join = lambda: refuse(size, JOIN)  # type: ignore[method-assign]
            self.optimizer.register_step_pre_hook(lambda *_: self._guard.before_step() if self._guard else None)

    def take(self, model: nn.Module) -> None:
        """Make DDP average gradients only within each host. This is a collective call."""
        assert self.hosts is not None
        ddp = getattr(model, "_orig_mod", model)
        DDP_HOSTS.check(ddp)
        rounds = self.optimizer.local_worker
        if not isinstance(ddp, DistributedDataParallel) or not ddp.require_backward_grad_sync or ddp._comm_hooks:
            refuse(rounds.config.host_size, "the model is not wrapped in a DDP that averages gradients without a hook")
        restore_reducer(ddp)
        average_inside(ddp, self.hosts.intra_node)
        settle_buckets(ddp)
        wait_as_long_as(None, rounds)
        self._guard = DriftGuard(ddp, rounds)


def on_any_rank(transports: Sequence[Transport], answer: bool) -> bool:
    """Return whether `answer` is true on any rank that the transports reach together. This is a collective call."""
    for transport in transports:
        answer = any(transport.gather(answer))
    return answer
