"""Average replicas at 4 to 6 bits per parameter, for the evaluations and saves that integrations insert.

`grid_average.py` has the steps for one bucket. This file runs each step for all buckets at once, and the workers take
turns as reducers. The number of round trips therefore does not depend on the model's size. The messages wait in host
memory, and an accelerator holds the scratch memory of only one bucket.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.communication import DistributedTransport, Pending, Traffic, Transport, objects
from decent_opt.communication.transport import send_and_receive, senders_of, weights_of
from decent_opt.compression.integer_codes import from_bytes
from decent_opt.local_steps.averages.grid_average import REFINEMENTS, GridAverage
from decent_opt.monitoring.progress import Progress
from decent_opt.replica.bucket import Bucket, flatten, make_buckets
from decent_opt.replica.collectives import average_

_BUCKET_BYTES = 2**25  # of all workers together, since a reducer holds the cells of all
_LEAST_BUCKET_BYTES = 2**16
_BUCKETS_PER_WORKER = 2  # at least, so that all reduce about equally much
_MOST_EXACT = 1 / 8  # the share of all elements that is averaged exactly at once, at up to 8 host bytes each
_CPU = torch.device("cpu")


class Hinted(NamedTuple):
    """A tensor to average, its remainder, and the terms whose sum is this worker's estimate of the average.

    All are dense, with the same order in memory. For CPD-SGDM, the terms are xhat and z.
    """

    tensor: Tensor
    remainder: Tensor | None
    terms: Sequence[Tensor]


class CompressedAverage:
    """One average of a model.

    Args:
        host: The transport to the ranks that hold copies of this replica. They divide the buckets among them.
    """

    def __init__(self, transport: Transport, host: Transport | None = None) -> None:
        self._transport = transport
        self._host = host
        self._peers = [peer for peer in range(transport.size) if peer != transport.rank]
        self._sent = 0
        self._progress = Progress("averaging the replicas", None)  # The sizes of the later steps depend on the values.
        self._early: Pending | None = None  # receives the sizes of the next exchange

    def run_(self, model: Sequence[Hinted]) -> int:
        """Replace the tensors with their bit-identical average, and return the bytes sent. Collective."""
        tensors, remainders, terms = zip(*model, strict=True)
        limit = _bucket_bytes(sum(tensor.nbytes for tensor in tensors), self._transport.size)
        buckets = make_buckets(tensors, limit, remainders)
        host = self._host
        weights = list(weights_of(self._transport))
        place, senders = (0, 1) if host is None else (host.rank, senders_of(self._transport, host))
        weights.append(weights.pop(self._transport.rank))  # A reducer counts itself last.
        own = buckets[place::senders] if place < senders else []
        parts = [GridAverage(one, partial(_add_terms, one, terms), weights) for one in own]
        is_finite = not parts or self._average_(parts)
        if host is not None:
            is_finite = all(host.gather(is_finite))
            for index, bucket in enumerate(buckets):
                host.broadcast_([*bucket.pieces, *bucket.remainders], index % senders)
        if not is_finite:  # The exact average leaves out workers that have diverged.
            self._sent += average_(self._transport, tensors, _BUCKET_BYTES, remainders, shows_progress=True).sent
        return self._sent

    def _average_(self, parts: list[GridAverage]) -> bool:
        """Average these buckets and return True, unless some worker's are not finite."""
        self._sizes = {peer: torch.empty(8 * len(parts), dtype=torch.uint8, device=_CPU) for peer in self._peers}
        self._step(parts, GridAverage.survey, GridAverage.plan, GridAverage.apply_plan, may_end=True)
        if not all(part.is_finite for part in parts):
            return False
        self._step(parts, GridAverage.locate, GridAverage.combine, GridAverage.apply_result)
        for bits in REFINEMENTS:
            refine = partial(GridAverage.refine, bits=bits)
            self._step(parts, refine, partial(GridAverage.combine_refined, bits=bits), GridAverage.apply_result)
        self._finish(parts)
        return True

    def _finish(self, parts: list[GridAverage]) -> None:
        """Average the remaining elements exactly, in several steps if there are many.

        Many remain before the first round with bf16 weights, most of which rounding leaves unchanged on all workers.
        """
        remaining = sum(part.count_remaining() for part in parts) / sum(part.bucket.numel for part in parts)
        # Even if none remain, one step must complete the receive that the last `_exchange` has posted early.
        steps = max(1, math.ceil(remaining / _MOST_EXACT))
        for index in range(steps):
            share = slice(index, None, steps)
            self._step(
                parts,
                partial(GridAverage.remaining, share=share),
                partial(GridAverage.finish, share=share),
                partial(GridAverage.apply_remaining, share=share),
                may_end=True,
            )

    def _step(
        self,
        parts: list[GridAverage],
        ask: Callable[[GridAverage], object],
        answer: Callable[[GridAverage, list[Any]], Sequence[object]],
        apply: Callable[[GridAverage, Any], None],
        may_end: bool = False,
    ) -> None:
        """Send each bucket's question to its reducer, and its answers back."""
        rank = self._transport.rank
        reducers = [index % self._transport.size for index in range(len(parts))]
        questions = [
            {} if reducer == rank else {reducer: _encode(ask(part))}
            for part, reducer in zip(parts, reducers, strict=True)
        ]
        answers = []
        for part, received in zip(parts, self._exchange(questions), strict=True):
            answers.append(
                dict(zip(self._peers, map(_encode, answer(part, received)), strict=True)) if received else {}
            )
        for part, received in zip(parts, self._exchange(answers, may_end), strict=True):
            if received:
                apply(part, received[0])

    def _exchange(self, sends: list[dict[int, Tensor]], may_end: bool = False) -> Iterator[list[Any]]:
        """Send all buckets' messages at once, after their sizes. Yield what arrives for each bucket, in rank order."""
        sizes = {peer: torch.tensor([len(one.get(peer, ())) for one in sends], device=_CPU) for peer in self._peers}
        self._count(send_and_receive(self._transport, sizes, {} if self._early else self._sizes))
        if self._early:
            self._early.wait()
        expected = {peer: buffer.view(torch.int64) for peer, buffer in self._sizes.items()}
        posted = []
        for index, messages in enumerate(sends):
            lengths = {peer: int(expected[peer][index]) for peer in self._peers}
            buffers = {peer: torch.empty(n, dtype=torch.uint8, device=_CPU) for peer, n in lengths.items() if n}
            posted.append((self._transport.post(messages, buffers, round=-1), buffers))
        # gloo sends only once the receiver is ready, so receiving early saves half a round trip. Horovod could not.
        is_early = isinstance(self._transport, DistributedTransport) and not may_end
        self._early = self._transport.post({}, self._sizes, round=-1) if is_early else None
        sends.clear()  # Each message is freed once it has been handled.
        while posted:
            pending, buffers = posted.pop(0)
            self._count(pending.wait())
            yield [objects.decode(buffer.numpy().tobytes()) for buffer in buffers.values()]

    def _count(self, traffic: Traffic) -> None:
        sent = sum(traffic.sent.values())
        self._sent += sent
        self._progress.advance(sent)


def _bucket_bytes(model_bytes: int, workers: int) -> int:
    largest = _BUCKET_BYTES // min(workers, 8)  # Smaller buckets would take too many kernel launches.
    limit = min(largest, model_bytes // (_BUCKETS_PER_WORKER * workers))
    return max(limit + 1024 - limit % 1024, _LEAST_BUCKET_BYTES)


def _encode(message: object) -> Tensor:
    return from_bytes(objects.encode(message), torch.uint8, _CPU)


def _add_terms(bucket: Bucket, terms: Sequence[Sequence[Tensor]], hint: Tensor) -> None:
    for piece, (index, start, stop) in zip(bucket.split(hint), bucket.spans, strict=True):
        for term in terms[index]:
            piece.add_(flatten(term)[0][start:stop])
