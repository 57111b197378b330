"""Compare a model's weights once per forward pass, instead of at every all-gather.

    1. the first all-gather of a forward pass reads all of this rank's shards, and finds those that have changed
    2. if any rank has some, their owners measure the differences and announce the sizes
    3. the all-gathers of this pass and of its backward pass follow that plan, and never block the host
    4. at the end of each pass, the hosts verify that they have used the same weights

Step 3 is wrong for a model that edits its weights during a pass, and step 4 can then only raise. A run therefore starts
strict and watches for such edits. If it sees one, it stays strict.

In a regular training loop, the backward pass takes step 4 for its forward pass too, still before the optimizer's step.

Only passes that gather communicate, because ranks may run different numbers of passes on gathered weights.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import sub

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.cache import Piece, Pieces, WeightCache
from decent_opt.allreduce.sharded.differences import batches_of, to_integers
from decent_opt.allreduce.sharded.group import Operation, ShardGroup
from decent_opt.allreduce.sharded.planned_updates import UNPLANNED, PlannedUpdates
from decent_opt.compression import lossless
from decent_opt.errors import Disagreement

STRICT_STEPS = 20  # for training, and as many passes for inference, in which a model may behave differently

Sources = Mapping[Hashable, Callable[[], Sequence[Tensor]]]
"""For a segment's key, a function that returns the flat tensors which the framework would now cast and pack into it."""


class FastPath:
    """Follows the passes of one model, and plans its all-gathers over one group.

    Attributes:
        has_sent: Whether any all-gather has transferred weights since the latest check.
        updates: The number of checks at which some rank had transferred weights. An optimizer step may cause several.
        optimizer_steps: `StepCounter.completed` at this pass. It stays 0 if the script updates its weights by hand.
        has_edits: Whether some rank has edited weights during a pass. The answer is the same on all ranks.
    """

    def __init__(self, group: ShardGroup, cache: WeightCache, updates: PlannedUpdates) -> None:
        self._group = group
        self._cache = cache
        self._updates = updates
        self._sources: dict[Piece, Callable[[], Sequence[Tensor]]] = {}  # in the same order on all ranks
        self._device = torch.device("cpu")
        self._is_in_pass = False
        self._is_training = False
        self._has_gathered = False
        self._is_checked = False  # whether the latest check serves this pass
        self._serves_backward = False  # whether it will serve the next backward pass
        self._expects_backward = False  # whether the latest pass that gathered was a backward pass
        self._watched: dict[Piece, int] = {}  # its checksums, while the run is strict
        self._edits: list[Tensor] = []  # for each watched piece that this pass has gathered, a flag on the device
        self._has_own_edits = False
        self._inference_passes = 0
        self.has_sent = False
        self.updates = 0
        self.optimizer_steps = 0
        self.has_edits = False

    def begin_forward(self, is_training: bool) -> None:
        """Call this on the compute stream, so that the check sees all earlier writes."""
        self._cache.use_current_stream(self._device)
        self._is_in_pass = True
        self._is_training = is_training
        self._has_gathered = False
        self._is_checked = False

    def begin_backward(self) -> None:
        """Reuse the check of the forward pass, unless another backward pass has run since."""
        self.begin_forward(self._is_training)
        self._is_checked = self._serves_backward

    def leave_pass(self) -> None:
        """Make all-gathers strict again. This is not collective, so it is safe after an exception."""
        self._is_in_pass = False

    def forget_check(self) -> None:
        """Keep the next backward pass from reusing the latest check."""
        self._serves_backward = False

    def end_pass(self, is_backward: bool) -> None:
        """Run step 4.

        Raises:
            Disagreement: On all ranks, if a pass has used outdated weights.
        """
        self.leave_pass()
        self._serves_backward &= not is_backward
        self._cache.use_current_stream(self._device)
        self._updates.wait()
        self._has_own_edits |= any(to_integers(self._edits))
        self._edits = []
        can_wait = not self._has_gathered or (self._is_training and self._expects_backward)
        if self._has_gathered:
            self._expects_backward = is_backward
        if can_wait and not is_backward:
            return
        if not self._updates.verify():
            self.has_edits = True
            raise Disagreement(
                "The hosts have used different weights, most likely because the script edited them after "
                "a forward pass began. Set strict_cache=True to compare them at every all-gather."
            )

    def prepare(self, pieces: Sequence[Piece], sources: Sources, device: torch.device) -> bool:
        """Return whether an all-gather may follow the plan. The first call of a pass is collective."""
        if not (self._is_in_pass and sources) or self.has_edits:
            return False
        self._device = device
        self._has_gathered = True
        if not self._is_checked:
            self._is_checked = True
            self._serves_backward = True
            self._check()
        self._sources |= {piece: sources[piece.key] for piece in pieces if piece.key in sources}
        return True

    def watch(self, pieces: Sequence[Piece]) -> None:
        """After an all-gather for which `prepare` returned True, note whether its input has changed since the check."""
        cached = self._cache.checksums
        self._edits += [cached[piece] != self._watched[piece] for piece in pieces if piece in self._watched]

    def read(self, pieces: Pieces) -> list[Tensor]:
        """Return this rank's pieces, which have one dtype, as an all-gather would see them now."""
        parts = {piece: self._parts(piece) for piece in pieces}
        values = {
            piece: first
            for piece, (first, *others) in parts.items()
            if not others and first.dtype == piece.dtype and first.device == self._device
        }
        if packed := [piece for piece in pieces if piece not in values]:
            lengths = [piece.numel for piece in packed]
            buffer = torch.empty(sum(lengths), dtype=packed[0].dtype, device=self._device)
            _pack_(buffer, [part for piece in packed for part in parts[piece]])
            values.update(zip(packed, buffer.split_with_sizes(lengths), strict=True))
        return [values[piece] for piece in pieces]

    def clear(self) -> None:
        """Forget the checksums of a cache that is dropped. The pieces stay, because ranks must agree on them."""
        self._watched = {}

    def _check(self) -> None:
        updates = self._updates
        pieces = list(self._sources)

        # 1.
        checksums, changed = self._compare_with_cache()
        news = len(changed) + len(pieces) - len(checksums)
        # Steps alone could be those of another model's optimizer, so the weights must have changed as often.
        has_few_steps = self._is_training and 0 < self.optimizer_steps < STRICT_STEPS
        flags = [news, self.has_sent, self._is_training, self._has_own_edits, has_few_steps]
        sums = self._group.sum_by_host(Operation.CHECK, flags, len(pieces))
        has_news, has_sent, self._is_training, self.has_edits, has_few_steps = map(any, zip(*sums, strict=True))
        self.has_sent = False
        self.updates += has_sent
        is_early = has_few_steps or (self.updates if self._is_training else self._inference_passes) < STRICT_STEPS
        self._inference_passes += not self._is_training
        self._watched = checksums if is_early else {}
        if is_early or self.has_edits:
            updates.reset()
            return
        if not has_news:
            updates.reset(unchanged=pieces)
            return

        # 2. A piece that some rank cannot read or has not cached stays strict.
        measured, _ = updates.differences.measure(changed, self.read, self._device)
        updates.agree({piece: 0 if piece in checksums else UNPLANNED for piece in pieces} | measured)

    def _compare_with_cache(self) -> tuple[dict[Piece, int], list[Piece]]:
        """Return the checksums of this rank's pieces that can be planned, and those of them that have changed."""
        batches = list(batches_of(filter(self._can_plan, self._sources)))
        pieces = [piece for batch in batches for piece in batch]
        current = [lossless.checksums(self.read(batch)) for batch in batches]
        values = to_integers([*current, *(self._cache.checksums[piece] for piece in pieces)])
        checksums = dict(zip(pieces, values[: len(pieces)], strict=True))
        cached = dict(zip(pieces, values[len(pieces) :], strict=True))
        return checksums, [piece for piece in pieces if checksums[piece] != cached[piece]]

    def _parts(self, piece: Piece) -> Sequence[Tensor]:
        """Return the parts of the framework's tensors that make up a piece."""
        parts = self._sources[piece]()
        sizes = list(map(Tensor.numel, parts))
        if sum(sizes) == piece.numel:
            return parts
        starts = accumulate(sizes, sub, initial=piece.start)
        parts = [part[max(0, i) : max(0, i + piece.numel)] for part, i in zip(parts, starts, strict=False)]
        return [part for part in parts if part.numel()]

    def _can_plan(self, piece: Piece) -> bool:
        is_readable = sum(map(Tensor.numel, self._sources[piece]())) >= piece.start + piece.numel
        return is_readable and all(map(partial(self._cache.has, (piece,)), self._group.owners))


def _pack_(buffer: Tensor, parts: Sequence[Tensor]) -> None:
    """Cast and concatenate tensors, by dtype, because older versions of torch choose one kernel by the first pair."""
    groups: dict[torch.dtype, tuple[list[Tensor], list[Tensor]]] = {}
    for target, part in zip(buffer.split_with_sizes(list(map(Tensor.numel, parts))), parts, strict=True):
        if part.dtype != buffer.dtype:  # A copy that also leaves the CPU would cast there, and block the host.
            part = part.to(buffer.device, non_blocking=True)
        targets, sources = groups.setdefault(part.dtype, ([], []))
        targets.append(target)
        sources.append(part)
    for targets, sources in groups.values():
        torch._foreach_copy_(targets, sources, non_blocking=True)
