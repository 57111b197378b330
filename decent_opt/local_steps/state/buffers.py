"""Synchronization of non-optimized tensors: buffers, and parameters that the optimizer does not step.

Most of these tensors never change (position tables, frozen weights). Others change during training (running means,
codebooks, a teacher that tracks its student). The workers detect the latter collectively, by comparing each tensor's
current checksum with its initial one, and average them. Buffers without a meaningful mean are broadcast from rank 0
instead (see `replica/buffer_rules.py`). Tensors with non-finite values are left out of the average.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, cast

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.communication import Transport
from decent_opt.config import BufferRule, short_repr
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.replica import Replica, mixer_of
from decent_opt.replica.bucket import MIXABLE
from decent_opt.replica.buffer_rules import asked_rule, check_patterns, persistent_buffers, rule_by_values
from decent_opt.replica.checksums import Checksums, MemoryRanges, checksums
from decent_opt.replica.collectives import average_, broadcast_
from decent_opt.replica.ddp_ignored import ddp_ignored_tensors
from decent_opt.replica.transports import ask_everyone

logger = logging.getLogger(__name__)

type ShapeAndType = tuple[tuple[int, ...], torch.dtype]
type Mix = Callable[[list[Tensor]], object]
"""A function that overwrites a worker's tensors with a weighted mean over the workers."""

_BUFFER = "buffer "
_PLAIN = (Tensor, torch.nn.Parameter)  # a tensor subclass may not own any memory


class TensorReport(NamedTuple):
    """The metadata about one tensor that a worker shares with the other workers."""

    checksum: int
    layout: ShapeAndType
    changed: bool  # whether it changed since the start
    requires_grad: bool
    has_grad: bool  # whether it has a gradient now or had one at any time since the start
    moved: bool  # whether it was averaged before; if so, it still is, even if all workers are equal now
    averageable: bool


class NonOptimizedTensors:
    """Tracks and synchronizes the tensors of a worker's model that its optimizer does not step.

    Args:
        replica: The parameters that the optimizer does step.
        model: The model. If None, only `buffers` are tracked.
        buffers: The buffers to track when there is no model.
        option: The value of the `buffers` option.

    Attributes:
        intra_node: The transport to the other ranks of this host, if they hold copies of the same replica.
        at_start: The checksum of each tensor, by name, from when the workers were identical.
        is_empty: Whether no worker had non-optimized tensors at the start. If so, rounds skip the comparison.
        rounds: The number of rounds since the algorithm started or last lost a peer.
        trained: The parameters that require a gradient and that `agree` found changed, by name. The value is True if
            the parameter has had a gradient, which means that another optimizer steps it.
    """

    def __init__(
        self,
        replica: Replica,
        model: torch.nn.Module | None,
        buffers: Sequence[Tensor] | Mapping[str, Tensor],
        option: BufferRule | Mapping[str, BufferRule],
    ) -> None:
        self._replica = replica
        self._model = model
        self._explicit_buffers = buffers if isinstance(buffers, Mapping) else {str(i): b for i, b in enumerate(buffers)}
        self._option = option
        self.intra_node: Transport | None = None
        self._rules: dict[str, BufferRule] = {}  # rules for the buffers that training has changed
        self.at_start: dict[str, int] = {}
        self._had_gradient: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._moving: dict[str, ShapeAndType] = {}
        self._warned: set[str] = set()
        self.trained: dict[str, bool] = {}
        self.is_empty = True
        self.rounds = 0
        self._deferred_checksums: Checksums | None = None  # taken in the previous round, to be compared in this one

    def buffers(self) -> list[Tensor]:
        """Return the current buffers. They are looked up on every call because modules may replace them."""
        if self._model is None:
            return list(self._explicit_buffers.values())
        ignored = self._ignored_ids()
        return [buffer for buffer in self._model.buffers() if id(buffer) not in ignored]

    def _ignored_ids(self) -> set[int]:
        return {id(tensor) for tensor in ddp_ignored_tensors(self._model)}

    def fingerprint(self) -> dict[str, str]:
        """Return the properties that must match on all workers before rank 0's values are broadcast.

        Buffer shapes are not included because they may differ, as those of caches do.

        Raises:
            ConfigError: If the `buffers` option names a buffer that does not exist.
        """
        check_patterns(
            self._option, self._explicit_buffers if self._model is None else dict(self._model.named_buffers())
        )
        stepped = {id(p) for p in self._replica.every_parameter().values()} | self._ignored_ids()
        named = [] if self._model is None else self._model.named_parameters()
        rest = {f"parameter {n}": f"shape {tuple(p.shape)}, {p.dtype}" for n, p in named if id(p) not in stepped}
        return rest | {"number of buffers": str(len(self.buffers()))}

    def begin(self, transport: Transport, at_start: dict[str, int] | None = None) -> None:
        """Record the initial checksums. This is a collective call.

        Call it while the workers are identical, before training changes any tensor.

        Args:
            transport: The transport to the other workers.
            at_start: The `at_start` attribute of an earlier run, if the workers resume from copies and may already
                differ.
        """
        now = self._tensors()
        self.at_start = checksums(now) if at_start is None else at_start
        # All workers must reach the same answer because the comparison is collective.
        self.is_empty = not any(ask_everyone(bool(now), transport, self.intra_node))
        for tensor in now.values():
            if tensor.requires_grad and tensor.is_leaf:
                _note_first_gradient(tensor, self._had_gradient)

    def tensors(self) -> list[Tensor]:
        """Return the tensors that `make_equal_` modifies."""
        now = self._tensors()
        return [now[name] for name in self._moving if name in now]

    def look(self, exact: bool, hides: bool) -> Checksums | None:
        """Start computing checksums if they are due, and return the ones to compare in this round, if any.

        Call it in every round and pass the result to `compare`, which may synchronize with the device.

        Tensors that change at all do so early, so the workers compare them in rounds 1, 2, 4, 8, ... and in exact
        averages. With overlapped rounds, checksums are taken only in rounds 1 and 2 and in exact averages. Round 2 is
        needed because a tensor that another optimizer steps after this one has not yet changed in round 1. The
        checksums of these two rounds are compared one round later, when reading them no longer blocks.

        Args:
            exact: Whether this round is an exact average.
            hides: Whether communication overlaps with the following steps.
        """
        self.rounds += 1
        is_due = not self.is_empty and self.rounds.bit_count() == 1 and (self.rounds <= 2 or not hides)
        current = Checksums(self._tensors()) if exact or is_due else None
        previous = self._deferred_checksums
        self._deferred_checksums = None
        if exact or not hides:
            return current
        self._deferred_checksums = current
        return previous if self.rounds > 1 else None

    def compare(self, transport: Transport, looked: Checksums | None, hides: bool) -> None:
        """Run `agree` on the checksums that `look` returned, if it returned any.

        Raises:
            ConfigError: On every rank, if rounds are overlapped and another optimizer steps some parameters.
        """
        if looked is not None:
            self.agree(transport, looked)
        if hides and (others := [name for name, stepped in self.trained.items() if stepped]):
            raise ConfigError(
                "optimizer must hold all trained parameters when rounds overlap with compute, got one without "
                f"{short_repr(others)}. Pass both optimizers: decentralize(model, [first, second])."
            )

    def agree(self, transport: Transport, looked: Checksums | None = None) -> None:
        """Determine which tensors training has changed on any worker. This is a collective call."""
        looked = looked or Checksums(self._tensors())
        sums = looked.read()
        averageable = looked.averageable()
        local_reports = {
            name: TensorReport(
                checksum,
                _shape_and_type(t),
                changed=checksum != self.at_start.get(name),
                requires_grad=t.requires_grad,
                has_grad=t.grad is not None or t in self._had_gradient,
                moved=self._moving.get(name) == _shape_and_type(t),
                averageable=averageable[name],
            )
            for (name, checksum), t in zip(sums.items(), looked.tensors.values(), strict=True)
        }
        gathered = cast("list[dict[str, TensorReport]]", ask_everyone(local_reports, transport, self.intra_node))
        # Reports from other islands arrive as plain tuples.
        all_reports = [{name: TensorReport(*fields) for name, fields in answer.items()} for answer in gathered]
        self._moving = {}
        self.trained = {}
        unsynchronized = list[str]()
        previous_rules = dict(self._rules)
        names = dict.fromkeys(name for answer in all_reports for name in answer)
        buffers = {name.removeprefix(_BUFFER) for name in names if name.startswith(_BUFFER)}
        for name in names:
            reports = [answer[name] for answer in all_reports if name in answer]
            same_layout = len(reports) == len(all_reports) and len({report.layout for report in reports}) == 1
            changed = any(report.changed for report in reports)
            identical = same_layout and len({report.checksum for report in reports}) == 1
            if identical and not any(report.moved for report in reports):
                continue  # identical on all workers
            if (buffer_name := name.removeprefix(_BUFFER)) != name:
                by_values = rule_by_values(buffer_name, any(report.averageable for report in reports), buffers)
                self._rules[name] = self._asked_rule(name) or by_values
            if changed and same_layout and (reports[0].layout[1] in MIXABLE or self._broadcasts(name)):
                self._moving[name] = reports[0].layout
                if any(report.requires_grad for report in reports):
                    self.trained[name] = any(report.has_grad for report in reports)
            else:
                unsynchronized.append(name)
        if transport.rank == 0:
            self._warn_unsynchronized(unsynchronized)
            self._log_rules([name for name, rule in self._rules.items() if previous_rules.get(name) != rule])

    def _log_rules(self, names: list[str]) -> None:
        for rule, what in (("average", "the workers' average"), ("broadcast", "rank 0's value")):
            if found := [n.removeprefix(_BUFFER) for n in names if n in self._moving and self._rules[n] == rule]:
                logger.info("Buffers that change in training are set to %s: %s", what, ", ".join(found))

    def _warn_unsynchronized(self, names: list[str]) -> None:
        new = [name for name in names if name not in self._warned]
        self._warned.update(new)
        if new:
            logger.warning(
                "The workers differ in %s, and each keeps its own values: these tensors cannot be averaged, or "
                "differed from the start",
                _abbreviate(new),
            )

    def make_equal_(self, transport: Transport, bucket_bytes: int) -> None:
        """Average the tensors that `agree` found, or broadcast them from rank 0. This is a collective call."""
        now = self._tensors()
        to_broadcast = [now[name] for name in self._moving if self._broadcasts(name)]
        averaged = [name for name in self._moving if not self._broadcasts(name)]
        for link in (transport, self.intra_node):
            if link is not None:
                broadcast_(link, to_broadcast, bucket_bytes)
                self._mix_(averaged, partial(average_, link, bucket_bytes=bucket_bytes))

    def mix_(self, mix: Mix) -> None:
        """Mix the averaged buffers, and the parameters that another optimizer steps, as part of a round.

        Other tensors, such as a teacher's weights, track the local parameters and are averaged only by `make_equal_`.
        """
        buffers = [n for n in self._moving if n.startswith(_BUFFER) and not self._broadcasts(n)]
        self._mix_([*buffers, *self.trained], mix)

    @torch.no_grad()
    def _mix_(self, names: list[str], mix: Mix) -> None:
        """Replace each named tensor with its weighted mean over the workers on which it is finite.

        x_k <- sum_j w_kj s_j x_j / sum_j w_kj s_j, where s_j is 1 if x_j is finite and 0 otherwise.
        """
        if not names:
            return
        now = self._tensors()
        values = list[Tensor]()
        shares = torch.zeros(len(names), device=self._replica.device)
        own = {name: now[name] for name in names if name in now and _shape_and_type(now[name]) == self._moving[name]}
        for index, name in enumerate(names):
            shape, dtype = self._moving[name]
            # If the tensor's shape has changed since `agree`, this worker sends zeros with a share of 0.
            value = torch.zeros(shape, dtype=torch.promote_types(dtype, torch.float32), device=self._replica.device)
            if name in own:
                local_value = own[name].to(value.device)  # the tensor may be on the CPU
                finite = local_value.isfinite().all()
                shares[index] = finite
                value = torch.where(finite, local_value, value)
            values.append(value)
        mix([*values, shares])
        for name, value, share in zip(names, values, shares, strict=True):
            if name in own:
                own[name].copy_(torch.where(share > 0, value / share, own[name].to(value.device)))

    def _broadcasts(self, name: str) -> bool:
        return self._rules.get(name) == "broadcast"

    def _asked_rule(self, name: str) -> BufferRule | None:
        return asked_rule(self._option, name.removeprefix(_BUFFER)) if name.startswith(_BUFFER) else None

    def _tensors(self) -> dict[str, Tensor]:
        """Return the non-optimized tensors that are in the model's state dict and own their memory, by name."""
        buffers = self._explicit_buffers if self._model is None else persistent_buffers(self._model)
        named = [(f"{_BUFFER}{name}", buffer) for name, buffer in buffers.items()]
        if self._model is not None:
            named += self._model.named_parameters()
        replica = self._replica
        ignored = self._ignored_ids()
        stepped = MemoryRanges(p for p in replica.every_parameter().values() if replica.is_stepped(p))
        return {
            name: tensor
            for name, tensor in named
            if type(tensor) in _PLAIN
            and tensor.layout == torch.strided
            and not tensor.is_meta
            and tensor.numel()
            and tensor not in stepped
            and id(tensor) not in ignored
            and mixer_of(tensor) in (None, replica)
            and self._asked_rule(name) != "local"
        }


def _note_first_gradient(tensor: Tensor, noted: WeakIdKeyDictionary) -> None:
    """Register a one-shot hook that records a tensor's first gradient, which may be cleared before it is checked."""

    def note(tensor: Tensor) -> None:
        noted[tensor] = True
        handle.remove()

    handle = tensor.register_post_accumulate_grad_hook(note)


def _shape_and_type(tensor: Tensor) -> ShapeAndType:
    return tuple(tensor.shape), tensor.dtype


def _abbreviate(names: Sequence[str]) -> str:
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more
