"""Keep the replicas of an `AllReduceWorker` identical where equal gradients do not.

They differ at the start, after uneven inputs, in the buffers of a plain module, and in weights that the script sets.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from decent_opt.communication import Transport
from decent_opt.communication.objects import sendable
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.local_steps.state.replica import mixer_of
from decent_opt.monitoring.report import RunReport
from decent_opt.replica.buffer_rules import asked_rule, persistent_buffers
from decent_opt.replica.collectives import average_, broadcast_, distance, restored
from decent_opt.replica.initial_sync import (
    COMPARE_EVERY,
    broadcast_differing_,
    differing,
    matching_buffers,
    parameters_of,
    shared_parameters,
)
from decent_opt.replica.transports import Transports

logger = logging.getLogger(__name__)


class ReplicaSync:
    """Compares, broadcasts and averages the tensors of the replicas. All methods are collective.

    Attributes:
        replicas: transports that together reach all ranks that hold the same tensors as this one.
        is_plain_module: whether no framework synchronizes the model.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        config: DecentConfig,
        layout: Transports,
        model: nn.Module | None,
        is_plain_module: bool,
        report: RunReport,
    ) -> None:
        self.optimizer = optimizer
        self.transport = layout.inter_node
        self.copies = layout.intra_node if layout.have_copies else None
        self.replicas = [one for one in (self.transport, self.copies) if one is not None]
        self.alone = all(transport.size == 1 for transport in self.replicas)
        self.bucket_bytes = bytes_of_buckets(config)
        self.is_plain_module = is_plain_module and not self.alone
        self._buffer_rules = config.buffers or "average"
        # DDP broadcasts buffers itself, so there only the option asks for more.
        self._syncs_buffers = not self.alone and (is_plain_module or config.buffers is not None)
        self._model = model
        self._report = report
        self._has_warned = False

    @torch.no_grad()
    def consensus_(self) -> None:
        """Average the parameters that differ, if any, and synchronize the buffers."""
        self._average_(self._differing_parameters())
        self._synchronize_buffers_()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Hold the result of `consensus_` inside the block, and restore this rank's own values after it."""
        parameters = self._differing_parameters()
        with restored([*parameters, *self._unsynchronized_buffers().values()]):
            with torch.no_grad():
                self._average_(parameters)
                self._synchronize_buffers_()
            yield

    def consensus_distance(self) -> float:
        """Return the workers' distance from their average, which is 0 unless the script has set different weights."""
        parameters = self._differing_parameters()
        return (
            distance(self.transport, parameters, [None] * len(parameters), self.bucket_bytes, self._report)
            if parameters
            else 0.0
        )

    @torch.no_grad()
    def average_diverged_parameters(self, step: int) -> bool:
        """Average the parameters that differ, which equal gradients never bring together, and say if any did."""
        # Those that another optimizer exchanges in rounds are expected to differ.
        parameters = [p for p in self._differing_parameters() if mixer_of(p) is None]
        if not parameters:
            return False
        self._average_(parameters)
        if not self._has_warned and self.transport.rank == 0:
            logger.warning(
                "The replicas differ at step %d, and are now averaged whenever a check finds that, every %d steps. "
                "Set the same weights and learning rates on all ranks to avoid this traffic.",
                step,
                COMPARE_EVERY,
            )
        self._has_warned = True
        return True

    def catch_up(self, bases: Sequence[torch.optim.Optimizer], transport: Transport, step: int) -> int:
        """Take the parameters and optimizer states of the rank that has taken the most steps, and return its count."""
        steps = transport.gather(step)
        if min(steps) == max(steps):
            return step
        source = steps.index(max(steps))
        broadcast_(
            transport,
            list(shared_parameters(parameters_of(self.optimizer), self._model).values()),
            self.bucket_bytes,
            source,
            shows_progress=True,
        )
        for base in bases:
            _broadcast_state_(base, transport, source, self.bucket_bytes)
        return max(steps)

    def broadcast_(self, tensors: dict[str, Tensor]) -> None:
        """Take rank 0's values of those tensors that differ."""
        for transport in self.replicas:
            broadcast_differing_(transport, tensors, self.bucket_bytes)

    def _average_(self, tensors: list[Tensor]) -> None:
        if self.copies is not None:
            average_(self.copies, tensors, self.bucket_bytes)
        if sent := average_(self.transport, tensors, self.bucket_bytes, shows_progress=True).sent:
            self._report.add_traffic(sent)

    def _differing_parameters(self) -> list[Tensor]:
        """Return the parameters of a plain module whose checksums differ between workers."""
        if not self.is_plain_module:
            return []
        named = shared_parameters(parameters_of(self.optimizer), self._model)
        mixable = {name: p for name, p in named.items() if p.is_floating_point() or p.is_complex()}
        names = set(differing(self.transport, mixable))
        if self.copies is not None:
            names.update(*self.copies.gather([*names, *differing(self.copies, mixable)]))
            names.update(*self.transport.gather([*names]))
        return [p for name, p in mixable.items() if name in names]

    def _synchronize_buffers_(self) -> None:
        """Average running statistics, and take rank 0's value of other buffers, unless `buffers` says otherwise."""
        buffers = self._unsynchronized_buffers()
        if not buffers:
            return
        averaged: dict[str, Tensor] = {}
        broadcast: dict[str, Tensor] = {}
        for name, buffer in matching_buffers(self.replicas, buffers).items():
            is_statistic = name.rpartition(".")[2].startswith("running_")
            rule = asked_rule(self._buffer_rules, name) or ("average" if is_statistic else "broadcast")
            (averaged if rule == "average" and buffer.is_floating_point() else broadcast)[name] = buffer
        self.broadcast_(broadcast)
        self._average_(list(averaged.values()))

    def _unsynchronized_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that no framework keeps equal."""
        if self._model is None or not self._syncs_buffers:
            return {}
        named = persistent_buffers(self._model).items()
        return {name: buffer for name, buffer in named if asked_rule(self._buffer_rules, name) != "local"}


def _broadcast_state_(optimizer: torch.optim.Optimizer, transport: Transport, source: int, bucket_bytes: int) -> None:
    """Load one rank's optimizer state on all ranks. It is serialized, because the others may have no state yet."""
    state_dict = optimizer.state_dict()
    # Hyperparameters go separately, because `weights_only` rejects some of them, such as NumPy's floats.
    own_groups = state_dict.pop("param_groups")
    groups = transport.gather([sendable(group) for group in own_groups])
    rates = [[float(group.get("lr") or 0) for group in of_rank] for of_rank in groups]
    if rates[transport.rank] != rates[source]:
        logger.warning(
            "This rank ran out of batches in join(), so its learning rate scheduler is behind. Advance the scheduler "
            "to optimizer.decent_step before training continues, or the replicas will diverge."
        )
    stream = io.BytesIO()
    if transport.rank == source:
        torch.save(state_dict, stream)
    size = transport.gather(stream.tell())[source]
    data = bytearray(stream.getbuffer()) if transport.rank == source else bytearray(size)
    transport.broadcast_(torch.frombuffer(data, dtype=torch.uint8).split(bucket_bytes), source)
    if transport.rank != source:
        received = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
        merged = [own | sent for own, sent in zip(own_groups, groups[source], strict=True)]
        optimizer.load_state_dict({**received, "param_groups": merged})
