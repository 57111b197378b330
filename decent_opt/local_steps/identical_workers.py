"""Warn if the workers' parameters are identical after local steps, which means that they do not train independently."""

from __future__ import annotations

import logging

import torch

from decent_opt.communication import Transport, global_rank
from decent_opt.communication.host_copy import HostCopy
from decent_opt.local_steps.messages.stats import RoundStats

logger = logging.getLogger(__name__)


class IdenticalWorkersCheck:
    """Reads whether all workers sent the same messages at the start, without synchronizing with an accelerator."""

    def __init__(self) -> None:
        self._identical: HostCopy | None = None  # the last round's answer, on its way to the host

    def warn_if_identical(self, stats: RoundStats, device: torch.device, transport: Transport) -> None:
        """Check a round on the CPU at once, and one on an accelerator in the next call."""
        answer = self._identical
        self._identical = None if stats.identical is None else HostCopy(stats.identical)
        if self._identical is not None and device.type == "cpu":
            answer = self._identical
            self._identical = None
        if answer is not None and bool(answer.read()):
            logger.warning(
                "rank %d: after the first local steps, this worker and its neighbors have exactly the same "
                "parameters. If all ranks train on the same data, give each its own shard (DistributedSampler, or a "
                "different seed per rank). If DistributedDataParallel was constructed after the optimizer, it still "
                "averages the gradients: construct it first, and call decentralize(ddp_model, optimizer).",
                global_rank(transport, transport.rank),
            )
