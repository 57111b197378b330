"""Momentum correction for Adam in 1-bit sync: move each worker's first moment toward the mean over all workers.

A worker's first moment m_k contains the noise of its last ten batches, and whatever distinguishes its data from that of
the other workers. Its steps are therefore sqrt(n) times as long as DDP's, and it computes its next gradient that far
from the mean of the n workers.

The correction needs no communication. The pending correction late_k = b - q_k (`exchange.py`) is the difference between
the mean update and the worker's own, and an Adam step is -lr m / sqrt(v). Over a period of p steps, this gives

    mbar - m_k = -sqrt(v) late_k / (p lr)

After late_k has been added to the parameters x_k, the worker therefore applies

    move = pull clamp(late_k / (p lr), bound)
    m_k <- m_k - sqrt(v) move

In an overlapped round, the worker has taken another step with the uncorrected moment while the messages were in flight.
It would compute its next gradient that far off, and the correction would again arrive one step late. The parameters
therefore move to where the corrected moment would have taken them:

    x_k <- x_k + AHEAD beta1 lr move

Elements of x_k that are 0 stay 0 (`buckets/fused_ops.py`). For blocking rounds, see `lookahead_factor`.

The late_k sum to 0 over the workers, apart from the reducers' error-feedback residuals, so the mean first moment
remains that of DDP. Not every late_k comes from a step, however: it can also come from weights that were set manually,
or from rounding when the learning rate is nearly 0. The correction therefore never grows |m_k| beyond
`longest(n)` sqrt(v), the size of one gradient, and the bound is BOUND * `longest(n)` steps.

Adam does not step a parameter that has no gradient, so momentum transferred to such a worker would be missing from the
mean update. The worker marks this in its message (`flag_idle` in `buckets/message.py`), and no worker corrects that
bucket in that round. Tables with rare rows are never corrected (`rare_rows.py`).

Only Adam and AdamW from PyTorch or DeepSpeed are corrected, because the correction must know which step follows from
the moments. Other optimizers, such as LAMB, keep the same moments but take steps of a different length, and the
correction would overshoot.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.adam.detect import (
    adam_steps,
    groups_of_adam,
    has_plain_parameters,
    on_accelerator,
    steps_as_adam,
)
from decent_opt.algorithms.onebit import rare_rows
from decent_opt.buckets.bucket import Bucket, piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.fused_ops import add_but_to_zeros_, sample_bucket, suits_triton, values_of
from decent_opt.compression import Sign
from decent_opt.native import cpu, gpu
from decent_opt.native.cpu import Moments
from decent_opt.state.param_groups import period_now
from decent_opt.state.replica import Replica

# Lookahead factor in overlapped rounds. A value of 1 makes up for the step that was already taken. Larger values also
# cancel some of the next step's noise, and gave a lower final loss. At the largest `pull`, a value of 2 would move
# workers back by twice their distance from the mean, so they would oscillate indefinitely.
AHEAD = 1.7

# Bound on the correction, in multiples of `longest`. Where a reducer's signs overshoot, late_k usually points slightly
# forward and occasionally 2.35 steps back. A bound that clipped the latter would leave a net forward push, which keeps
# the steps long permanently and makes training diverge.
BOUND = 3.0

# With more workers than this, local steps are so long that sign compression needs different settings. Those settings
# were tuned on a small GPT with 8 and 16 workers.
FEW_WORKERS = 4

_MANY_WORKERS_MAX_GAIN = 1.25  # Gave a lower final loss than the default gain with 16 workers.
_BLOCKING_AHEAD = 0.7  # Lookahead factor in blocking rounds, where sign compression lags behind a steady direction.
_MIN_LONGEST = 2.0  # Lower limit on `longest`. It equals sqrt(FEW_WORKERS), so it applies only with few workers.

# Smaller learning rates count as 0, because an exponential decay reaches values whose inverse overflows float32.
LEAST_RATE = 1e-30

# Upper limit on `pull`, applied to the bias-corrected first moment. Larger values make the moments oscillate. The
# bias correction matters because the initial bias lasts long with a large beta1.
MAX_PULL = 0.5

Numbers = tuple[float, float, Tensor | None, float, float]  # The fields of `Moments` after m and v.


def max_reducer_gain(workers: int) -> float:
    """Return the upper limit on the gain that reducers apply to their sign-compressed messages.

    The default gain of 1.35 gave a lower final loss than 1.25 with 4 workers, and a higher one with 16.
    """
    return math.inf if workers <= FEW_WORKERS else _MANY_WORKERS_MAX_GAIN


def uses_lookahead(workers: int, hidden: bool) -> bool:
    """Return whether workers and reducers compensate for the lag of sign compression.

    Workers do so through `lookahead_factor`, and reducers in `buckets/compressed_allreduce.py`. Overlapped rounds
    (`hidden`) did not benefit from it.
    """
    return not hidden and workers > FEW_WORKERS


def lookahead_factor(workers: int, hidden: bool, signs: bool) -> float:
    """Return how far the parameters move along the momentum correction.

    The factor is AHEAD in an overlapped round (`hidden`). A blocking round has no uncorrected step to make up for. But
    a worker's next step continues in the direction of its last one, and sign compression (`signs`) lags behind a steady
    direction. With exact messages, a lookahead would increase the loss.
    """
    if hidden:
        return AHEAD
    if signs and uses_lookahead(workers, hidden):
        return _BLOCKING_AHEAD
    return 0.0


def longest(workers: int) -> float:
    """Return the longest step that the correction may cause, in units of the learning rate."""
    return max(_MIN_LONGEST, math.sqrt(workers))


def pull_(moments: Sequence[Moments | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Correct the first moments of a bucket and apply the lookahead to its parameters, in place.

    Args:
        moments: The moments of each piece of the bucket, or None to skip a piece. At least one must not be None.
        late: The pending correction of each piece.
    """
    if bucket.is_native:
        cpu.pull_moments_(moments, late, bucket.pieces)
    elif suits_triton(bucket) and has_kernels(bucket.device):
        gpu.correct_(bucket.pieces, bucket.remainders, late, 0.0, moments)
    else:
        _pull_in_torch_(moments, late, bucket)


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernel for `pull_` is usable on `device`.

    The first call compiles the kernel and synchronizes with the device.
    """
    return gpu.usable(device, _alike)


class FirstMomentCorrection:
    """Look up Adam's moments in a replica and compute the coefficients that `pull_` applies to them.

    Args:
        replica: The parameters and the optimizers that step them.
        pull: The fraction of the distance to the workers' mean that m moves in one round.
        workers: The number of workers, n.
    """

    def __init__(self, replica: Replica, pull: float, workers: int) -> None:
        self._replica = replica
        self._pull = pull
        self._workers = workers
        self._mixed: list[tuple[Tensor, dict[str, Any] | None]] = []
        self._left_out: dict[int, bool] = {}  # Whether a parameter had no gradient, by parameter id.
        self._rates: dict[object, tuple[float, Tensor | None]] = {}  # Cached per round, by group and device.
        self._numbers: dict[object, Numbers | None] = {}  # Cached per round, by all of their inputs.
        self._hidden = False

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record which parameters of `optimizer` have no gradient.

        This cannot wait until the round: with several optimizers, the first may have cleared its gradients by then.
        """
        self._left_out |= {id(p): p.grad is None for group in optimizer.param_groups for p in group["params"]}

    def begin_round(self, overlapped: bool = False) -> None:
        """Refresh the parameters and their groups at the start of a round.

        The parameters may have changed since the last round, and loading a state replaces the groups.

        Args:
            overlapped: Whether the worker took a step while the messages that it now applies were in flight.
        """
        self._hidden = overlapped
        groups = corrected_groups(self._replica)
        tables = {key for group in groups for key in rare_rows.tables_in(group)}
        group_of = {id(p): group for group in groups for p in group["params"] if id(p) not in tables}
        self._mixed = [(p, group_of.get(id(p))) for p in self._replica.mixed.values()]
        self._rates = {}
        self._numbers = {}

    def for_bucket(self, state: BucketState) -> list[Moments | None]:
        """Return the moments and coefficients for each piece of a bucket, or None if a piece is not corrected."""
        lookahead = lookahead_factor(self._workers, self._hidden, isinstance(state.compressor, Sign))
        needs_flat = not (suits_triton(state.bucket) and has_kernels(state.bucket.device))
        return [self._moments(*span, lookahead, needs_flat) for span in state.bucket.spans]

    def is_idle(self, state: BucketState) -> bool:
        """Return whether the last step skipped a corrected parameter of this bucket because it had no gradient."""
        parameters = (self._mixed[index] for index, _, _ in state.bucket.spans)
        return any(group is not None and self._left_out.get(id(p), False) for p, group in parameters)

    def _moments(self, index: int, start: int, stop: int, lookahead: float, needs_flat: bool) -> Moments | None:
        """Return the moments and coefficients for elements `start:stop` of parameter `index`, if it is corrected."""
        parameter, group = self._mixed[index]
        entries = self._replica.optimizer.state.get(parameter, {})
        steps = adam_steps(self._replica, parameter)
        m = entries.get("exp_avg")
        v = entries.get("exp_avg_sq")
        if group is None or not steps or not (is_like(m, parameter) and is_like(v, parameter)):
            return None
        key = (id(group), parameter.device, steps, lookahead)
        if key not in self._numbers:
            self._numbers[key] = self._coefficients(group, parameter.device, steps, lookahead)
        numbers = self._numbers[key]
        if numbers is None:
            return None
        if needs_flat or stop - start < m.numel():  # Triton needs only addresses, and views cost time in every step.
            return Moments(piece_of(m, start, stop), piece_of(v, start, stop), *numbers)
        return Moments(m, v, *numbers)

    def _coefficients(
        self, group: dict[str, Any], device: torch.device, steps: float, lookahead: float
    ) -> Numbers | None:
        """Compute the coefficients of `Moments` for a parameter group, or return None if its learning rate is 0."""
        lr, factor = self._rate(group, device)
        rate = lr * period_now(self._replica.optimizer.param_groups[0])
        if rate <= LEAST_RATE:
            return None
        bias_of_m, bias_of_v = (1 - float(beta) ** steps for beta in group["betas"])
        pull = min(self._pull, MAX_PULL * bias_of_m) / math.sqrt(bias_of_v)
        bound = pull * (BOUND * longest(self._workers))
        lookahead *= float(group["betas"][0]) * lr * math.sqrt(bias_of_v)
        most = longest(self._workers) / math.sqrt(bias_of_v)
        return pull / rate, bound, factor, lookahead, most

    def _rate(self, group: dict[str, Any], device: torch.device) -> tuple[float, Tensor | None]:
        """Return a group's learning rate as `(lr, None)`, or as `(1, 1 / lr)` if it is a tensor on this accelerator.

        The second form avoids a host-device synchronization.
        """
        lr = group["lr"]
        key = (id(group), device)
        if key not in self._rates:
            if on_accelerator(lr) and lr.device == device:
                lr = lr.float().reshape(())
                self._rates[key] = 1.0, lr.reciprocal().masked_fill_(lr <= LEAST_RATE, 0)
            else:
                self._rates[key] = float(lr), None
        return self._rates[key]


def corrected_groups(replica: Replica) -> list[dict[str, Any]]:
    """Return the parameter groups whose first moments can be corrected."""
    if not has_plain_parameters(replica):
        return []
    adams = filter(steps_as_adam, replica.stepping)
    return [group for optimizer in adams for group, _ in groups_of_adam(optimizer)]


def is_like(moment: Any, parameter: Tensor) -> bool:
    """Return whether `moment` is a plain, real tensor with the dtype, device, shape and layout of `parameter`."""
    if type(moment) is not Tensor or moment.dtype != parameter.dtype or moment.dtype.is_complex:
        return False
    if moment.shape != parameter.shape or moment.device != parameter.device:
        return False
    return bool(moment.stride() == parameter.stride() or (moment.is_contiguous() and parameter.is_contiguous()))


def _alike(device: torch.device) -> bool:
    """Return whether the Triton kernel matches the PyTorch implementation on sample data."""
    late = gpu.samples(4, device)[3]
    factors = None, late[0].new_full((), 0.5), None
    for dtype, factor in zip(gpu.DTYPES, factors, strict=True):
        results = []
        for in_torch in (False, True):
            bucket = sample_bucket(dtype, device)
            _, m, v = gpu.samples(3, device, dtype)
            moments = [Moments(first, second, 2.0, 1.5, factor, 0.3, 0.8) for first, second in zip(m, v, strict=True)]
            if in_torch:
                _pull_in_torch_(moments, late, bucket)
            else:
                gpu.correct_(bucket.pieces, bucket.remainders, late, 0.0, moments)
            results.append((m, [values_of(bucket)]))
        if not all(map(gpu.are_close, *results)):
            return False
    return True


def _pull_in_torch_(moments: Sequence[Moments | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Implement `pull_` with PyTorch operations."""
    rows = [(*entry, piece) for entry, piece in zip(moments, late, strict=True) if entry is not None]
    m, v, rates, bounds, factors, aheads, max_ratios, pieces = (list(column) for column in zip(*rows, strict=True))

    # move = clamp(rate late, bound)
    moves = list(torch._foreach_mul(pieces, rates))
    for factor, factor_moves in _by_factor(factors, moves):
        torch._foreach_mul_(factor_moves, factor)
    torch._foreach_clamp_max_(moves, bounds)
    torch._foreach_clamp_min_(moves, [-bound for bound in bounds])

    # m <- clamp(m - sqrt(v) move, max(|m|, most sqrt(v)))
    cast_moves = moves
    if m[0].dtype != moves[0].dtype:  # Mixed dtypes would launch one kernel per piece on an accelerator.
        cast_moves = torch.cat(moves).to(m[0].dtype).split([len(piece) for piece in m])
    roots = torch._foreach_abs(v)
    torch._foreach_sqrt_(roots)
    limits = torch._foreach_abs(m)
    torch._foreach_addcmul_(m, roots, cast_moves, value=-1)
    torch._foreach_mul_(roots, max_ratios)
    torch._foreach_maximum_(limits, roots)
    torch._foreach_minimum_(m, limits)
    torch._foreach_neg_(limits)
    torch._foreach_maximum_(m, limits)

    # x <- x + ahead move
    if any(aheads):
        torch._foreach_mul_(moves, aheads)
        for factor, factor_moves in _by_factor(factors, moves):
            torch._foreach_div_(factor_moves, factor.masked_fill(factor == 0, 1))
        add_but_to_zeros_(bucket, moves, [entry is not None for entry in moments])


def _by_factor(factors: list[Tensor | None], moves: list[Tensor]) -> Iterator[tuple[Tensor, list[Tensor]]]:
    """Yield each distinct factor tensor with the moves that it applies to."""
    for factor in {id(tensor): tensor for tensor in factors if tensor is not None}.values():
        yield factor, [move for move, move_factor in zip(moves, factors, strict=True) if move_factor is factor]
