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

With p = 1, a step gets all that is delayed. Once no rank holds anything of a matrix, its state is released.

`passes_reference.py` has the arithmetic of all five steps, and `passes.py` chooses the kernels that replace it.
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
from decent_opt.collectives.transfers import Steps, together
from decent_opt.collectives.turns import Turn
from decent_opt.communication import Transport
from decent_opt.communication.host_copy import HostCopy
from decent_opt.communication.side_stream import SideWork
from decent_opt.compression.tiles import Matrix
from decent_opt.config.shares import MAX_RANK
from decent_opt.native.passes_table import Bucket, Entry, Slice
from decent_opt.sparse import low_rank
from decent_opt.sparse.late_transfers import LateTransfers
from decent_opt.sparse.passes import Passes, passes_for
from decent_opt.sparse.passes_reference import take_share_

MAX_ELEMENTS = 2**25  # A larger matrix is cut into bands of rows, which bounds float32 copies and the kernels' indices.

Reduce = Callable[[Tensor, Sequence[Matrix], bool], Steps]
"""Replaces matrices of a flat buffer with their means, bit-identical on all ranks. The flag turns quantization off."""


class Schedule(NamedTuple):
    """What applies to the buckets of one exchange.

    Attributes:
        period: With 1, gradients are whole, and get all that is delayed.
        spread: At least 2.
        max_rank: The highest rank of any matrix's factors, from 1 to 4. It may change between steps.
    """

    step: int
    period: int
    spread: int
    loss_scale: Tensor | float
    max_rank: int = MAX_RANK

    @property
    def is_scaled(self) -> bool:
        """Whether the script uses a loss scale."""
        return isinstance(self.loss_scale, Tensor) or self.loss_scale != 1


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

    rank: int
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
        """Count a step. The caller then copies the carry to `if_skipped`, if there is one."""
        if not schedule.is_scaled:
            self.if_skipped = None
        elif self.if_skipped is None:
            self.if_skipped = torch.empty_like(self.late)
        self.step = schedule.step
        self.stale_steps = max(0, self.stale_steps - 1)


class FreshAndLate:
    """The delayed gradients of one all-reduce. All ranks make the same calls, except for `discard`."""

    def __init__(self, reduce: Reduce, transport: Transport, meter: Meter) -> None:
        self.transfers = LateTransfers(transport, meter)
        self._reduce = reduce
        self._meter = meter
        self._lag = 1 if transport.size == 2 else 2  # the steps until a slice arrives
        self._states: dict[Hashable, _Delayed] = {}
        self._unfinished: set[_Delayed] = set()  # between steps 1 and 3
        self._due: list[_Delayed] = []
        self._caught_up: list[tuple[list[Hashable], HostCopy]] = []  # in this step, with which were held before it
        self._schedule = Schedule(0, 1, 2, 1.0)  # of the latest bucket
        self._is_exact = False
        self._passes: dict[torch.device, Passes] = {}  # of the latest bucket on each device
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
        if schedule.period > 1:
            self._caught_up.clear()
        elif schedule.step != self._schedule.step:
            self._release_empty()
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
            held = {key: band for key, band in delayed.items() if key in self._states}
            plain = [matrix for _, matrix in matrices]
            return self._catch_up(buffer, plain, held, schedule) if held else None
        if not delayed:
            return None
        return together([self._average_whole(buffer, whole), self._average_fresh(buffer, delayed, schedule)])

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
        self._unfinished.clear()
        self._due.clear()
        self._caught_up.clear()

    # -- the algorithm -------------------------------------------------------------------------------------------

    def _average_fresh(self, buffer: Tensor, delayed: dict[Hashable, Matrix], schedule: Schedule) -> Steps:
        passes = self._passes[buffer.device] = passes_for(buffer.device, buffer.dtype)
        states = [self._state_of(key, matrix, buffer.device) for key, matrix in delayed.items()]
        while not self._unfinished.isdisjoint(states):  # A layer that runs twice in a pass may still be queued.
            yield [], []
        due = [state for state in states if state.step != schedule.step]
        entries = [_enter(state, matrix, schedule) for state, matrix in zip(states, delayed.values(), strict=True)]
        bucket = Bucket(buffer, entries, 2 / (schedule.spread + 1), schedule.loss_scale, False)
        self._unfinished.update(states)
        try:
            # 1.
            with self._computing(buffer.device):
                passes.add_and_sketch_(bucket)
            # 2.
            yield from self._mean(bucket.sketches)
            with self._computing(buffer.device):
                passes.project_(bucket)
            yield from self._mean(bucket.rights)
            # 3.
            with self._computing(buffer.device):
                passes.deliver_(bucket)
        finally:  # A script may continue after it has run out of memory.
            self._unfinished.difference_update(states)
        self._due += due

    def _average_slices(self, states: list[_Delayed], period: int) -> Steps:
        # 4.
        slices = []
        shapes = []
        for state in states:
            due = _slice_of(*state.late.shape, state.turn, period)
            slices.append(Slice(due.offset, due.offset + due.numel, state.carry, state.if_skipped))
            shapes.append(due)
            state.turn += 1
        flat = states[0].late.new_empty(sum(shape.numel for shape in shapes))
        passes = self._passes[flat.device]
        passes.take_slices_(slices, flat)
        slices = [Slice(one.start, one.stop, state.late) for one, state in zip(slices, states, strict=True)]
        yield from self._reduce(flat, _packed(shapes), self._is_exact)
        # 5.
        passes.add_slices_(slices, flat)

    def _catch_up(
        self, buffer: Tensor, matrices: list[Matrix], delayed: dict[Hashable, Matrix], schedule: Schedule
    ) -> Steps:
        """Average whole gradients, together with all that is delayed."""
        held = [(_view(buffer, matrix), self._states[key]) for key, matrix in delayed.items()]
        used = torch.stack([gradient.any() for gradient, _ in held])
        filled = torch.stack([state.carry.any() | state.late.any() for _, state in held])
        flags = torch.stack([used, torch.zeros_like(used), filled], 1).bfloat16()
        for (gradient, state), is_used, (_, is_stale, is_held) in zip(held, used, flags, strict=True):
            if state.stale_steps:
                is_stale.fill_(1)
            if state.step == schedule.step:  # A skip would bring back what an earlier pass has delivered.
                is_held.fill_(1)
            if state.step != schedule.step or state.if_skipped is None:
                state.begin_step(schedule)
                if state.if_skipped is not None:
                    state.if_skipped.copy_(state.carry)
            state.stale_steps = 0
            gradient += (state.carry.float() * schedule.loss_scale).mul_(is_used)
            state.carry.masked_fill_(is_used, 0)
        yield from together([self._reduce(buffer, matrices, self._is_exact), self._mean(flags.view(-1))])
        for (gradient, state), (is_used, is_stale, _) in zip(held, flags > 0, strict=True):
            share = take_share_(state.late, is_used.float(), is_stale)
            if state.if_skipped is not None:
                state.if_skipped += share
            gradient += share.mul_(schedule.loss_scale)
        self._caught_up.append((list(delayed), HostCopy(flags[:, 2] > 0)))

    def _release_empty(self) -> None:
        """Forget the matrices that were empty on all ranks before the previous step. It waits only for that step."""
        while self._caught_up:
            keys, are_held = self._caught_up.pop()
            for key, is_held in zip(keys, are_held.read().tolist(), strict=True):
                if not is_held:
                    self._states.pop(key, None)

    def _average_whole(self, buffer: Tensor, matrices: list[Matrix]) -> Steps:
        """Average a copy if anything lies between the matrices, because the sum inside a host would overwrite it."""
        if not (matrices := [matrix for matrix in matrices if matrix.numel]):
            return
        sizes = [matrix.numel for matrix in matrices]
        if all(one.offset + one.numel == following.offset for one, following in pairwise(matrices)):
            yield from self._reduce(buffer.narrow(0, matrices[0].offset, sum(sizes)), _packed(matrices), self._is_exact)
            return
        gradients = [buffer.narrow(0, matrix.offset, matrix.numel) for matrix in matrices]
        flat = torch.cat(gradients)
        yield from self._reduce(flat, _packed(matrices), self._is_exact)
        torch._foreach_copy_(gradients, flat.split_with_sizes(sizes))

    # -- helpers -------------------------------------------------------------------------------------------------

    def _state_of(self, key: Hashable, matrix: Matrix, device: torch.device) -> _Delayed:
        if (state := self._states.get(key)) is None:
            late = torch.zeros(matrix.rows, matrix.columns, dtype=torch.bfloat16, device=device)
            basis = low_rank.first_basis(matrix, device)
            state = self._states[key] = _Delayed(low_rank.rank_of(matrix), late, basis, rate=basis.new_zeros(()))
        return state

    def _mean(self, flat: Tensor) -> Steps:
        """Return a reduction without quantization."""
        return self._reduce(flat, [Matrix(0, 1, len(flat))], True)

    def _on_own_streams(self, work: Callable[[], None]) -> None:
        """Run work on slices. Their memory outlasts a call, and is safe to free only on its own stream."""

        def launch(device: torch.device, inner: Callable[[], None]) -> None:
            self._launched[device] = SideWork("late slices", device, inner)

        for device in self._passes:
            work = partial(launch, device, work)
        work()

    def _wait_for_own_streams(self) -> None:
        for work in self._launched.values():
            work.wait()

    @contextmanager
    def _computing(self, device: torch.device) -> Iterator[None]:
        with self._meter.encoding(), torch.autocast(device.type, enabled=False):  # A script may have left it on.
            yield


@lru_cache(maxsize=4096)
def factor_entries(matrices: tuple[Matrix, ...]) -> int:
    """Return the elements in the factors of a bucket, if `max_rank` does not limit them."""
    return sum(low_rank.rank_of(band) * (band.rows + band.columns) for matrix in matrices for band in _bands(matrix))


def _enter(state: _Delayed, matrix: Matrix, schedule: Schedule) -> Entry:
    """Begin the matrix's step, unless an earlier backward pass has, and return what the passes need of it."""
    is_stale = state.stale_steps > 0
    is_repeated = state.step == schedule.step
    if not is_repeated:
        state.begin_step(schedule)
    tensors = state.carry, state.late, state.if_skipped, state.basis, state.rate
    return Entry(matrix.offset, min(state.rank, schedule.max_rank), is_stale, is_repeated, *tensors)


@lru_cache(maxsize=4096)
def _slice_of(rows: int, columns: int, turn: int, period: int) -> Matrix:
    return Turn(turn, period, may_halve=True).slice_of(Matrix(0, rows, columns))


@lru_cache(maxsize=4096)
def _bands(matrix: Matrix) -> tuple[Matrix, ...]:
    """Cut a matrix into bands of about `MAX_ELEMENTS` at most. Return none if its factors would cost too much."""
    count = max(1, -(-matrix.numel // MAX_ELEMENTS))
    cuts = pairwise(matrix.rows * index // count for index in range(count + 1))
    bands = tuple(Matrix(matrix.offset + first * matrix.columns, stop - first, matrix.columns) for first, stop in cuts)
    return bands if all(map(low_rank.rank_of, bands)) else ()


def _view(buffer: Tensor, matrix: Matrix) -> Tensor:
    return buffer.narrow(0, matrix.offset, matrix.numel).view(matrix.rows, matrix.columns)


def _packed(matrices: list[Matrix]) -> list[Matrix]:
    """Return the places of matrices that follow each other in a flat buffer."""
    offsets = accumulate((matrix.numel for matrix in matrices), initial=0)
    return [Matrix(offset, rows, columns) for offset, (_, rows, columns) in zip(offsets, matrices, strict=False)]
