"""Use a framework's process group timeout when waiting for peers."""

from __future__ import annotations

import torch.distributed as dist

from decent_opt.communication import DistributedTransport, time_limit
from decent_opt.worker.worker import Worker


def wait_as_long_as(process_group: dist.ProcessGroup | None, rounds: Worker) -> None:
    """Apply the timeout of a framework's process group to a worker, unless the user set `timeout`.

    The Trainer, Accelerate and DeepSpeed configure that group from `ddp_timeout`, `InitProcessGroupKwargs` and
    `DEEPSPEED_TIMEOUT`. With `on_peer_loss="continue"` the worker keeps its own timeout, because it determines when
    the remaining workers continue without a peer.

    Args:
        process_group: the framework's process group, or None for the default group.
        rounds: the worker whose transports get the timeout.
    """
    config = rounds.config
    if "timeout" in config.model_fields_set or config.on_peer_loss == "continue":
        return
    for transport in rounds.transports:
        if isinstance(transport, DistributedTransport) and (limit := time_limit(process_group)) is not None:
            transport.wait_up_to(limit)
