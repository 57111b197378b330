"""Set a model up for a method: at the start, and again when a checkpoint asks for another one."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn

from decent_opt.communication import DistributedTransport, Hosts, ShardedHosts, Transport, agreement, connect
from decent_opt.communication.host_transports import connect_hosts
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.exchange.allreduce import QuantizedAllReduce, method_fingerprint
from decent_opt.exchange.attachment import Attachment, ModuleAdapter, attach
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.monitoring import Monitor
from decent_opt.optim.allreduce import AllReduceWorker
from decent_opt.optim.worker import wait_as_long_as
from decent_opt.replica.fingerprint import PIPELINE_HINT
from decent_opt.replica.initial_sync import parameters_of, replica_fingerprint, take_values_of_rank_0
from decent_opt.replica.transports import Transports


class Integration:
    """Connects the replicas of a plain module. Subclasses also take over a framework's own synchronization.

    Args:
        model, process_group, transport: As in `Decentralized`.

    Attributes:
        transports: The connections of the workers, which outlast a change of the method. None until `connect`.
    """

    def __init__(
        self,
        model: nn.Module | None,
        process_group: dist.ProcessGroup | Hosts | None = None,
        transport: Transport | None = None,
    ) -> None:
        if process_group is not None and transport is not None:
            raise ConfigError(
                "Only one of transport and process_group may be given, got both. A transport already defines its "
                "workers."
            )
        self.model = model
        self.process_group = process_group
        self.transport = transport
        self.transports: Transports | None = None

    @property
    def can_reconnect(self) -> bool:
        """Whether a copy of the optimizer reaches the same workers without further arguments."""
        return self.process_group is None and self.transport is None

    def connect(self, timeout: float | None) -> Transports:
        """Return `transports`. The first call is collective."""
        if self.transports is None:
            group = self.process_group
            if isinstance(group, Hosts) and group.unequal:
                world = cast(DistributedTransport, connect(None, timeout))
                self.transports = Transports(*connect_hosts(world, group.unequal))
            elif isinstance(group, Hosts):
                intra_node = connect(group.intra_node, timeout)
                self.transports = Transports(
                    connect(group.inter_node, timeout), intra_node, isinstance(group, ShardedHosts)
                )
            else:
                self.transports = Transports(connect(group, timeout) if self.transport is None else self.transport)
        return self.transports

    def start_allreduce(
        self, optimizer: torch.optim.Optimizer, config: DecentConfig, monitor: Monitor, fresh: bool
    ) -> AllReduceWorker:
        """Attach an all-reduce to the model, and return the optimizer's worker. Collective.

        Args:
            fresh: Whether the run starts here, from rank 0's values, and not from a copy or a checkpoint.

        Raises:
            ConfigError, Disagreement: If an option is invalid, or the ranks differ in options or parameters.
        """
        if isinstance(group := self.process_group, Hosts) and group.unequal:
            raise ConfigError(
                f'hosts must have the same number of ranks with algorithm="{config.algorithm}", got '
                f"{[len(ranks) for ranks in group.unequal]}. Leave it out, since that method detects the hosts itself."
            )
        layout = self.connect(config.timeout)
        if layout.sharded:
            raise ConfigError(
                f'algorithm must be "onebit", "pd" or "cpd" for an optimizer that steps shards, got '
                f'"{config.algorithm}". Shard the model again, and pass a new optimizer to decentralize().'
            )
        # The nesting is that of `handshake.agree`, which a rank with another algorithm runs at this point.
        on_host = nullcontext(dict[str, str]()) if layout.intra_node is None else agreement(layout.intra_node)
        with on_host as host_fingerprint, agreement(layout.inter_node, PIPELINE_HINT) as fingerprint:
            host_fingerprint["config"] = repr(config)
            fingerprint.update(_fingerprint(optimizer, config, self.model, fresh))
        worker = self.attach(optimizer, config, monitor, layout)
        wait_as_long_as(group.inter_node if isinstance(group, Hosts) else group, worker)
        worker.watch_gradients()
        if fresh and config.sync_init and not worker.alone:
            take_values_of_rank_0(worker.replicas, parameters_of(optimizer), self.model, worker.bucket_bytes)
        return worker

    def attach(
        self, optimizer: torch.optim.Optimizer, config: DecentConfig, monitor: Monitor, layout: Transports
    ) -> AllReduceWorker:
        """Do the framework's part of `start_allreduce`."""
        ranks = layout.inter_node.size * (1 if layout.intra_node is None else layout.intra_node.size)
        device = next((p.device for p in parameters_of(optimizer)), torch.device("cpu"))
        adapter = ModuleAdapter(ranks, device, monitor.report.info)
        attachment = attach(adapter, config, monitor, connect=self.connect_allreduce)
        return AllReduceWorker(optimizer, self.model, attachment, layout)

    def connect_allreduce(self, config: DecentConfig, monitor: Monitor | None) -> QuantizedAllReduce:
        """Create an all-reduce over the detected hosts of the process group, or else over `transports`."""
        if self.transport is None and not isinstance(self.process_group, Hosts):
            return QuantizedAllReduce.from_config(config, self.process_group, monitor)
        layout = self.connect(config.timeout)
        allreduce = QuantizedAllReduce.from_config(config, (layout.inter_node, layout.intra_node), monitor)
        allreduce.closes_transports = False
        return allreduce

    def prepare_rounds(self, optimizer: torch.optim.Optimizer) -> None:
        """Set `model` and `process_group` for local steps, before their worker starts. Collective."""

    def hand_over_to_rounds(self, wrappers: list[Any]) -> None:
        """Turn the framework's synchronization off, once the worker of these `Decentralized` optimizers runs."""


class AttachedIntegration(Integration):
    """Serves optimizers whose model a framework has attached. They only step, and never inspect their parameters."""

    can_reconnect = False

    def __init__(
        self, model: nn.Module, attachment: Attachment, ddp: nn.parallel.DistributedDataParallel | None = None
    ) -> None:
        super().__init__(model)
        self._attachment = attachment
        self._ddp = ddp

    def start_allreduce(
        self, optimizer: torch.optim.Optimizer, config: DecentConfig, monitor: Monitor, fresh: bool
    ) -> AllReduceWorker:
        """This does not communicate, so one rank may wrap its optimizer alone."""
        return AllReduceWorker(optimizer, self.model, self._attachment, ddp=self._ddp)


def _fingerprint(
    optimizer: torch.optim.Optimizer, config: DecentConfig, model: nn.Module | None, fresh: bool
) -> dict[str, str]:
    """Validate the options, and return everything that must be equal on all ranks."""
    if isinstance(optimizer, LearnsFromAverages):
        raise ConfigError(
            f'algorithm must be "pd" or "cpd" with LocalAdamW, which takes local steps, got "{config.algorithm}". '
            "Use decentralize() with torch.optim.AdamW."
        )
    optimizers = getattr(optimizer, "joined", [optimizer])
    return method_fingerprint(config) | replica_fingerprint(optimizers, config, model, fresh)
