"""Notice that replicas differ, which averaged gradients would never undo.

A comparison is spread over three exchanges of gradients, so that the host waits neither for the device nor the network:

    1. at an exchange that `is_due` selects, each rank starts to compute checksums of its parameters
    2. at the next such exchange, the ranks start to vote on them in the background
    3. one exchange later, they read the result

A rank abstains if its checksums are not ready, or if it has stopped training, as in DDP's `join`. It still takes part
in the vote. Only the comparison after a resume is immediate, and it also covers the optimizers' state.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.communication import DistributedTransport
from decent_opt.communication.votes import maximum
from decent_opt.errors import Disagreement
from decent_opt.replica.checksums import PendingChecksums
from decent_opt.replica.initial_sync import COMPARE_EVERY

logger = logging.getLogger(__name__)

Parameters = Callable[[], dict[str, Tensor]]
"""Returns the parameters that all replicas have, by name, or none to abstain. They may be shards."""

_EXACT = 2**52  # Votes are in float64.


def is_due(exchange: int) -> bool:
    """Return whether replicas are compared at this exchange: at 1, 2, 4, 8 and so on, and then periodically."""
    return exchange.bit_count() == 1 if exchange < COMPARE_EVERY else exchange % COMPARE_EVERY == 0


class _Vote(NamedTuple):
    values: dict[str, float]  # this rank's checksums
    wait: Callable[[], Tensor]


class ReplicaComparison:
    """Warns once if a model's replicas differ, and raises if they have resumed differently.

    Args:
        replicas: Transports that, one after the other, reach the ranks with the same parameters.
        everyone: Likewise for all of the model's ranks.
    """

    def __init__(
        self, parameters: Parameters, replicas: Sequence[DistributedTransport], everyone: Sequence[DistributedTransport]
    ) -> None:
        self._parameters = parameters
        self._replicas = replicas
        self._everyone = everyone
        self._exchanges = 0
        self._started: tuple[int, PendingChecksums] | None = None
        self._vote: tuple[int, _Vote] | None = None
        self._resumed: Sequence[torch.optim.Optimizer] | None = None
        self._has_warned = False

    def note_resume(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Require identical parameters and states at the next exchange. All ranks must call this."""
        self._resumed = optimizers
        self._started = None

    def after_exchange(self) -> None:
        """Count an exchange, and take the steps that are due. Collective.

        Raises:
            Disagreement: On every rank, if the replicas differ at the first exchange after a resume.
        """
        self._exchanges += 1
        if self._resumed is not None:
            self._check_resume(self._resumed)
        if self._vote is not None:
            self._warn_if_different(*self._vote)
            self._vote = None
        # The state of local steps, if the script has loaded one, is averaged only after the first exchange.
        if self._has_warned or self._exchanges == 1 or not is_due(self._exchanges):
            return
        if self._started is not None:
            exchange, pending = self._started
            self._vote = (exchange, self._start_vote(pending.read() if pending.is_ready() else {}))
        self._started = (self._exchanges, _start_checksums(self._parameters()))

    def _warn_if_different(self, exchange: int, vote: _Vote) -> None:
        if (what := self._difference(vote)) is None:
            return
        self._has_warned = True
        if all(transport.rank == 0 for transport in self._replicas):
            logger.warning(
                "The replicas differ in %s at gradient exchange %d, and averaged gradients will not bring them "
                "together. Probably only some hosts have found a checkpoint. Otherwise the script changes weights, "
                "gradients or learning rates on only some ranks, or the hosts' hardware rounds differently.",
                what,
                exchange,
            )

    def _check_resume(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._resumed = None
        parameters = self._parameters()
        states = {
            f"the optimizer's {key} of {name}": value
            for optimizer in optimizers
            for name, parameter in parameters.items()
            for key, value in sorted(optimizer.state.get(parameter, {}).items(), key=lambda item: str(item[0]))
            if isinstance(value, Tensor)
        }
        what = self._difference(self._start_vote(_start_checksums(parameters | states).read()))
        if maximum(self._everyone, [what is not None])[0]:
            raise Disagreement(
                f"All replicas must resume with the same state, got different values of {what or 'other shards'}, "
                "probably because the hosts have files of different saves: keep the checkpoint only on the host that "
                "saved it last, and the others will fetch it."
            )

    def _start_vote(self, checksums: dict[str, int]) -> _Vote:
        """Start to compare a digest of the checksums. This waits only for the ranks of this host. Collective."""
        values = {name: float(checksum % _EXACT) for name, checksum in checksums.items()}
        digest = [float(hash(tuple(values.values())) % _EXACT)] if values else []
        *inside_host, last = self._replicas
        own = maximum(inside_host, [*_with_negatives(digest, 1), len(values)])
        return _Vote(values, last.start_maximum_(torch.tensor(own, dtype=torch.float64, device="cpu")))

    def _difference(self, vote: _Vote) -> str | None:
        """Describe the tensors that differ between the ranks that have not abstained, if any do. Collective."""
        *extremes, count = vote.wait().tolist()
        if not _unequal(extremes):
            return None
        indices = _unequal(maximum(self._replicas, _with_negatives(list(vote.values.values()), int(count))))
        if not indices:  # Some ranks only have further parameters.
            return None
        name = next(iter(list(vote.values)[indices[0] :]), "a parameter")
        return name + (f" and {len(indices) - 1} more" if len(indices) > 1 else "")


def _start_checksums(tensors: dict[str, Any]) -> PendingChecksums:
    """Start the checksums of this rank's parts of the tensors, without those that have no memory of their own."""
    parts = {name: getattr(tensor, "_local_tensor", tensor).data for name, tensor in tensors.items()}
    return PendingChecksums({name: part for name, part in parts.items() if _has_values(part)})


def _has_values(tensor: Tensor) -> bool:
    is_plain = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_meta
    return is_plain and tensor.numel() > 0 and tensor.untyped_storage().nbytes() > 0


def _with_negatives(values: list[float], length: int) -> list[float]:
    """Return the vote whose maximum has both extremes of each value. Missing values do not affect them."""
    padding = [-math.inf] * (length - len(values))
    return [*values, *padding, *(-value for value in values), *padding]


def _unequal(extremes: list[float]) -> list[int]:
    length = len(extremes) // 2
    return [index for index in range(length) if extremes[index] > -extremes[length + index]]
