"""ISAGA: SAGA for linear models on finite data, in which each worker sends m/n blocks.

The method is from "99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437).

    f(x) = (1/n) sum_i f_i(x),     f_i(x) = (1/l) sum_j phi(a_j . x, b_j) + l2/2 ||x||^2

    worker i draws j:     s = phi'(a_j . x, b_j)
                          v_i = (s - t_j) a_j + (1/l) sum_r t_r a_r + l2 x
                          x <- x - lr/n sum_i (v_i)_{U_i};     t_j <- s

A sample's gradient is a scalar times its row, so the table stores one scalar t_j per sample instead of a vector. The
penalty needs no table entry, because its gradient at x is known.

    data="distributed"    Each worker has its own rows and its own table, which it refreshes in full without traffic.
                          This reaches the optimum only if grad f_i = 0 there for every worker, and otherwise stalls
                          near it.
    data="shared"         Every worker has all rows. The s of a drawn sample is sent along with the blocks, so all
                          tables stay identical. There is no condition on the gradients at the optimum.

A replicated table of vectors could be refreshed only in the blocks that were sent. Here one scalar determines the whole
gradient, so t_j is refreshed in full. The default lr is `theory.isaga_step`, a rule of thumb; `theory.isaga_safe_step`
gives a proven step size.

`ISAGA` is not a `torch.optim.Optimizer`, because SAGA must draw the samples itself.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from math import isfinite
from typing import Any, Literal, get_args

import torch
from torch import Tensor

from decent_opt.communication import Traffic, Transport, agreement, connect
from decent_opt.compression.base import Key
from decent_opt.errors import ConfigError
from decent_opt.sparsification import Aggregation, BlockExchange, BlockSampler, Masks
from decent_opt.theory import isaga_step

Loss = Literal["squared", "logistic"]
Data = Literal["distributed", "shared"]
_SAMPLES = 1  # tensor index in the random key that draws samples; the key that draws blocks uses 0
_LOGISTIC_CURVATURE = 0.25  # the maximum of the logistic loss's second derivative


class ISAGA:
    """One worker of ISAGA. Construction and steps are collective, and x is bit-identical on all workers.

        solver = ISAGA(features, labels, loss="logistic", l2=1e-3)
        for _ in range(10_000):
            solver.step()

    The table shows the cost of sending only a fraction tau = 1 / n of the blocks, as the number of steps until
    ||x - x*||^2 falls to 1e-8 of its initial value (`decent-opt reproduce 99-percent`, n = 15):

    | problem | SAGA table | all blocks sent | tau = 1/15 | slowdown |
    |---|---|---|---|---|
    | logistic, 555 samples, kappa 50 | one, for all samples | 455 | 6157 | 13.5 |
    | least squares, 200 samples each, kappa 83 | one per worker | 2174 | 3558 | 1.6 |

    When the number of samples far exceeds the condition number, refreshing the SAGA table is the bottleneck, and
    refreshing only the blocks that are sent makes it n times slower. A worker's own table needs no traffic, so this
    implementation refreshes it in full.

    Args:
        features: The rows a, of shape (l, d), in float32 or float64, on any device. These are this worker's rows, or
            all rows with data="shared".
        labels: The targets b, of shape (l,). They must be -1 or 1 for the logistic loss.
        loss: "squared" for (z - b)^2 / 2, or "logistic" for log(1 + exp(-b z)).
        l2: The weight of the L2 penalty.
        lr: The step size. Defaults to `theory.isaga_step` with the L of the least smooth sample across all workers.
        tau: The fraction of the blocks that a worker sends, in (0, 1]. Defaults to 1 / n.
        data: "distributed" or "shared"; see the module docstring.
        x0: The initial point, of shape (d,). The value of rank 0 is used. Defaults to zeros.
        masks, block, aggregation, seed, transport: As in `BlockMean`. The seed also determines the drawn samples.

    Attributes:
        x: The current iterate, of shape (d,).
        table: The SAGA table t, of shape (l,), initially zeros.
        steps: The number of steps taken.
        lr: The step size.

    Raises:
        ConfigError, Disagreement: On every rank, if an option or the data is invalid or inconsistent across ranks.
    """

    def __init__(
        self,
        features: Tensor,
        labels: Tensor,
        *,
        loss: Loss = "squared",
        l2: float = 0.0,
        lr: float | None = None,
        tau: float | None = None,
        data: Data = "distributed",
        x0: Tensor | None = None,
        masks: Masks = "independent",
        block: int | Sequence[int] = 1024,
        aggregation: Aggregation = "gather",
        seed: int = 0,
        transport: Transport | None = None,
    ) -> None:
        self._transport = connect() if transport is None else transport
        self.loss = loss
        self.l2 = l2
        self.data = data
        self.seed = seed
        with agreement(self._transport) as fingerprint:
            self._exchange = BlockExchange(self._transport, aggregation)
            _check(features, labels, loss, l2, lr, data, x0)
            share = 1 / self._transport.size if tau is None else tau
            dimension = features.shape[1]
            self.sampler = BlockSampler.over(dimension, share, block=block, masks=masks, seed=seed)
            settings: dict[str, object] = {"loss": loss, "l2": l2, "lr": lr, "tau": share, "data": data, "masks": masks}
            settings["block"] = block if isinstance(block, int) else tuple(block)
            settings.update(aggregation=aggregation, seed=seed, columns=dimension, dtype=features.dtype)
            if data == "shared":
                settings["rows"] = f"{len(labels)} of digest {_digest(features, labels)}"
            fingerprint.update({name: repr(value) for name, value in settings.items()})
        self.features = features.detach()
        self.labels = labels.detach().to(features)
        self.lr = self._default_lr() if lr is None else float(lr)
        self.x = self.features.new_zeros(dimension) if x0 is None else x0.detach().to(self.features, copy=True)
        self._transport.broadcast_([self.x])
        self.table = self.labels.new_zeros(len(labels))
        self._mean = torch.zeros_like(self.x)
        self.steps = 0
        self._compared = False

    @property
    def traffic(self) -> Traffic:
        """The traffic of the last step."""
        return self._exchange.traffic

    def drawn(self, step: int, rank: int) -> int:
        """Return the index of the sample that a worker draws in a step. It depends only on seed, step and rank."""
        generator = Key(self.seed, step, rank, _SAMPLES).generator()
        return int(torch.randint(len(self.table), (1,), generator=generator))

    @torch.no_grad()
    def step(self) -> None:
        """Take one step on all workers. This is a collective operation.

        Raises:
            Disagreement: If the workers are at different steps. This is checked at the first step and after loading.
            PeerLost: If a worker does not take part in time. The state is unchanged in that case.
        """
        self._compare_steps()
        rank = self._transport.rank
        n = self._transport.size
        index = self.drawn(self.steps, rank)
        row = self.features[index]
        slope = self._slope(row @ self.x, self.labels[index])
        v = (self._mean + self.l2 * self.x).add_(row * (slope - self.table[index]))
        if self.data == "shared":
            total, slopes = self._exchange.sum_and_gather(self.sampler, v, self.steps, slope.view(1))
            samples = [self.drawn(self.steps, worker) for worker in range(n)]
        else:
            total = self._exchange.sum(self.sampler, v, self.steps)
            slopes = slope.view(1, 1)
            samples = [index]
        # Update sequentially in rank order, because two workers may have drawn the same sample.
        for sample, new in zip(samples, slopes.view(-1), strict=True):
            self._mean.add_(self.features[sample] * ((new - self.table[sample]) / len(self.table)))
            self.table[sample] = new
        self.x.sub_(total, alpha=self.lr / n)
        self.steps += 1
        if self.steps % len(self.table) == 0:
            # Rounding errors accumulate in the running mean and would shift the optimum, so recompute it. On average
            # this costs one row per step.
            self._mean = self.table @ self.features / len(self.table)

    def _slope(self, z: Tensor, b: Tensor) -> Tensor:
        """Return the derivative phi'(z, b) of the loss with respect to z."""
        return z - b if self.loss == "squared" else -b * torch.sigmoid(-b * z)

    def _default_lr(self) -> float:
        curvature = 1.0 if self.loss == "squared" else _LOGISTIC_CURVATURE
        local_smoothness = curvature * float(self.features.square().sum(dim=1).max()) + self.l2
        smoothness = max(self._transport.gather(local_smoothness))
        if not smoothness:
            raise ConfigError("lr must be a number if the features are zero on all workers, got None")
        return isaga_step(smoothness, self._transport.size, self.sampler.kept / self.sampler.blocks.count)

    def _compare_steps(self) -> None:
        """Check that all workers are at the same step.

        Messages do not carry the step, so a wrong sum would otherwise go unnoticed.
        """
        if not self._compared:
            with agreement(self._transport) as fingerprint:
                fingerprint["step"] = str(self.steps)
            self._compared = True

    # -- saving ------------------------------------------------------------------------------------------------------

    def _identity(self) -> dict[str, float]:
        blocks = {"columns": len(self.x), "blocks": self.sampler.blocks.count, "kept": self.sampler.kept}
        settings = {
            "workers": self._transport.size,
            "rows": len(self.table),
            "seed": self.seed,
            "lr": self.lr,
            "l2": self.l2,
        }
        # With shared data all workers have the same state, so it is not tied to a rank.
        return {**settings, **blocks, **({} if self.data == "shared" else {"rank": self._transport.rank})}

    def state_dict(self) -> dict[str, Any]:
        """Return the state as tensors and numbers. With distributed data it differs by worker, so save one per rank."""
        tensors = {"x": self.x, "table": self.table, "mean": self._mean}
        return {**self._identity(), "steps": self.steps, **{name: t.clone() for name, t in tensors.items()}}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. All ranks must load states from the same step.

        Raises:
            ConfigError: If the state is from a different configuration, rank or number of workers. Nothing is loaded in
                that case.
        """
        for name, value in self._identity().items():
            if state_dict.get(name) != value:
                raise ConfigError(f"state_dict must have {name}={value}, got {state_dict.get(name)}")
        self.x, self.table, self._mean = (state_dict[name].to(self.x, copy=True) for name in ("x", "table", "mean"))
        self.steps = state_dict["steps"]
        self._compared = False


def _check(features: Tensor, labels: Tensor, loss: str, l2: float, lr: float | None, data: str, x0: object) -> None:
    """Raise a `ConfigError` for invalid arguments that can be detected without communication."""
    if loss not in get_args(Loss):
        raise ConfigError(f"loss must be one of {', '.join(get_args(Loss))}, got {loss!r}")
    if data not in get_args(Data):
        raise ConfigError(f"data must be one of {', '.join(get_args(Data))}, got {data!r}")
    if not _is_number(l2) or l2 < 0:
        raise ConfigError(f"l2 must be a finite non-negative number, got {l2!r}")
    if lr is not None and not (_is_number(lr) and lr > 0):
        raise ConfigError(f"lr must be a finite positive number or None, got {lr!r}")
    if features.dim() != 2 or not features.numel() or features.dtype not in (torch.float32, torch.float64):
        got = f"shape {tuple(features.shape)} and {features.dtype}"
        raise ConfigError(f"features must be a non-empty float32 or float64 matrix, got {got}")
    if labels.shape != features.shape[:1]:
        raise ConfigError(
            f"labels must have one entry for each of the {len(features)} rows, got shape {tuple(labels.shape)}"
        )
    for name, numbers in (("features", features), ("labels", labels)):
        if wrong := int(numbers.isfinite().logical_not().sum()):
            raise ConfigError(f"{name} must be finite, got {wrong} non-finite values")
    if loss == "logistic" and not bool((labels.abs() == 1).all()):
        raise ConfigError("labels must be -1 or 1 for the logistic loss")
    if x0 is not None and not (isinstance(x0, Tensor) and x0.shape == features.shape[1:]):
        raise ConfigError(f"x0 must be a tensor of shape ({features.shape[1]},), got {getattr(x0, 'shape', x0)}")


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and isfinite(value)


def _digest(*tensors: Tensor) -> str:
    """Return a hash of the data, used to verify that all workers have the same rows with data="shared".

    Workers that were given different subsets would otherwise silently compute a wrong result.
    """
    digest = hashlib.blake2b(digest_size=8)
    for tensor in tensors:
        digest.update(tensor.detach().cpu().double().contiguous().numpy().tobytes())
    return digest.hexdigest()
