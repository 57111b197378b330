"""Reference copies: the public copies that CPD-SGDM computes its compressed differences against.

Each trainable parameter has a copy xhat in the optimizer's state. This module decides whether the copies are valid,
restarts them, and restores parameters from them.
"""

from __future__ import annotations

import logging
from typing import NamedTuple, cast

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.communication.host_copy import HostCopy
from decent_opt.config import DecentConfig
from decent_opt.local_steps.cpd.bucket import restart
from decent_opt.local_steps.cpd.model_buckets import ModelBuckets
from decent_opt.local_steps.state.extremes import with_huge_entries
from decent_opt.local_steps.state.nonfinite import restore_from_copies_
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY
from decent_opt.local_steps.state.param_groups import DRAWS, MATRIX, in_force
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import flatten, not_finite
from decent_opt.replica.transports import Transports, ask_everyone

logger = logging.getLogger(__name__)


class CopyReport(NamedTuple):
    """What a rank tells the others about its copies after a start or a load."""

    valid: bool
    fresh: bool


class ReferenceCopies:
    """Tracks whether the reference copies of all workers are consistent with each other.

    They are not if the state was saved with another mixing matrix or by PD-SGDM, or if the workers started from
    different parameters. The next round is then an exact average, which restarts them.
    """

    def __init__(self, replica: Replica, config: DecentConfig, transports: Transports) -> None:
        self._replica = replica
        self._optimizer = replica.optimizer
        self._shard_owners = transports.shards if config.shard_state else None  # they take exact averages together
        self._valid = True
        self._fresh = False
        self._confirmed = True  # whether all ranks have exchanged their reports
        self._first_checksum: HostCopy | None = None  # of the copies in the first round; compared in the second
        self._draws_agreed = False

    def missing(self, tensors: dict[str, Tensor]) -> list[str]:
        """Return the names of the tensors that have no copy yet."""
        return [name for name, p in tensors.items() if COPY not in self._optimizer.state.get(p, {})]

    def on_load(self, parameters: dict[str, Tensor], matrix: str, fresh: bool) -> None:
        """Check whether the state holds copies of these parameters, made for the matrix with this digest."""
        state = self._optimizer.state
        has_copy = [COPY in state.get(p, {}) for p in parameters.values()]
        # New copies may start from the parameters only while the workers are equal: before the first step.
        self._fresh = not any(has_copy) and (fresh or not state)
        self._valid = self._fresh or (all(has_copy) and in_force(self._optimizer)[MATRIX] == matrix)
        self._confirmed = False
        self._first_checksum = None
        self._draws_agreed = False
        for group in self._optimizer.param_groups:
            group[MATRIX] = matrix

    def restart(self, buckets: ModelBuckets, verified: bool) -> None:
        """Set the copies to the parameters, which are equal on all workers. See `Algorithm.on_synchronized`."""
        state = self._optimizer.state
        restart(
            buckets.mixables({name: p for name, p in self._replica.trainable().items() if COPY in state.get(p, {})})
        )
        self._valid = True
        self._fresh = True
        self._confirmed = verified
        self._first_checksum = None

    def are_usable(self, transport: Transport) -> bool:
        """Return whether all ranks can keep their copies. Collective in the first two rounds after a start or load."""
        if not self._confirmed:
            # All ranks must decide alike, even if only one of them has loaded a state that does not fit.
            own = CopyReport(self._valid, self._fresh) if self._replica.trainable() else None
            answers = ask_everyone(None if own is None else tuple(own), transport, self._shard_owners)
            reports = [CopyReport(*cast("tuple[bool, bool]", answer)) for answer in answers if answer is not None]
            # A fresh rank and a resumed rank hold different copies.
            same_origin = len({report.fresh for report in reports}) <= 1
            self._valid = same_origin and all(report.valid for report in reports)
            self._confirmed = True
            if self._valid and any(report.fresh for report in reports):
                self._first_checksum = HostCopy(self._checksum())
            elif self._valid and transport.size > 1 and self._have_loaded_one_state(transport):
                # The copies are equal too, so they need no consensus term. Their sum with it estimates the average.
                for state in (state for state in self._optimizer.state.values() if CONSENSUS_TERM in state):
                    state[COPY].add_(state[CONSENSUS_TERM])
                    state[CONSENSUS_TERM].zero_()
        elif self._first_checksum is not None:
            checksums = transport.gather(int(self._first_checksum.read()))
            self._first_checksum = None
            equal = len(set(checksums)) == 1
            self._valid = equal if self._shard_owners is None else all(self._shard_owners.gather(equal))
            if not self._valid and transport.rank == 0:
                logger.warning(
                    "The workers started with different parameters, which are now averaged. Check whether weights "
                    "were loaded or initialized differently on each rank after the optimizer was constructed."
                )
        return self._valid

    def agree_on_codec(self, transport: Transport, buckets: ModelBuckets) -> str:
        """Return the generator of random compressors. Collective in the first round after a start or load.

        Receivers must draw the same numbers as the sender, so if loaded states disagree, all ranks follow rank 0.
        They also agree on the parameters that are sent uncompressed because of their huge entries.
        """
        if not self._draws_agreed:
            answers = transport.gather((in_force(self._optimizer)[DRAWS], with_huge_entries(self._replica.trainable())))
            buckets.leave_uncompressed({name for _, names in answers for name in names})
            draws = str(answers[0][0])
            for group in self._optimizer.param_groups:
                group[DRAWS] = draws
            self._draws_agreed = True
        return str(in_force(self._optimizer)[DRAWS])

    def restore_nonfinite(self, self_weight: float) -> list[str]:
        """Restore the non-finite parameters from the copies, and return their names. Synchronizes with the host."""
        trainable = self._replica.trainable()
        flags = not_finite(list(trainable.values())).tolist()
        missing = self.missing(trainable)
        names = [name for name, flag in zip(trainable, flags, strict=True) if flag and name not in missing]
        for name in names:
            restore_from_copies_(self._optimizer, trainable[name], self_weight)
        return names

    def _have_loaded_one_state(self, transport: Transport) -> bool:
        """Return whether all workers have one worker's consensus terms, which would move their average for good."""
        terms = (state[CONSENSUS_TERM] for state in self._optimizer.state.values() if CONSENSUS_TERM in state)
        total = float(sum(term.sum().real.to(self._replica.device) for term in terms))
        is_shared = len(set(transport.gather(total))) == 1 and total != 0  # The workers' own terms sum to zero.
        return is_shared if self._shard_owners is None else any(self._shard_owners.gather(is_shared))

    def _checksum(self) -> Tensor:
        device = self._replica.device
        sums = [torch.zeros((), dtype=torch.int64, device=device)]
        for parameter in self._replica.trainable().values():
            if (copy := self._optimizer.state.get(parameter, {}).get(COPY)) is not None:
                words = flatten(copy)[0].view(torch.int32)
                # Summing two words at a time is 30 times faster. The last word may be left over.
                sums += [words[: len(words) // 2 * 2].view(torch.int64).sum(), words[-1:].sum()]
        return torch.stack([total.to(device) for total in sums]).sum()
