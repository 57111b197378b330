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

from decent_opt.allreduce.sharded.cache import Piece, WeightCache
from decent_opt.allreduce.sharded.group import Operation, ShardGroup
from decent_opt.allreduce.sharded.planned_updates import UNPLANNED, PlannedUpdates, to_integers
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

    def read(self, piece: Piece) -> Tensor:
        """Return this rank's piece as an all-gather would see it now."""
        parts = self._sources[piece]()
        sizes = list(map(Tensor.numel, parts))
        if sum(sizes) > piece.numel:
            starts = accumulate(sizes, sub, initial=piece.start)
            parts = [part[max(0, i) : max(0, i + piece.numel)] for part, i in zip(parts, starts, strict=False)]
            parts = [part for part in parts if part.numel()]
            sizes = list(map(Tensor.numel, parts))
        if len(parts) == 1:
            return parts[0].to(self._device, non_blocking=True).to(piece.dtype)
        values = torch.empty(piece.numel, dtype=piece.dtype, device=self._device)
        torch._foreach_copy_(values.split_with_sizes(sizes), list(parts), non_blocking=True)
        return values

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
        measured = to_integers(updates.measure(piece, self.read(piece)) for piece in changed)
        sizes = {piece: 0 if piece in checksums else UNPLANNED for piece in pieces}
        updates.agree(sizes | dict(zip(changed, measured, strict=True)))

    def _compare_with_cache(self) -> tuple[dict[Piece, int], list[Piece]]:
        """Return the checksums of this rank's pieces that can be planned, and those of them that have changed."""
        pieces = [piece for piece in self._sources if self._can_plan(piece)]
        current = [lossless.checksum(self.read(piece)) for piece in pieces]
        values = to_integers([*current, *(self._cache.checksums[piece] for piece in pieces)])
        checksums = dict(zip(pieces, values[: len(pieces)], strict=True))
        cached = dict(zip(pieces, values[len(pieces) :], strict=True))
        return checksums, [piece for piece in pieces if checksums[piece] != cached[piece]]

    def _can_plan(self, piece: Piece) -> bool:
        is_readable = sum(map(Tensor.numel, self._sources[piece]())) >= piece.start + piece.numel
        return is_readable and all(map(partial(self._cache.has, (piece,)), self._group.owners))
