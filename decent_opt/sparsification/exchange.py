"""Summation of the workers' m/n blocks, with a count of the bytes sent.

    S = sum_i (v_i)_{U_i}                  (v)_U is v on the blocks U and zero elsewhere

A message holds the values of the chosen blocks, packed consecutively. Every worker derives all U_i from the seed, so no
indices are sent. Messages are added in rank order, so S is bit-identical on all workers and with both aggregations:

    gather      Each worker sends its values to all others, so it sends and receives (n - 1) tau d elements.
    server      Each worker sends its tau d values to rank 0, which returns the d elements of S. This is the
                master-worker setup of "99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437).

The exchange is blocking. To overlap it with the backward pass, use a DDP hook.
"""

from __future__ import annotations

from typing import Literal, get_args

import torch
from torch import Tensor

from decent_opt._private_api import BLOCKS
from decent_opt.communication import Traffic, Transport
from decent_opt.errors import ConfigError
from decent_opt.sparsification.sampler import BlockSampler

Aggregation = Literal["gather", "server"]
SERVER = 0


class BlockExchange:
    """Sums m/n blocks over the workers. Every method is collective.

    Args:
        transport: The connection to the other workers. With a single worker, nothing is sent and S = (v)_U.
        aggregation: "gather" or "server"; see the module docstring.

    Attributes:
        traffic: The bytes sent to and received from each peer in the last sum.

    Raises:
        ConfigError: If `aggregation` is unknown.
    """

    def __init__(self, transport: Transport, aggregation: Aggregation = "gather") -> None:
        BLOCKS.check()
        check_aggregation(aggregation)
        self.transport, self.aggregation = transport, aggregation
        self.traffic = Traffic()

    def sum(self, sampler: BlockSampler, v: Tensor, step: int, sent: Tensor | None = None) -> Tensor:
        """Return the sum S of all workers' blocks as a new tensor of shape (d,).

        Args:
            sampler: The sampler over d elements. It must be the same on all workers.
            v: This worker's contiguous float32 or float64 vector of shape (d,). It is not modified.
            step: The step, which determines the sampled blocks. It must be the same on all workers.
            sent: An optional tensor of shape (d,), which is overwritten with this worker's (v)_U.

        Raises:
            ConfigError: If the dtype or shape of `v` is not supported.
            PeerLost: If a worker does not take part in time.
        """
        return self.sum_and_gather(sampler, v, step, v.new_empty(0), sent)[0]

    def sum_and_gather(
        self, sampler: BlockSampler, v: Tensor, step: int, along: Tensor, sent: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Sum the workers' blocks and all-gather a few extra values in the same messages.

        Args:
            sampler, v, step, sent: As in `sum`.
            along: This worker's extra values, of shape (c,). c must be the same on all workers.

        Returns:
            The sum S, of shape (d,), and the extra values in rank order, of shape (n, c).
        """
        _check(v, along)
        chosen = [sampler.chosen(step, rank) for rank in range(self.transport.size)]
        rooms = [sampler.blocks.room(blocks) for blocks in chosen]
        rank, count = self.transport.rank, len(along)
        message = v.new_empty(rooms[rank] + count)
        sampler.blocks.pack(v, chosen[rank], message[: rooms[rank]])
        message[rooms[rank] :].copy_(along)
        if sent is not None:
            sampler.blocks.add_(sent.zero_(), chosen[rank], message[: rooms[rank]])

        def combine(messages: list[Tensor]) -> Tensor:
            """Return S followed by the extra values, as one tensor of shape (d + n c,)."""
            total = v.new_zeros(len(v) + len(messages) * count)
            numbers = total[len(v) :].view(len(messages), count)
            for worker, (room, blocks) in enumerate(zip(rooms, chosen, strict=True)):
                sampler.blocks.add_(total[: len(v)], blocks, messages[worker][:room])
                numbers[worker].copy_(messages[worker][room:])
            return total

        self.traffic = Traffic()
        if self.aggregation == "gather" or len(rooms) == 1:
            total = combine(self._to_all(message, [room + count for room in rooms], step))
        elif rank == SERVER:
            total = combine(self._to_server(message, [room + count for room in rooms], step))
            self._post({peer: total for peer in range(len(rooms)) if peer != rank}, {}, step)
        else:
            total = v.new_empty(len(v) + len(rooms) * count)
            # Send and receive separately: over NCCL, one batch of both would not match the server's two batches.
            self._post({SERVER: message}, {}, step)
            self._post({}, {SERVER: total}, step)
        return total[: len(v)], total[len(v) :].view(len(rooms), count)

    def _to_all(self, message: Tensor, sizes: list[int], step: int) -> list[Tensor]:
        """All-gather the workers' messages."""
        messages = self._room_for(message, sizes)
        others = {peer: m for peer, m in enumerate(messages) if peer != self.transport.rank}
        self._post(dict.fromkeys(others, message), others, step)
        return messages

    def _to_server(self, message: Tensor, sizes: list[int], step: int) -> list[Tensor]:
        """Receive all workers' messages on the server."""
        messages = self._room_for(message, sizes)
        self._post({}, {peer: m for peer, m in enumerate(messages) if peer != self.transport.rank}, step)
        return messages

    def _room_for(self, message: Tensor, sizes: list[int]) -> list[Tensor]:
        return [message if i == self.transport.rank else message.new_empty(size) for i, size in enumerate(sizes)]

    def _post(self, sends: dict[int, Tensor], receives: dict[int, Tensor], step: int) -> None:
        """Send and receive messages, skipping empty ones, and wait for completion."""
        out = {peer: tensor.view(torch.uint8) for peer, tensor in sends.items() if len(tensor)}
        into = {peer: tensor.view(torch.uint8) for peer, tensor in receives.items() if len(tensor)}
        new, all_so_far = self.transport.post(out, into, step).wait(), self.traffic
        all_so_far.sent.update(new.sent)
        all_so_far.received.update(new.received)
        for peer, seconds in new.wait_seconds.items():
            all_so_far.wait_seconds[peer] = all_so_far.wait_seconds.get(peer, 0.0) + seconds


def check_aggregation(aggregation: str) -> None:
    """Raise `ConfigError` if `aggregation` is unknown."""
    if aggregation not in get_args(Aggregation):
        raise ConfigError(f"aggregation must be one of {', '.join(get_args(Aggregation))}, got {aggregation!r}")


def _check(v: Tensor, along: Tensor) -> None:
    if v.dim() != 1 or not v.is_contiguous() or v.dtype not in (torch.float32, torch.float64):
        raise ConfigError(
            f"v must be flat, contiguous, and float32 or float64, got shape {tuple(v.shape)}, strides {v.stride()} "
            f"and {v.dtype}"
        )
    if along.dtype != v.dtype or along.dim() != 1:
        raise ConfigError(f"along must be flat and {v.dtype}, got shape {tuple(along.shape)} and {along.dtype}")
