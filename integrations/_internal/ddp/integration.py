"""What `decentralize` does to a DDP model or a plain module when a method starts."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.checkpoint.mixture import watch
from decent_opt.communication import Hosts, Transport
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.ddp.no_sync import disable_grad_sync, is_grad_sync_disabled
from decent_opt.integrations._internal.ddp.script_hooks import (
    attach_to_ddp,
    is_installed,
    plain_scale_of,
    warn_if_hook_is_lost,
)
from decent_opt.monitoring import Monitor
from decent_opt.optim.allreduce import AllReduceWorker
from decent_opt.optim.integration import Integration
from decent_opt.optim.worker import wait_as_long_as
from decent_opt.replica.transports import Transports


class DDPIntegration(Integration):
    """Replaces DDP's all-reduce by the quantized one, or turns it off for local steps."""

    def __init__(
        self,
        model: nn.Module,
        process_group: dist.ProcessGroup | Hosts | None,
        transport: Transport | None,
        inside_hosts: bool,
    ) -> None:
        self._ddp = model if isinstance(model, DistributedDataParallel) else None
        self._module = model if self._ddp is None else self._ddp.module
        self._inside_hosts = inside_hosts
        super().__init__(self._module, process_group, transport)

    def attach(
        self, optimizer: torch.optim.Optimizer, config: DecentConfig, monitor: Monitor, layout: Transports
    ) -> AllReduceWorker:
        ddp = self._ddp
        if ddp is None or is_grad_sync_disabled(ddp):  # After local steps, DDP is a plain module.
            return super().attach(optimizer, config, monitor, layout)
        attachment = attach_to_ddp(ddp, config, monitor, self.connect_allreduce, self._inside_hosts)
        worker = AllReduceWorker(optimizer, self.model, attachment, layout, ddp)
        wait_as_long_as(ddp.process_group, worker)
        return worker

    def hand_over_to_rounds(self, wrappers: list[Any]) -> None:
        last = wrappers[-1]
        watch(self._module, last)
        if (ddp := self._ddp) is None:
            return
        wait_as_long_as(ddp.process_group, last.rounds)
        warn_if_hook_is_lost(ddp)
        if not is_installed(ddp):  # Otherwise the report knows the hook that ours has replaced.
            last.monitor.report.plain_scale = plain_scale_of(ddp)
        disable_grad_sync(ddp)
