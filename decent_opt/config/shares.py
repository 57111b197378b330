"""The rules by which `sparse` chooses p = 1 / tau, the rank and `weight_share`. A run and the planner follow them.

p is the smallest power of two whose slices the link hides and the codec handles quickly, but no more than training
tolerates. Delay is harmful if the weights change much in the meantime, so that limit falls with rate / rms: the
learning rate relative to the weights.
The rate is on Adam's scale (`replica/known_updates.py`), and the RMS is that of the trained weights
(`replica/weight_size.py`). An optimizer whose step is unknown gets no delay.
`benchmarks/sparse_shares.py` and `benchmarks/sparse_replicas.py` have the runs behind these constants.
The preset of `cpd` takes local steps only below the same `highest_rate` (`local_steps/high_rate.py`).
"""

from __future__ import annotations

FIXED_SHARES = {"tau": 0.5, "weight_share": 0.1}  # Each applies if only the other is given.
MOST_SLICES = 16
MOST_SLICES_OF_REPLICAS = 64
HIDDEN_SHARE = 0.25  # of a step's compute time. The weights need the link too, and the forward pass hides no gradient.
CODEC_SHARE = 0.03  # of a step's compute time. Nothing hides the codec, which runs on the same device.
MAX_RANK = 4  # of the factors of replicas. The kernels in `native/` are written for this value.
WAITED_SHARE = 0.1  # of a step's compute time, in which the link should carry the factors of replicas
STEPS_PER_SLICE = 4  # A run lags by about p / 2 steps, which must be a small part of it.
LONG_PERIOD = 32  # From here on, a run needs twice as many steps.
LARGEST_DELAY = 0.024  # p times rate / rms
HIGHEST_RATE_OF_REPLICAS = 0.003  # They delay their own host's gradient too, and at 0.006 that cost 1% of the loss.
HIGHEST_RATE_OF_LOW_RANKS = 0.0015  # At 0.0022, rank 1 cost distilgpt2 another 2%.


def most_slices(relative_rate: float, steps: int, is_sharded: bool) -> int:
    """Return the largest p that suits a run of so many steps. It is 1 if the relative rate is NaN."""
    if not relative_rate <= highest_rate(is_sharded):
        return 1
    slices = MOST_SLICES if is_sharded else MOST_SLICES_OF_REPLICAS
    while slices > 1 and (slices * relative_rate > LARGEST_DELAY or steps < _shortest_run(slices)):
        slices //= 2
    return slices


def highest_rate(is_sharded: bool) -> float:
    """Return the highest rate / rms that allows any delay."""
    return LARGEST_DELAY / 2 if is_sharded else HIGHEST_RATE_OF_REPLICAS


def rank_of(rows: float, columns: float) -> int:
    """Return the rank whose bfloat16 factors take about half a bit per element, or 0 if rank 1 takes over one bit."""
    elements_per_entry = int(rows * columns // max(1, rows + columns))
    return 0 if elements_per_entry < 16 else min(MAX_RANK, max(1, elements_per_entry // 32))


def highest_rank(share: float, relative_rate: float) -> int:
    """Return the limit on the rank of the factors.

    Args:
        share: The time that the link needs for the factors without a limit, relative to a step's compute time.
    """
    if relative_rate > HIGHEST_RATE_OF_LOW_RANKS:
        return MAX_RANK
    return next((rank for rank in (MAX_RANK, 2) if share * rank / MAX_RANK <= WAITED_SHARE), 1)


def spread_for(slices: int, is_sharded: bool, is_preset: bool) -> int:
    """Return over how many steps replicas apply a slice. The shards of a model have delayed it already.

    A burst raises Adam's second moment, which slows training most if the gradients have little noise. So the preset
    takes the whole period. A fixed p may meet a far higher learning rate, at which that delay makes training oscillate.
    """
    if is_sharded:
        return 2
    return max(2, slices if is_preset else 3 * slices // 4)


def owner_spread_for(slices: int) -> float:
    """Return over how many steps the owner of a shard applies a slice.

    A whole period would smooth more. But no low-rank part keeps the sharpest directions fresh, so its delay made
    training worse on eight hosts at a high rate.
    """
    return max(1.0, slices / 2)


def weight_share_for(slices: int) -> float:
    """Return the `weight_share` that goes with p."""
    return 1.0 if slices == 1 else max(0.02, 0.2 / slices)


def _shortest_run(slices: int) -> int:
    """Return the steps that allow p. A long spread acts like a higher learning rate if the gradients are noisy."""
    return STEPS_PER_SLICE * slices * (2 if slices >= LONG_PERIOD else 1)
