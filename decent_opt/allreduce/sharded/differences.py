"""Encode the differences between this rank's pieces and their cached values, many pieces per launch.

Their sizes must be announced long before they are sent, and measuring a difference takes most of the work of encoding
it. It is therefore encoded at once and kept, so that the cached values cross PCIe only once. What does not fit
`KEPT_BYTES` is encoded again when it is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.cache import Piece, Pieces, WeightCache
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import Scratch, batched
from decent_opt.compression import lossless
from decent_opt.native import gpu

BATCH_BYTES = 2**26  # of pieces that are read at once. Encoding them takes up to three times as much staging memory.
KEPT_BYTES = 2**27  # have room for 900M weights at the 1.2 bits of a learning rate of 2e-5
KEPT_SHARE = 0.25  # of the pieces' bytes, if that is less. A learning rate of 3e-4 needs about 3.6 of 16 bits.

Reader = Callable[[Pieces], Sequence[Tensor]]
"""Returns this rank's current values of some pieces of one dtype."""


class Differences:
    """The differences of one rank's pieces, from their measurement until they are sent."""

    def __init__(self, cache: WeightCache, rank: int, meter: Meter) -> None:
        self._cache = cache
        self._rank = rank
        self._meter = meter
        self._memory = Scratch()
        self._stream: object = None  # on which the latest memory was taken
        self._kept: dict[Piece, Tensor] = {}

    def measure(
        self, pieces: Iterable[Piece], read: Reader, device: torch.device, others: Sequence[Tensor] = ()
    ) -> tuple[dict[Piece, int], list[int]]:
        """Return the bytes of each piece's difference, and `to_integers(others)`, with one host synchronization."""
        self._kept = {}
        batches = list(batches_of(pieces))
        if not batches:
            return {}, to_integers(others)
        pieces = [piece for batch in batches for piece in batch]
        room = lossless.Bodies.room_for(min(KEPT_BYTES, int(KEPT_SHARE * sum(piece.nbytes for piece in pieces))))
        self._stream = gpu.current_stream(device)
        with self._meter.encoding():
            bodies = lossless.Bodies(self._memory.take(torch.empty(0, device=device), room), len(pieces))
            for batch in batches:
                self._append(bodies, batch, read(batch))
        numbers = to_integers([bodies.sizes, *others])
        sizes, rest = numbers[: len(pieces)], numbers[len(pieces) :]
        fitting = zip(pieces, bodies.split(sizes), strict=False)
        self._kept = {piece: body for piece, body in fitting if body.numel() < piece.nbytes}
        return {piece: min(size, piece.nbytes) for piece, size in zip(pieces, sizes, strict=True)}, rest

    def write(self, targets: Mapping[Piece, Tensor], read: Reader) -> None:
        """Fill buffers of the measured sizes. If a piece has changed since then, they may decode to wrong values."""
        kept = {piece: self._kept.pop(piece) for piece in targets if piece in self._kept}
        with self._meter.encoding():
            if kept:
                torch._foreach_copy_([targets[piece] for piece in kept], list(kept.values()))
            for batch in batches_of(piece for piece in targets if piece not in kept):
                self._encode_again(dict(zip(batch, read(batch), strict=True)), targets)

    def finish(self, device: torch.device) -> None:
        """Release the memory after the last `write`, before activations peak, unless it belongs to another stream."""
        if gpu.current_stream(device) == self._stream:
            self.clear()

    def clear(self) -> None:
        """Release the memory."""
        self._kept = {}
        self._memory.clear()

    def _encode_again(self, values: Mapping[Piece, Tensor], targets: Mapping[Piece, Tensor]) -> None:
        sources = {piece: lossless.raw_body(new) for piece, new in values.items()}
        if coded := tuple(piece for piece in values if targets[piece].numel() < piece.nbytes):
            sizes = [targets[piece].numel() for piece in coded]
            bodies = lossless.Bodies(targets[coded[0]].new_empty(lossless.Bodies.room_for(sum(sizes))), len(coded))
            self._append(bodies, coded, [values[piece] for piece in coded])
            sources.update(zip(coded, bodies.split(sizes), strict=True))
        torch._foreach_copy_([targets[piece] for piece in sources], list(sources.values()))

    def _append(self, bodies: lossless.Bodies, pieces: Pieces, values: Sequence[Tensor]) -> None:
        lengths = [piece.numel for piece in pieces]
        previous = self._cache.load(pieces, self._rank, values[0].new_empty(sum(lengths)))
        bodies.append(values, previous.split_with_sizes(lengths))


def batches_of(pieces: Iterable[Piece]) -> Iterator[Pieces]:
    """Group pieces into batches of one dtype."""
    by_dtype: dict[torch.dtype, list[Piece]] = {}
    for piece in pieces:
        by_dtype.setdefault(piece.dtype, []).append(piece)
    for alike in by_dtype.values():
        yield from map(tuple, batched(alike, lambda piece: piece.nbytes, BATCH_BYTES))


def to_integers(values: Iterable[Tensor]) -> list[int]:
    """Read scalars and vectors from their device, with at most one host synchronization."""
    tensors = list(values)
    return torch.hstack(tensors).tolist() if tensors else []
