"""Move the state of 1-bit sync that lives outside the optimizer into `optimizer.state` and back.

During training, the pending correction exists only as messages, and the reducer's state is kept per bucket. This
file writes both into the optimizer's state before a save, and the first round after it takes them out again. State that
belongs to buckets rather than parameters goes into the entries of the first parameter.
`state/optimizer_state.py` lists the keys.

Everything is stored for the parameters and buckets of the last round, whichever parameters are trainable by now. The
next round then keeps or drops the same state as in a run that was never saved.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.onebit import second_moment_sync
from decent_opt.algorithms.onebit.exchange import OneBitExchange, bucket_identity
from decent_opt.buckets.compressed import BucketState, cut_alike
from decent_opt.state.last_round import LastRound, are_same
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

    def __init__(self, replica: Replica, exchange: OneBitExchange, last_round: LastRound) -> None:
        self._replica = replica
        self._last_round = last_round
        self._exchange = exchange
        self._all_reduce = exchange.all_reduce

    # -- storing -------------------------------------------------------------------------------------------------

    def store_correction(self, buckets: Sequence[BucketState]) -> None:
        """Decode the pending correction of the last round's buckets into one tensor per parameter."""
        parameters = self._last_round.parameters
        for parameter, entries in zip(parameters.values(), self._entries(parameters), strict=True):
            if PENDING_CORRECTION not in entries:
                entries[PENDING_CORRECTION] = like(parameter, entries[COPY].dtype)
        for state in buckets:
            self._exchange.add_pending(state, self._correction_of(state, parameters))
        self._exchange.pending = {}

    def store_reducer(self, reduced: Sequence[BucketState] | None) -> None:
        """Store the residuals and momentum of this worker's buckets, each concatenated into one tensor.

        Args:
            reduced: the buckets of the last round's parameters that this worker reduces; None if they have no buckets.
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
        stored = (entries.get(PENDING_CORRECTION) for entries in self._entries(self._last_round.parameters))
        return any(correction is not None and correction.any() for correction in stored)

    def is_correction_stored(self) -> bool:
        """Return whether the state holds a pending correction, even a zero one, for all of the last round."""
        return all(PENDING_CORRECTION in entries for entries in self._entries(self._last_round.parameters))

    def restore_correction(self, buckets: Sequence[BucketState], sent: Sequence[BucketState]) -> None:
        """Attach the stored pending correction to those of these buckets that are among the ones that were `sent`."""
        unchanged = set(map(bucket_identity, sent))
        for state in buckets:
            if bucket_identity(state) in unchanged:
                state.corrections = self._correction_of(state, self._replica.mixed)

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
        has_same_parameters = are_same(self._last_round.parameters, self._replica.mixed)
        if stored is not None and not received and has_same_parameters:
            spans = [second_moment_sync.span(pass_index, state.bucket.numel) for state in buckets]
            sizes = list(map(second_moment_sync.nbytes, spans))
            if sum(sizes) == stored.shape[1]:
                for state, both in zip(buckets, stored.split(sizes, dim=1), strict=True):
                    sent, answer = both.to(state.bucket.device, torch.uint8)
                    received.append((state, sent, answer))
        key = bucket_identity if has_same_parameters else id  # Parameters that have moved get new, equal buckets.
        if not {key(state) for state, _, _ in received} <= set(map(key, buckets)):
            received.clear()

    # -- discarding ----------------------------------------------------------------------------------------------

    def discard_correction(self) -> None:
        """Remove the stored pending correction."""
        self._discard(PENDING_CORRECTION)

    def discard_bucket_state(self) -> None:
        """Remove the stored second moments, and the reducer's residuals and momentum."""
        self._discard(MOMENTS, RESIDUALS, RESIDUAL_BUCKETS, VELOCITIES)

    def restart(self) -> None:
        """Discard what an exact average makes obsolete: corrections, residuals and momentum."""
        self.restore_idle()  # it outlasts the average, and the next round may have another first parameter
        self.discard_bucket_state()
        self._discard(JUMPED, PENDING_CORRECTION)
        for entries in self._entries(self._replica.mixed):
            if DRIFT in entries:
                entries[DRIFT].zero_()

    def _discard(self, *keys: str) -> None:
        """Remove these keys from the state of all parameters, including frozen ones."""
        for entries in self._replica.optimizer.state.values():
            for key in keys:
                entries.pop(key, None)

    def _correction_of(self, state: BucketState, parameters: dict[str, Tensor]) -> list[Tensor]:
        """Return the stored correction of a bucket that was cut from these parameters."""
        return cut_alike(state.bucket, [entries.get(PENDING_CORRECTION) for entries in self._entries(parameters)])

    def _entries(self, parameters: dict[str, Tensor]) -> list[dict[str, Any]]:
        return [self._replica.optimizer.state.get(p, {}) for p in parameters.values()]

    def _first_entries(self) -> dict[str, Any]:
        first = next(iter(self._last_round.parameters.values()), None)
        return {} if first is None else self._replica.optimizer.state.get(first, {})


def _sizes(buckets: Sequence[BucketState]) -> list[tuple[int, int]]:
    return [(state.bucket_id, state.bucket.numel) for state in buckets]


def _split_into(kept: dict[int, Tensor], row: Tensor, sizes: dict[int, int], devices: dict[int, torch.device]) -> None:
    """Split a stored row into one tensor per bucket id, provided that the sizes add up."""
    if sum(sizes.values()) == len(row):
        for bucket_id, piece in zip(sizes, row.split(list(sizes.values())), strict=True):
            kept[bucket_id] = piece.to(devices.get(bucket_id, piece.device), copy=True)
