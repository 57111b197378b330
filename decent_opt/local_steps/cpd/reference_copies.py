"""Reference copies: the public copies that CPD-SGDM computes its compressed differences against.

Each trainable parameter has a copy xhat in the optimizer's state. The algorithm holds the three objects of this file:

    ReferenceCopies    decides whether the copies are valid, restarts them, and restores parameters from them
    ModelBuckets       splits the parameters and their copies into buckets
    ErrorMonitor       warns if the copies stop following the parameters
"""

from __future__ import annotations

import logging
import math
import operator
from collections.abc import Collection
from fnmatch import fnmatchcase
from itertools import product
from typing import NamedTuple, cast

import torch
from torch import Tensor

from decent_opt.communication import Transport, global_rank
from decent_opt.communication.host_copy import HostCopy
from decent_opt.communication.hosts import HostTransport
from decent_opt.compression import PHILOX, Compressor, Identity, Key, Layout, Sign, make_compressor
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.local_steps.cpd.bucket import BucketState, Mixable, cut, restart
from decent_opt.local_steps.cpd.fused_ops import has_sign_kernels
from decent_opt.local_steps.cpd.step_size import GrowthGuard
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.local_steps.state.extremes import with_huge_entries
from decent_opt.local_steps.state.nonfinite import restore_from_copies_
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY, REMAINDER
from decent_opt.local_steps.state.param_groups import DRAWS, GAMMA, MATRIX, in_force
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import Fragment, flatten, not_finite
from decent_opt.replica.transports import Transports, ask_everyone

logger = logging.getLogger(__name__)

ROUNDS_BETWEEN_WARNINGS = 200  # a growing error lasts for many rounds and would otherwise flood the log
_KEYS = (COPY, CONSENSUS_TERM, REMAINDER)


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


class ErrorMonitor:
    """Watches ||x - xhat|| relative to ||x||, and warns if it grows."""

    def __init__(self, replica: Replica, compressor: Compressor) -> None:
        self._optimizer = replica.optimizer
        self._compressor = compressor
        self._guard = GrowthGuard()
        self._quiet_until = 0
        self._norms: Tensor | None = None  # ||x - xhat||^2 and ||x||^2, summed over the current pass so far
        self._last_pass: tuple[HostCopy, HostCopy] | None = None  # its norms and learning rate, read a round later

    def observe(self, stats: RoundStats, fragment: Fragment) -> Tensor | None:
        """Add the norms of a round. Return their sum over the model if this completes a pass, else None."""
        if stats.error is None or stats.scale is None:
            return None
        norms = torch.stack([stats.error, stats.scale]).nan_to_num(nan=0.0, posinf=0.0)
        self._norms = norms if fragment.part == 0 or self._norms is None else self._norms + norms
        if not fragment.ends_pass:
            return None
        self._last_pass = HostCopy(self._norms), HostCopy(total_learning_rate(self._optimizer))
        return self._norms

    def warn_if_growing(self, round: int, transport: Transport) -> None:
        """Check the last complete pass, and warn if the error grows."""
        if self._last_pass is None:
            return
        norms, rate = self._last_pass
        error, scale = norms.read().tolist()
        reason = self._guard.update(error, scale, rate.read().item())
        if reason is None or round < self._quiet_until:
            return
        self._quiet_until = round + ROUNDS_BETWEEN_WARNINGS
        logger.warning(
            "rank %d, round %d: the public copies do not track the parameters, and training may diverge: %s. %s.",
            *(global_rank(transport, transport.rank), round, reason, self._advice()),
        )

    def _advice(self) -> str:
        gamma = in_force(self._optimizer)[GAMMA]
        return f"Reduce gamma (it is {gamma:g}, try {gamma / 3:g}), or compress less than {self._compressor.spec}"


def found_nonfinite(stats: RoundStats) -> bool:
    """Return whether encoding found non-finite parameters that have not been handled yet."""
    return stats.norms is not None and not stats.reported and not math.isfinite(stats.norms.read().tolist()[0])


def total_learning_rate(optimizer: torch.optim.Optimizer) -> Tensor:
    """Return the sum of the groups' learning rates, which may be numbers or tensors, as a float64 scalar."""
    total = sum(group["lr"] for group in optimizer.param_groups if group.get("lr") is not None)
    return total.double() if isinstance(total, Tensor) else torch.tensor(total, dtype=torch.float64)


def compressor_for(config: DecentConfig, parameters: dict[str, Tensor]) -> Compressor:
    """Create the configured compressor.

    Raises:
        ConfigError: the compressor is unknown, or a pattern of `dense` matches no parameter.
    """
    compressor = make_compressor(config.compressor)
    for pattern in config.dense:
        if not any(fnmatchcase(name, pattern) for name in parameters):
            raise ConfigError(
                f"dense must match a parameter name, such as {next(iter(parameters))!r}, got {pattern!r}. To use the "
                "model's names, pass model=, or call connect(model=...) on a copied optimizer."
            )
    return compressor


def compile_kernels(compressor: Compressor, device: torch.device) -> None:
    """On an accelerator, compile the compressor's kernels and check them against torch before the first round."""
    if device.type == "cpu":
        return
    x = torch.zeros(64, dtype=torch.float32, device=device)
    layout = Layout.of((64,))
    message = torch.empty(compressor.nbytes(layout, x.dtype), dtype=torch.uint8, device=device)
    compressor.encode(x, layout, message, Key(draws=PHILOX))
    if isinstance(compressor, Sign):
        has_sign_kernels(device)


def check_message_path(config: DecentConfig, transports: Transports) -> None:
    """Raise `ConfigError` if the ranks of a host must share messages that would stay in device memory."""
    if transports.each_holds_all and config.message_path == "device":
        raise ConfigError('message_path must be "host" with hosts and algorithm="cpd", got "device"')


def transport_for_deltas(transports: Transports) -> Transport:
    """Return the transport for compressed differences. The ranks of a host take turns if they send the same."""
    if transports.intra_node is not None and transports.each_holds_all:
        return HostTransport(transports.inter_node, transports.intra_node)
    return transports.inter_node
