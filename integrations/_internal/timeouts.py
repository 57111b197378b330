"""How long to wait for a peer under a framework: as long as the framework itself would."""

from __future__ import annotations

import torch.distributed as dist

from decent_opt.communication import DistributedTransport, time_limit
from decent_opt.worker.worker import Worker


def wait_as_long_as(process_group: dist.ProcessGroup | None, rounds: Worker) -> None:
    """Take over the time limit of a framework's process group (None: the world's), unless the user gave a `timeout`.

    Trainer, Accelerate and DeepSpeed give that group what they were told: `ddp_timeout`, `InitProcessGroupKwargs`,
    `DEEPSPEED_TIMEOUT`. With `on_peer_loss="continue"` ours stays: there it tells when the others go on without a peer.
    """
    config = rounds.config
    if "timeout" in config.model_fields_set or config.on_peer_loss == "continue":
        return
    for transport in rounds.transports:
        if isinstance(transport, DistributedTransport) and (limit := time_limit(process_group)) is not None:
            transport.wait_up_to(limit)
