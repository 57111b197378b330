"""`sparse` for replicas: a low-rank part of each gradient now, and the rest later in slices.

For each matrix, with a period p and a spread k:

    1. carry += gradient
    2. the ranks average the factors L and R of their carries, and carry -= L (own R)^T            `low_rank.py`
    3. gradient = L R^T + a late;  late -= a late,  with a = 2 / (k + 1)
    4. after the backward pass, one of p slices of the carry is quantized, sent and zeroed         `late_transfers.py`
    5. a step later, or two on more than two hosts, late += the mean of those slices

A step waits only for 2, with which vectors and thin matrices travel whole. It keeps the directions of high curvature
fresh, in which a delay would make training oscillate. Step 3 keeps a slice's burst from inflating Adam's second moment.
It has the mean delay and the variance of k equal shares, but needs one buffer whatever p and k were before.

The mean of the carries, the slices in flight and `late` always add up to what no step has got yet, without the loss
scale. The carry is a rank's own. `late` is bit-identical on all ranks, so what one rank knows about a matrix reaches it
only as a flag that travels with L, and that stays on the device:

    used     if no rank has a gradient, DDP ignores the result, so nothing is delivered
    full     otherwise so much of the gradient is zero that it must be masked, and it gets only slices
    dense    otherwise its zeros may be a mask's or a ReLU's, and L R^T fills only those where a slice has had a nonzero
    stale    a rank has discarded gradients that `late` may include, so all ranks zero it
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import batched
from decent_opt.collectives.sparse import low_rank, passes
from decent_opt.collectives.sparse.late_transfers import LateTransfers
from decent_opt.collectives.transfers import Steps, together
from decent_opt.collectives.turns import Turn
from decent_opt.communication import Transport
from decent_opt.communication.side_stream import SideWork
from decent_opt.compression.tiles import Matrix

MAX_ELEMENTS = 2**25  # of a stack, which bounds its float32 copies. A larger matrix is cut into bands of rows.
_DENSE_SHARE = 0.99  # of nonzeros. Terms that cancel leave fewer zeros.
_FULL_SHARE = 0.6  # Pruning usually masks at least a half. Between two ReLUs, a batch of 8 left a tenth of zeros.

Reduce = Callable[[Tensor, Sequence[Matrix], bool], Steps]
"""Replaces matrices of a flat buffer with their means, bit-identical on all ranks. The flag turns quantization off."""


class Schedule(NamedTuple):
    """What applies to the buckets of one exchange.

    Attributes:
        period: With 1, gradients are whole, and get all that is delayed.
        spread: At least 2.
        is_cumulative: Whether a bucket includes the results of this step's earlier backward passes, as in DDP.
    """

    step: int
    period: int
    spread: int
    loss_scale: Tensor | float
    is_cumulative: bool

    @property
    def is_scaled(self) -> bool:
        """Whether the script uses a loss scale."""
        return passes.is_scaled(self.loss_scale)


@dataclass(eq=False)
class _Delayed:
    """The state of one matrix.

    Attributes:
        own: The carry, or None if it is zero.
        if_skipped: The carry that undoes the latest step. Only a loss scaler skips often enough to pay for it.
        rate: The a of the latest step that had slices, on the device.
        step: The latest step that has exchanged the matrix.
        stale_steps: For how many more steps `late` may get slices that this rank has discarded.
    """

    late: Tensor
    basis: Tensor
    rate: Tensor
    own: Tensor | None = None
    if_skipped: Tensor | None = None
    step: int = 0
    turn: int = 0
    stale_steps: int = 0

    @property
    def carry(self) -> Tensor:
        if self.own is None:
            self.own = torch.zeros_like(self.late)
        return self.own

    def begin_step(self, schedule: Schedule) -> None:
        self.if_skipped = self.carry.clone() if schedule.is_scaled else None
        self.stale_steps = max(0, self.stale_steps - 1)


class _Flags(NamedTuple):
    """The flags of a stack's matrices, each of shape (matrices, 1, 1), and true if they are on any rank."""

    is_used: Tensor
    is_full: Tensor
    is_dense: Tensor
    is_stale: Tensor


class _Stack(NamedTuple):
    """Matrices of one shape in one bucket. `is_repeated` if an earlier backward pass of this step had them too."""

    gradients: list[Tensor]
    states: list[_Delayed]
    is_repeated: bool

    @property
    def carries(self) -> list[Tensor]:
        return [state.carry for state in self.states]

    @property
    def lates(self) -> list[Tensor]:
        return [state.late for state in self.states]

    @property
    def bases(self) -> Tensor:
        return torch.stack([state.basis for state in self.states])


class FreshAndLate:
    """The delayed gradients of one all-reduce. All ranks make the same calls, except for `discard`."""

    def __init__(self, reduce: Reduce, transport: Transport, meter: Meter) -> None:
        self.transfers = LateTransfers(transport, meter)
        self._reduce = reduce
        self._meter = meter
        self._lag = 1 if transport.size == 2 else 2  # the steps until a slice arrives
        self._states: dict[Hashable, _Delayed] = {}
        self._due: list[_Delayed] = []
        self._schedule = Schedule(0, 1, 2, 1.0, is_cumulative=False)  # of the latest bucket
        self._is_exact = False
        self._devices: set[torch.device] = set()
        self._launched: dict[torch.device, SideWork] = {}

    def average(
        self,
        buffer: Tensor,
        matrices: Sequence[tuple[Hashable | None, Matrix]],
        schedule: Schedule,
        is_exact: bool,
    ) -> Steps | None:
        """Return the reduction of a bucket, or None if it is that of the plain quantized all-reduce.

        Args:
            matrices: Each with the key that identifies it across steps, or with None if it must not be delayed.
        """
        self.transfers.wait()
        if schedule.period == 1:
            self._on_own_streams(self.transfers.finish)
        elif schedule.step != self._schedule.step:
            self._on_own_streams(self.transfers.receive)
        self._wait_for_own_streams()  # A model's buckets may be on several streams.
        self._schedule = schedule
        self._is_exact = is_exact
        whole: list[Matrix] = []
        delayed: dict[Hashable, Matrix] = {}
        for key, matrix in matrices:
            if key is None or not (bands := _bands(matrix)):
                whole.append(matrix)
                continue
            delayed |= {(key, index, *band[1:], buffer.device): band for index, band in enumerate(bands)}

        if schedule.period == 1:
            held = [(_view(buffer, band), self._states[key]) for key, band in delayed.items() if key in self._states]
            plain = [matrix for _, matrix in matrices]
            return self._catch_up(buffer, plain, held, schedule) if held else None
        if not delayed:
            return None
        stacks = list(self._stacks(buffer, delayed, schedule.step))
        return together([self._average_whole(buffer, whole), self._average_fresh(stacks, schedule)])

    def send_slices(self) -> None:
        """Run step 4. Call it after each backward pass, so that no factor has to queue behind a slice."""
        by_device = defaultdict(list)
        for state in self._due:
            by_device[state.late.device].append(state)
        self._due = []

        def send() -> None:
            for states in by_device.values():
                self.transfers.add(self._average_slices(states, self._schedule.period))
            self.transfers.send()

        self._on_own_streams(send)
        self._wait_for_own_streams()

    def discard(self, is_skipped: bool) -> None:
        """Take back the latest step if all of it was skipped. Otherwise forget all sums, which mix it with others."""
        for state in self._states.values():
            if not (is_skipped and self._schedule.is_scaled):
                state.own = None
                state.stale_steps = self._lag
            elif state.if_skipped is not None and state.step == self._schedule.step:
                state.own = state.if_skipped
            state.if_skipped = None

    def clear(self) -> None:
        """Forget everything, and release the memory."""
        self.transfers.clear()
        self._states.clear()
        self._due.clear()

    # -- the algorithm -------------------------------------------------------------------------------------------

    def _average_fresh(self, stacks: list[_Stack], schedule: Schedule) -> Steps:
        device = stacks[0].gradients[0].device
        # 1.
        with self._computing(device):
            sketches, own_flags = zip(*(_add_to_carry(stack, schedule) for stack in stacks), strict=True)
        # 2.
        reduction, means = self._mean([*sketches, *own_flags])
        yield from reduction
        all_flags = [_Flags(*mean[:, :, None, None].gt(0).unbind(1)) for mean in means[len(stacks) :]]
        lefts = []
        own_rights = []
        with self._computing(device):
            for stack, sketch, flags in zip(stacks, means, all_flags, strict=False):
                lefts.append(low_rank.left_factor(sketch) * flags.is_full)
                dual = low_rank.dual_of(lefts[-1])
                own_rights.append(passes.project_out_(stack.carries, stack.lates, lefts[-1], dual, flags.is_dense))
        reduction, rights = self._mean(own_rights)
        yield from reduction
        # 3.
        with self._computing(device):
            for stack, left, right, flags in zip(stacks, lefts, rights, all_flags, strict=True):
                _deliver(stack, left, right, flags, schedule)
                bases = low_rank.next_basis(left, right, stack.bases)
                for state, basis in zip(stack.states, bases, strict=True):
                    state.basis = basis
                if not stack.is_repeated:
                    self._due += stack.states

    def _average_slices(self, states: list[_Delayed], period: int) -> Steps:
        # 4.
        rows = []
        for state in states:
            due = Turn(state.turn, period, may_halve=True).slice_of(Matrix(0, *state.late.shape))
            rows.append(slice(due.offset // due.columns, due.offset // due.columns + due.rows))
            state.turn += 1
        sums = [state.carry[span] for state, span in zip(states, rows, strict=True)]
        flat, matrices, slices = _concatenated(sums)
        for state, span, values in zip(states, rows, slices, strict=True):
            if state.if_skipped is not None:
                state.if_skipped[span] -= values
        torch._foreach_zero_(sums)
        yield from self._reduce(flat, matrices, self._is_exact)
        # 5.
        flat.nan_to_num_(0, 0, 0)
        torch._foreach_add_([state.late[span] for state, span in zip(states, rows, strict=True)], slices)

    def _catch_up(
        self, buffer: Tensor, matrices: list[Matrix], held: list[tuple[Tensor, _Delayed]], schedule: Schedule
    ) -> Steps:
        """Average whole gradients, together with all that is delayed."""
        used = torch.stack([gradient.any() for gradient, _ in held])
        reduction, (flags,) = self._mean([torch.stack([used.bfloat16(), _stale_flags([one for _, one in held])], 1)])
        for (gradient, state), is_used in zip(held, used, strict=True):
            if state.step != schedule.step or state.if_skipped is None:
                state.begin_step(schedule)
            state.step = schedule.step
            state.stale_steps = 0
            gradient += (state.carry.float() * schedule.loss_scale).mul_(is_used)
            state.carry.masked_fill_(is_used, 0)
        yield from together([self._reduce(buffer, matrices, self._is_exact), reduction])
        for (gradient, state), (is_used, is_stale) in zip(held, flags > 0, strict=True):
            (share,) = passes.take_shares_([state.late], is_used.float(), is_stale)
            if state.if_skipped is not None:
                state.if_skipped += share
            gradient += share.mul_(schedule.loss_scale)

    def _average_whole(self, buffer: Tensor, matrices: list[Matrix]) -> Steps:
        """Average a copy, because the sum inside a host would also overwrite what lies between the matrices."""
        if gradients := [_view(buffer, matrix) for matrix in matrices if matrix.numel]:
            flat, packed, means = _concatenated(gradients)
            yield from self._reduce(flat, packed, self._is_exact)
            torch._foreach_copy_(gradients, means)

    # -- helpers -------------------------------------------------------------------------------------------------

    def _stacks(self, buffer: Tensor, delayed: dict[Hashable, Matrix], step: int) -> Iterator[_Stack]:
        alike = defaultdict(list)
        for key, matrix in delayed.items():
            gradient = _view(buffer, matrix)
            if (state := self._states.get(key)) is None:
                late = torch.zeros_like(gradient, dtype=torch.bfloat16)
                basis = low_rank.first_basis(matrix, buffer.device)
                state = self._states[key] = _Delayed(late, basis, rate=basis.new_zeros(1, 1))
                self._devices.add(buffer.device)
            alike[gradient.shape, state.step == step].append((gradient, state))
            state.step = step
        for (_, is_repeated), pairs in alike.items():
            for batch in batched(pairs, lambda pair: pair[0].numel(), MAX_ELEMENTS):
                yield _Stack([gradient for gradient, _ in batch], [state for _, state in batch], is_repeated)

    def _mean(self, tensors: Sequence[Tensor]) -> tuple[Steps, list[Tensor]]:
        """Return a reduction of bfloat16 tensors without quantization, and the tensors that it fills."""
        flat = torch.cat([tensor.flatten() for tensor in tensors])
        parts = flat.split_with_sizes([tensor.numel() for tensor in tensors])
        means = [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]
        return self._reduce(flat, [Matrix(0, 1, len(flat))], True), means

    def _on_own_streams(self, work: Callable[[], None]) -> None:
        """Run work on slices. Their memory outlasts a call, and is safe to free only on its own stream."""

        def launch(device: torch.device, inner: Callable[[], None]) -> None:
            self._launched[device] = SideWork("late slices", device, inner)

        for device in self._devices:
            work = partial(launch, device, work)
        work()

    def _wait_for_own_streams(self) -> None:
        for work in self._launched.values():
            work.wait()

    @contextmanager
    def _computing(self, device: torch.device) -> Iterator[None]:
        with self._meter.encoding(), torch.autocast(device.type, enabled=False):  # A script may have left it on.
            yield


def _add_to_carry(stack: _Stack, schedule: Schedule) -> tuple[Tensor, Tensor]:
    """Run step 1. Return C V, and this rank's `_Flags` as columns."""
    is_stale = _stale_flags(stack.states)
    for state in stack.states:
        if not stack.is_repeated:
            state.begin_step(schedule)
        elif schedule.is_cumulative:  # The earlier pass's share returns to `late`, or it would wait for another period.
            share = state.late * (state.rate / (1 - state.rate))
            state.late += share
            state.carry.sub_(share)
            if state.if_skipped is not None:
                state.if_skipped -= share
    sketches, counts = passes.add_and_sketch_(stack.carries, stack.gradients, stack.bases, schedule.loss_scale)
    nonzeros, elements = counts.unbind(1)
    flags = [nonzeros > share * elements for share in (0, _FULL_SHARE, _DENSE_SHARE)]
    return sketches.bfloat16(), torch.stack([*flags, is_stale], dim=1)


def _deliver(stack: _Stack, left: Tensor, right: Tensor, flags: _Flags, schedule: Schedule) -> None:
    """Run step 3. If the engine adds up the results of a step's backward passes, only the first gets a share."""
    rates = flags.is_used.float() * (2 / (schedule.spread + 1))
    if stack.is_repeated and not schedule.is_cumulative:
        rates.zero_()
    for state, rate, is_stale in zip(stack.states, rates, flags.is_stale, strict=True):
        state.rate = rate
        if state.if_skipped is not None:
            state.if_skipped += state.late.masked_fill(is_stale, 0) * rate
    factors = left, low_rank.on_grid(right)
    passes.deliver_(stack.gradients, stack.lates, *factors, rates, flags.is_dense, flags.is_stale, schedule.loss_scale)


def _stale_flags(states: list[_Delayed]) -> Tensor:
    flags = states[0].late.new_zeros(len(states))
    for index in (index for index, state in enumerate(states) if state.stale_steps):
        flags[index].fill_(1)
    return flags


@lru_cache(maxsize=4096)
def _bands(matrix: Matrix) -> tuple[Matrix, ...]:
    """Cut a matrix into bands that each fit a stack. Return none if its factors would cost too much."""
    count = max(1, -(-matrix.numel // MAX_ELEMENTS))
    cuts = pairwise(matrix.rows * index // count for index in range(count + 1))
    bands = tuple(Matrix(matrix.offset + first * matrix.columns, stop - first, matrix.columns) for first, stop in cuts)
    return bands if all(map(low_rank.rank_of, bands)) else ()


def _view(buffer: Tensor, matrix: Matrix) -> Tensor:
    return buffer.narrow(0, matrix.offset, matrix.numel).view(matrix.rows, matrix.columns)


def _concatenated(tensors: list[Tensor]) -> tuple[Tensor, list[Matrix], list[Tensor]]:
    """Copy matrices into a flat buffer, and return it with their places and their views."""
    flat = torch.cat([tensor.view(-1) for tensor in tensors])
    offsets = accumulate((tensor.numel() for tensor in tensors), initial=0)
    matrices = [Matrix(offset, *tensor.shape) for offset, tensor in zip(offsets, tensors, strict=False)]
    return flat, matrices, [_view(flat, matrix) for matrix in matrices]
