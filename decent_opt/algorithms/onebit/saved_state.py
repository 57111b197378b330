"""Move the state of 1-bit sync that lives outside the optimizer into `optimizer.state` and back.

During training, the pending correction exists only as messages, and the reducer's state is kept per bucket. This
file writes both into the optimizer's state before a save, and the first round after it takes them out again. State that
belongs to buckets rather than parameters goes into the entries of the first mixed parameter.
`state/optimizer_state.py` lists the keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.onebit import second_moment_sync
from decent_opt.algorithms.onebit.exchange import OneBitExchange
from decent_opt.buckets.compressed import BucketState, cut_alike
from decent_opt.state.optimizer_state import (
    COPY,
    DRIFT,
    IDLE,
    JUMPED,
    MOMENTS,
    PENDING_CORRECTION,
    RESIDUAL_BUCKETS,
    RESIDUALS,
    VELOCITIES,
    like,
)
from decent_opt.state.replica import Replica


class SavedState:
    """Stores and restores the state of a `OneBitExchange`."""

    def __init__(self, replica: Replica, exchange: OneBitExchange) -> None:
        self._replica = replica
        self._exchange = exchange
        self._all_reduce = exchange.all_reduce

    # -- storing -------------------------------------------------------------------------------------------------

    def store_correction(self, buckets: Sequence[BucketState]) -> None:
        """Decode the pending correction of the last round's buckets into one tensor per parameter."""
        for parameter, entries in zip(self._replica.mixed.values(), self._entries(), strict=True):
            if PENDING_CORRECTION not in entries:
                entries[PENDING_CORRECTION] = like(parameter, entries[COPY].dtype)
        for state in buckets:
            self._exchange.add_pending(state, self._correction_of(state))
        self._exchange.pending = {}

    def store_reducer(self, reduced: Sequence[BucketState] | None) -> None:
        """Store the residuals and momentum of this worker's buckets, each concatenated into one tensor.

        Args:
            reduced: the buckets that this worker reduces now; None if the model has yet to be split into buckets.
        """
        residuals = sorted(self._all_reduce.residuals.items())
        entries = self._first_entries()
        entries[RESIDUALS] = torch.cat([s for _, s in residuals])[None]
        if velocities := self._all_reduce.velocities:
            rows = [velocities[key] if key in velocities else torch.zeros_like(s) for key, s in residuals]
            entries[VELOCITIES] = torch.cat(rows)
        # The layout is stored only if it cannot be derived: before the first pass is complete, or after freezing.
        sizes = [(bucket_id, len(s)) for bucket_id, s in residuals]
        entries.pop(RESIDUAL_BUCKETS, None)
        if reduced is None or sizes != _sizes(reduced):
            entries[RESIDUAL_BUCKETS] = torch.tensor(sizes)

    def store_last_round(self) -> None:
        """Store the second moments that the last round delivered, and the flags of its messages."""
        if received := self._exchange.received_moments:
            device = received[0][1].device
            self._first_entries()[MOMENTS] = torch.cat([torch.stack(both).to(device) for _, *both in received], dim=1)
        if idle := self._all_reduce.idle:
            self._first_entries()[IDLE] = torch.tensor(sorted(idle))
        if self._all_reduce.jumped:
            self._first_entries()[JUMPED] = torch.ones(1)

    # -- restoring -----------------------------------------------------------------------------------------------

    def has_correction(self) -> bool:
        """Return whether the state holds a nonzero pending correction."""
        return any(entries[PENDING_CORRECTION].any() for entries in self._entries() if PENDING_CORRECTION in entries)

    def restore_correction(self, buckets: Sequence[BucketState]) -> None:
        """Attach the stored pending correction, if there is one, to these buckets."""
        if all(PENDING_CORRECTION in entries for entries in self._entries()):
            for state in buckets:
                state.corrections = self._correction_of(state)

    def has_reducer(self) -> bool:
        """Return whether the state holds a reducer's residuals."""
        return RESIDUALS in self._first_entries()

    def restore_reducer(self, reduced: Sequence[BucketState], with_momentum: bool) -> None:
        """Take the stored residuals and momentum out of the state. They are used if their layout is known."""
        entries = self._first_entries()
        residuals = entries.pop(RESIDUALS)
        layout = entries.pop(RESIDUAL_BUCKETS, None)
        velocities = entries.pop(VELOCITIES, None)
        if self._all_reduce.residuals:  # the state was saved, but not loaded
            return
        sizes = dict(_sizes(reduced) if layout is None else layout.tolist())
        devices = {state.bucket_id: state.bucket.device for state in reduced}
        # Earlier releases stored further rows after that of the residuals.
        _split_into(self._all_reduce.residuals, residuals[0], sizes, devices)
        if with_momentum and velocities is not None:
            _split_into(self._all_reduce.velocities, velocities, sizes, devices)

    def restore_idle(self) -> None:
        """Take the stored list of idle buckets out of the state."""
        if (idle := self._first_entries().pop(IDLE, None)) is not None:
            self._all_reduce.idle = set(idle.tolist())

    def restore_jump(self) -> None:
        """Take the stored flag for a jump of the weights out of the state."""
        if self._first_entries().pop(JUMPED, None) is not None:
            self._all_reduce.jumped = True

    def restore_moments(self, buckets: Sequence[BucketState], pass_index: int) -> None:
        """Take the stored second moments out of the state, and drop received ones that are about other buckets."""
        stored = self._first_entries().pop(MOMENTS, None)
        received = self._exchange.received_moments
        if stored is not None and not received:
            spans = [second_moment_sync.span(pass_index, state.bucket.numel) for state in buckets]
            sizes = list(map(second_moment_sync.nbytes, spans))
            if sum(sizes) == stored.shape[1]:
                for state, both in zip(buckets, stored.split(sizes, dim=1), strict=True):
                    sent, answer = both.to(state.bucket.device, torch.uint8)
                    received.append((state, sent, answer))
        if not {id(state) for state, _, _ in received} <= set(map(id, buckets)):
            received.clear()

    # -- discarding ----------------------------------------------------------------------------------------------

    def discard_correction(self) -> None:
        """Remove the stored pending correction."""
        for entries in self._entries():
            entries.pop(PENDING_CORRECTION, None)

    def discard_moments(self) -> None:
        """Remove the stored second moments."""
        self._first_entries().pop(MOMENTS, None)

    def restart(self) -> None:
        """Discard what an exact average makes obsolete: corrections, residuals and momentum."""
        for key in (MOMENTS, RESIDUALS, RESIDUAL_BUCKETS, VELOCITIES, JUMPED):
            self._first_entries().pop(key, None)
        self.discard_correction()
        for entries in self._entries():
            if DRIFT in entries:
                entries[DRIFT].zero_()

    def _correction_of(self, state: BucketState) -> list[Tensor]:
        return cut_alike(state.bucket, [entries[PENDING_CORRECTION] for entries in self._entries()])

    def _entries(self) -> list[dict[str, Any]]:
        """Return the state of each mixed parameter."""
        return [self._replica.optimizer.state.get(p, {}) for p in self._replica.mixed.values()]

    def _first_entries(self) -> dict[str, Any]:
        first = next(iter(self._replica.mixed.values()), None)
        return {} if first is None else self._replica.optimizer.state.get(first, {})


def _sizes(buckets: Sequence[BucketState]) -> list[tuple[int, int]]:
    return [(state.bucket_id, state.bucket.numel) for state in buckets]


def _split_into(kept: dict[int, Tensor], row: Tensor, sizes: dict[int, int], devices: dict[int, torch.device]) -> None:
    """Split a stored row into one tensor per bucket id, provided that the sizes add up."""
    if sum(sizes.values()) == len(row):
        for bucket_id, piece in zip(sizes, row.split(list(sizes.values())), strict=True):
            kept[bucket_id] = piece.to(devices.get(bucket_id, piece.device), copy=True)
