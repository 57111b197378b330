"""Keep the buckets of each fragment of a model from round to round."""

from __future__ import annotations

import operator
from collections.abc import Collection
from fnmatch import fnmatchcase
from itertools import product

from torch import Tensor

from decent_opt.compression import Compressor, Identity
from decent_opt.local_steps.cpd.bucket import BucketState, Mixable, cut
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY, REMAINDER
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import Fragment

_KEYS = (COPY, CONSENSUS_TERM, REMAINDER)


class ModelBuckets:
    """Splits the parameters and their state into buckets, and splits them again when one of the tensors is replaced.

    Args:
        dense: name patterns of the parameters whose differences are sent uncompressed.
        bucket_bytes: the maximum size of the parameters in one bucket.
    """

    def __init__(self, replica: Replica, compressor: Compressor, dense: Collection[str], bucket_bytes: int) -> None:
        self._replica = replica
        self._compressor = compressor
        self._dense = dense
        self._huge: set[str] = set()
        self._bucket_bytes = bucket_bytes
        self._trainable: dict[str, Tensor] = {}
        self._signature: list[object] = []
        self._entries: list[Tensor | None] = []
        self._cache: dict[Fragment, list[BucketState]] = {}

    def follow(self, trainable: dict[str, Tensor]) -> None:
        """Drop the buckets if these parameters or their state have changed. Call this once per round, before `of`."""
        entries = self._entries_of(trainable)
        if trainable is not self._trainable:
            # A parameter that was frozen and unfrozen again since the last call leaves the buckets as they are.
            signature: list[object] = [
                (name, id(p), p.data_ptr(), p.dtype, p.shape, p.stride()) for name, p in trainable.items()
            ]
            if signature != self._signature:
                self._cache = {}
            self._trainable = trainable
            self._signature = signature
        if list(map(id, entries)) != list(map(id, self._entries)):
            self._entries = entries
            self._cache = {}

    def of(self, fragment: Fragment) -> list[BucketState]:
        """Return the buckets of one fragment of the model."""
        fragment = fragment._replace(graph=0)
        if fragment.parts != next(iter(self._cache), fragment).parts:
            self._cache = {}
        if fragment not in self._cache:
            self._cache[fragment] = cut(self.mixables(self._trainable), self._bucket_bytes, fragment)
        return self._cache[fragment]

    def leave_uncompressed(self, names: set[str]) -> None:
        """Treat these parameters like those of `dense`."""
        if names != self._huge:
            self._huge = names
            self._cache = {}

    def restore_entries(self) -> None:
        """Put the tensors that a round has just updated back into the state, if the script has offloaded it since."""
        if all(map(operator.is_, self._entries_of(self._trainable), self._entries)):
            return
        for (parameter, key), entry in zip(product(self._trainable.values(), _KEYS), self._entries, strict=True):
            state = self._replica.optimizer.state.get(parameter, {})
            copy = state.get(key)
            if entry is None or copy is None or copy is entry or entry.device != parameter.device:
                continue
            if (copy.shape, copy.stride(), copy.dtype) == (entry.shape, entry.stride(), entry.dtype):
                state[key] = entry

    def mixables(self, parameters: dict[str, Tensor]) -> list[Mixable]:
        """Return these parameters with their state."""
        state = self._replica.optimizer.state
        return [
            Mixable(p, state[p][COPY], state[p][CONSENSUS_TERM], self._compressor_of(name), state[p].get(REMAINDER))
            for name, p in parameters.items()
        ]

    def _entries_of(self, parameters: dict[str, Tensor]) -> list[Tensor | None]:
        states = self._replica.optimizer.state
        return [entry for p in parameters.values() for entry in map(states.get(p, {}).get, _KEYS)]

    def _compressor_of(self, name: str) -> Compressor:
        is_dense = name in self._huge or any(fnmatchcase(name, pattern) for pattern in self._dense)
        return Identity() if is_dense else self._compressor
