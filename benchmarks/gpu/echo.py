"""A transport whose peers send back at once what they are sent, so that one rank can have the GPU to itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.gpu.timing import DEVICE
from decent_opt.communication import DistributedTransport, Traffic
from decent_opt.communication.message_thread import MessageThread
from decent_opt.local_steps.messages import message


@contextmanager
def connected_to_itself() -> Iterator[DistributedTransport]:
    """Yield a real transport in a new world of one rank."""
    dist.init_process_group("nccl" if DEVICE.type == "cuda" else "gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with closing(DistributedTransport()) as transport:
            yield transport
    finally:
        dist.destroy_process_group()


class EchoTransport(DistributedTransport):
    """Rank 0 of a group whose other ranks have the same data. The collectives inside a host do nothing.

    Args:
        itself: Carries the messages on the GPU, so that they cost the host what NCCL's do.
    """

    is_on_gloo = True

    def __init__(self, size: int, itself: DistributedTransport) -> None:
        self.rank = 0
        self.size = size
        self.in_world = range(size)
        self.progress = (0, 0)
        self.session = "echo"
        self.timeout = 300.0
        self.message_thread = MessageThread()
        self._itself = itself

    def is_stream_ordered(self, device: torch.device) -> bool:
        return device.type == "cuda"

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Any:
        for sent, (peer, buffer) in zip(sends.values(), receives.items(), strict=True):
            if buffer.is_cuda:
                self._itself.post({0: sent}, {0: buffer}, round).wait()
                continue
            buffer.copy_(sent)
            if round >= 0:
                message.address(buffer, round, peer)
        return self

    def post_beside_rounds(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> Any:
        return self.post(sends, receives, round=-1)

    def start_maximum_(self, tensor: Tensor) -> Callable[[], Tensor]:
        return lambda: tensor

    def wait(self) -> Traffic:
        return Traffic()

    def gather(self, item: object) -> list[object]:
        return [item] * self.size

    def average_(self, tensors: Sequence[Tensor]) -> int:
        return 0

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        pass

    def all_gather_coalesced_(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        pass

    def reduce_scatter_coalesced_(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        pass

    def close(self) -> None:
        self.message_thread.close()
