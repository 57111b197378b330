"""`sparse` for replicas: a low-rank part of each gradient now, and the rest later in slices.

The buckets of a backward pass wait until it ends. Then, for each matrix G, with a period p:

    1. the ranks average the sketch G V, and look whether the step is ordinary                     `look.py`
    2. if not, or if G is masked, they average it whole, and leave what is delayed alone
    3. otherwise they average the factor R, and carry += G - L (own R)^T                           `low_rank.py`
    4. gradient = L R^T + late / k;  late -= late / k,  where k shares of a row's slice are left
    5. one of p slices of the carry is quantized, sent and zeroed                                  `late_transfers.py`
    6. a step later, or two on more than two hosts, late += the mean of those slices

Nothing is stored before the look, so there is nothing to undo. A step waits only for 1 and 3, and vectors and thin
matrices travel whole with 1. The factors keep the directions of high curvature fresh, in which a delay would make
training oscillate. Step 4 keeps a slice's burst from inflating Adam's second moment.

The mean of the carries, the slices in flight and `late` add up to what no step has got yet, without the loss scale. The
carry is a rank's own, and `late` is bit-identical on all ranks. With p = 1, an ordinary step gets all that is delayed.

`passes_reference.py` has the arithmetic, and `passes.py` chooses the kernels that replace it.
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
from decent_opt.collectives.transfers import MAX_COPIED_BYTES, Steps, TransferQueue, together
from decent_opt.collectives.turns import Turn
from decent_opt.communication import DistributedTransport, Transport
from decent_opt.communication.host_copy import HostCopy
from decent_opt.communication.side_stream import SideWork
from decent_opt.compression.tiles import Matrix
from decent_opt.config.shares import MAX_RANK, most_slices, spread_for
from decent_opt.errors import ConfigError
from decent_opt.native.passes_table import Entry, Group, Slice
from decent_opt.sparse import look, low_rank
from decent_opt.sparse.late_transfers import LateTransfers
from decent_opt.sparse.passes import Passes, passes_for
from decent_opt.sparse.regularity import SHORTEST_SERIES, Regularity

MAX_ELEMENTS = 2**25  # A larger matrix is cut into bands of rows, which bounds float32 copies and the kernels' indices.

Reduce = Callable[[Tensor, Sequence[Matrix], int | None], Steps]
"""Replaces matrices of a flat buffer with their means at so many bits, or exactly. All ranks get the same bits."""


class Replicas(NamedTuple):
    """What an all-reduce offers.

    Attributes:
        transport: The connection between its workers.
        ranks: The number of ranks whose gradients it averages.
    """

    reduce: Reduce
    queue: TransferQueue
    transport: Transport
    ranks: int
    meter: Meter


class Schedule(NamedTuple):
    """What applies to the buckets of one exchange.

    Attributes:
        period: With 1, gradients are whole, and get all that is delayed.
        bits, whole_bits: Those of slices and of whole gradients. None turns quantization off.
        max_rank: The highest rank of any matrix's factors, from 1 to 4. It may change between steps.
        is_preset: Whether the period must start small again in a new run.
        needs_norms: Whether the ranks look even if the period is 1, because slices may follow.
    """

    step: int
    period: int
    bits: int | None
    whole_bits: int | None
    loss_scale: Tensor | float = 1.0
    max_rank: int = MAX_RANK
    is_sharded: bool = False
    is_preset: bool = False
    needs_norms: bool = False


class _Waiting(NamedTuple):
    """A gradient that may be sliced, and its bands by their keys."""

    gradient: Tensor
    bands: dict[Hashable, Tensor]


@dataclass(eq=False)
class _Delayed:
    """What is delayed of one band."""

    carry: Tensor
    late: Tensor
    turn: int = 0


class FreshAndLate:
    """The delayed gradients of one all-reduce. All ranks make the same calls.

    Args:
        explain: Receives the name of a reason why gradients are whole.
    """

    def __init__(self, replicas: Replicas, regularity: Regularity, explain: Callable[[str], None]) -> None:
        self.transfers = LateTransfers(replicas.transport, replicas.meter)
        self._replicas = replicas
        self._regularity = regularity
        self._on_reason = explain
        self._norms = look.UsualNorms()
        self._bases: dict[Hashable, Tensor] = {}
        self._delayed: dict[Hashable, _Delayed] = {}
        self._first_step = 0  # of the run, if it has restarted
        self._counted = regularity.restarts, regularity.discards  # at the latest look
        # The current exchange.
        self._exchange = -1
        self._schedule = Schedule(0, 1, None, None)
        self._keys: set[Hashable] = set()
        self._has_received = False
        self._thin_excess = 0  # the elements of matrices that are too thin to slice, minus those of the others
        self._due: dict[torch.device, list[_Delayed]] = defaultdict(list)
        # The buckets that wait for `finish`.
        self._waiting: list[_Waiting] = []
        self._whole: list[tuple[Tensor, Matrix]] = []
        self._callbacks: list[Callable[[], object]] = []
        self._copied_bytes = 0
        self._passes: dict[torch.device, Passes] = {}
        self._launched: dict[torch.device, SideWork] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a bucket waits for `finish`."""
        return bool(self._waiting)

    def add(self, buffer: Tensor, matrices: Sequence[tuple[Hashable | None, Matrix]], schedule: Schedule) -> bool:
        """Let a bucket wait for `finish`, or return False if the caller must average it whole.

        Args:
            matrices: Each with the key that identifies it across steps, or with None if it must not be delayed.
        """
        if self._exchange != self._regularity.exchange:
            self._exchange = self._regularity.exchange
            self._keys.clear()
            self._has_received = False
            self._thin_excess = 0
        self._schedule = schedule
        if schedule.period == 1 and not (self._delayed or schedule.needs_norms):
            return False
        waiting = []
        whole = []
        for key, matrix in matrices:
            bands = _bands(matrix) if key is not None else ()
            self._thin_excess += -matrix.numel if bands else matrix.numel * (key is not None and matrix.quantized)
            keyed: dict[Hashable, Tensor] = {
                (key, index, *band[1:], buffer.device): _view(buffer, band) for index, band in enumerate(bands)
            }
            # A layer that runs twice may be reduced twice in one pass.
            if keyed and self._keys.isdisjoint(keyed):
                self._keys.update(keyed)
                waiting.append(_Waiting(_view(buffer, matrix), keyed))
            elif matrix.numel:
                whole.append((buffer.narrow(0, matrix.offset, matrix.numel), matrix))
        if not waiting:
            return False
        if self._waiting and self._waiting[0].gradient.device != buffer.device:
            self.finish()
        self._waiting += waiting
        self._whole += whole
        return True

    def then(self, callback: Callable[[], object], copied_bytes: int) -> None:
        """Call a function when the bucket that was just added is complete. Its copy takes so many bytes until then."""
        self._callbacks.append(callback)
        self._copied_bytes += copied_bytes
        if self._copied_bytes >= MAX_COPIED_BYTES:
            self.finish()

    def finish(self) -> None:
        """Run steps 1 to 4 for the buckets that wait. This waits for a GPU."""
        waiting, whole, callbacks = self._waiting, self._whole, self._callbacks
        self._waiting, self._whole, self._callbacks = [], [], []
        self._copied_bytes = 0
        if not waiting:
            return
        device = waiting[0].gradient.device
        if device.type == "cuda" and torch.cuda.is_current_stream_capturing():
            raise ConfigError("The backward pass must stay outside CUDA graphs with sparse, got a capture.")
        self._receive_slices()
        for dtype in dict.fromkeys(one.gradient.dtype for one in waiting):
            self._average([one for one in waiting if one.gradient.dtype == dtype], whole)
            whole = []
        for callback in callbacks:
            callback()

    def send_slices(self) -> None:
        """Run step 5. Call it at the end of an exchange, so that no factor has to queue behind a slice."""
        if self._thin_excess > 0:
            self._explain("thin")
        due, self._due = self._due, defaultdict(list)

        def send() -> None:
            for states in due.values():
                self.transfers.add(self._average_slices(states, self._period))
            self.transfers.send()

        self._on_own_streams(send)

    def free_link(self) -> None:
        """Wait for the slices in flight, unless the transport can carry other messages beside them."""
        if not isinstance(self._replicas.transport, DistributedTransport):
            self.transfers.wait()

    def clear(self) -> None:
        """Forget what is delayed, and release its memory."""
        self.transfers.clear()
        self._delayed.clear()
        self._due.clear()

    # -- the algorithm -------------------------------------------------------------------------------------------

    def _average(self, waiting: list[_Waiting], whole: list[tuple[Tensor, Matrix]]) -> None:
        schedule = self._schedule
        bands = {key: band for one in waiting for key, band in one.bands.items()}
        keys = list(bands)
        device = waiting[0].gradient.device
        passes = self._passes[device] = passes_for(device, waiting[0].gradient.dtype)

        # 1.
        group = Group([self._entry(key, band) for key, band in bands.items()], schedule.loss_scale)
        with self._computing(device):
            passes.sketch_(group)
            table = look.own_table(group, self._own_flags(), [gradient for gradient, _ in whole])
        self._run(device, self._mean(group.sketches), self._mean(table), *self._average_packed(whole))
        flags, seen = look.read(HostCopy(table).read(), self._replicas.ranks)
        is_ordinary = self._judge(flags, keys, seen)
        seen_of = dict(zip(keys, seen, strict=True))

        # 2.
        sliced: set[Hashable] = set()
        for one in waiting:
            used = [key for key in one.bands if seen_of[key].is_used]
            is_masked = any(seen_of[key].is_masked for key in used)
            may_delay = is_ordinary and not is_masked and all(key in self._norms for key in used)
            if may_delay and self._period > 1:
                sliced.update(used)
            elif used:
                self._enqueue_whole(one, used if may_delay else [])
            if is_ordinary and is_masked:
                self._explain("mask")
        self._norms.update(keys, seen)
        self._replicas.queue.finish()
        if not sliced:
            return

        # 3.
        pairs = enumerate(zip(keys, group.entries, strict=True))
        group = group.narrowed({index: self._with_state(key, entry) for index, (key, entry) in pairs if key in sliced})
        with self._computing(device):
            passes.project_(group)
        self._run(device, self._mean(group.rights))
        # 4.
        with self._computing(device):
            passes.deliver_(group, spread_for(self._period, schedule.is_sharded, schedule.is_preset))
        self._due[device] += (self._delayed[key] for key in keys if key in sliced)
        self._regularity.has_sliced = True

    def _judge(self, flags: look.Flags, keys: list[Hashable], seen: list[look.Seen]) -> bool:
        """Drop what the script has made obsolete, and return whether the step is ordinary."""
        if flags.has_restarted:
            self._first_step = self._schedule.step
            self._norms.clear()
            self._explain("restart")
        if flags.has_restarted or not flags.has_applied_all:
            self.clear()
        is_outlier = self._norms.is_outlier(keys, seen)
        self._regularity.has_looked = True
        self._regularity.has_outlier |= is_outlier
        if is_outlier:
            self._explain("outlier")
        elif flags.is_irregular and self._schedule.step > self._first_step + SHORTEST_SERIES:
            self._explain("irregular")
        return not (is_outlier or flags.is_irregular)

    def _enqueue_whole(self, waiting: _Waiting, catching_up: list[Hashable]) -> None:
        """Queue the mean of a whole gradient. The bands with these keys also get all that is delayed of them."""
        scale = self._schedule.loss_scale
        held = [(waiting.bands[key], self._delayed.pop(key)) for key in catching_up if key in self._delayed]
        if held:
            self._on_own_streams(self.transfers.finish)

        def steps() -> Steps:
            for band, state in held:
                band += state.carry.float().mul_(scale)
            yield from self._replicas.reduce(gradient.view(-1), [Matrix(0, *gradient.shape)], bits)
            for band, state in held:
                band += state.late.float().mul_(scale)

        gradient = waiting.gradient
        bits = self._schedule.whole_bits
        self._replicas.queue.add(steps(), gradient.numel() * (bits or 8 * gradient.itemsize) // 8, gradient.device)
        self._replicas.queue.send_if_due()

    def _average_slices(self, states: list[_Delayed], period: int) -> Steps:
        # 5.
        shapes = [_slice_of(*state.late.shape, state.turn, period) for state in states]
        spans = [(shape.offset, shape.offset + shape.numel) for shape in shapes]
        for state in states:
            state.turn += 1
        flat = states[0].late.new_empty(sum(shape.numel for shape in shapes))
        passes = self._passes[flat.device]
        passes.take_slices_([Slice(*span, state.carry) for span, state in zip(spans, states, strict=True)], flat)
        yield from self._replicas.reduce(flat, _packed(shapes), self._schedule.bits)
        # 6.
        passes.add_slices_([Slice(*span, state.late) for span, state in zip(spans, states, strict=True)], flat)

    def _average_packed(self, whole: list[tuple[Tensor, Matrix]]) -> Iterator[Steps]:
        """Yield the reductions of gradients that are never sliced, as one copy for each dtype."""

        def steps(gradients: list[Tensor], matrices: list[Matrix]) -> Steps:
            flat = torch.cat(gradients)
            yield from self._replicas.reduce(flat, _packed(matrices), self._schedule.whole_bits)
            torch._foreach_copy_(gradients, flat.split_with_sizes([matrix.numel for matrix in matrices]))

        for dtype in dict.fromkeys(gradient.dtype for gradient, _ in whole):
            pairs = [pair for pair in whole if pair[0].dtype == dtype]
            yield steps([gradient for gradient, _ in pairs], [matrix for _, matrix in pairs])

    # -- helpers -------------------------------------------------------------------------------------------------

    @property
    def _period(self) -> int:
        schedule = self._schedule
        if not (schedule.is_preset and self._first_step):
            return schedule.period
        return min(schedule.period, most_slices(0.0, schedule.step - self._first_step, schedule.is_sharded))

    def _explain(self, reason: str) -> None:
        if self._schedule.period > 1:  # Otherwise they would be whole anyway.
            self._on_reason(reason)

    def _own_flags(self) -> look.Flags:
        regularity = self._regularity
        restarts, discards = self._counted
        self._counted = regularity.restarts, regularity.discards
        return look.Flags(not regularity.is_regular, regularity.restarts > restarts, regularity.discards == discards)

    def _entry(self, key: Hashable, band: Tensor) -> Entry:
        matrix = Matrix(0, *band.shape)
        if key not in self._bases:
            self._bases[key] = low_rank.first_basis(matrix, band.device)
        return Entry(band, min(low_rank.rank_of(matrix), self._schedule.max_rank), self._bases[key])

    def _with_state(self, key: Hashable, entry: Entry) -> Entry:
        if (state := self._delayed.get(key)) is None:
            carry = torch.zeros_like(entry.gradient, dtype=torch.bfloat16)
            state = self._delayed[key] = _Delayed(carry, torch.zeros_like(carry))
        lag = 1 if self._replicas.transport.size == 2 else 2  # the steps until a slice arrives
        latest, slices, _ = _turn_of(*state.late.shape, state.turn - lag, self._period)
        return entry._replace(carry=state.carry, late=state.late, slices=slices, latest=latest)

    def _mean(self, flat: Tensor) -> Steps:
        return self._replicas.reduce(flat, [Matrix(0, 1, len(flat))], None)

    def _run(self, device: torch.device, *reductions: Steps) -> None:
        self._replicas.queue.add(together(reductions), 0, device)
        self._replicas.queue.finish()

    def _receive_slices(self) -> None:
        if not self._has_received:
            self._has_received = True
            self._on_own_streams(self.transfers.receive)
        for work in self._launched.values():  # A model's buckets may be on several streams.
            work.wait()

    def _on_own_streams(self, work: Callable[[], None]) -> None:
        """Run work on slices. Their memory outlasts a call, and is safe to free only on its own stream."""

        def launch(device: torch.device, inner: Callable[[], None]) -> None:
            self._launched[device] = SideWork("late slices", device, inner)

        for device in self._passes:
            work = partial(launch, device, work)
        work()
        for launched in self._launched.values():
            launched.wait()

    @contextmanager
    def _computing(self, device: torch.device) -> Iterator[None]:
        with self._replicas.meter.encoding(), torch.autocast(device.type, enabled=False):  # A script may leave it on.
            yield


@lru_cache(maxsize=4096)
def factor_entries(matrices: tuple[Matrix, ...]) -> int:
    """Return the elements in the factors of a bucket, if `max_rank` does not limit them."""
    return sum(low_rank.rank_of(band) * (band.rows + band.columns) for matrix in matrices for band in _bands(matrix))


@lru_cache(maxsize=4096)
def _turn_of(rows: int, columns: int, turn: int, period: int) -> Turn:
    return Turn(turn, period, may_halve=True).of(Matrix(0, rows, columns))


@lru_cache(maxsize=4096)
def _slice_of(rows: int, columns: int, turn: int, period: int) -> Matrix:
    return _turn_of(rows, columns, turn, period).slice_of(Matrix(0, rows, columns))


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
