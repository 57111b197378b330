"""Connect a transport while one rank is late."""

from __future__ import annotations

import time
from typing import Any
from unittest import mock

import torch

from decent_opt.communication import DistributedTransport, groups


def mean_of(transport: DistributedTransport, value: float) -> float:
    mean = torch.tensor([float(value)])
    transport.average_([mean])
    transport.close()
    return mean.item()


def late(rank: int) -> tuple[float, float]:
    time.sleep(1.5 * rank)

    def slowly(*args: Any) -> None:
        time.sleep(1.0 * rank)
        groups.end_dropped_groups(*args)

    with mock.patch("decent_opt.communication.distributed.end_dropped_groups", slowly):
        transport = DistributedTransport(timeout=0.5)
    timeout = transport.timeout
    transport.wait_up_to(60)  # on a busy machine a rank may lag by more than half a second
    return timeout, mean_of(transport, rank)
