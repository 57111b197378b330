"""The rule by which `sparse` chooses p = 1 / tau and `weight_share`. A run and the planner both follow it.

p is the smallest power of two whose gradients the link hides, but no more than training tolerates. Delay is harmful if
the weights change much in the meantime, so that limit falls with rate / rms: the learning rate relative to the weights.
`benchmarks/sparse_shares.py` has the runs behind these constants.
"""

from __future__ import annotations

FIXED_SHARES = {"tau": 0.5, "weight_share": 0.1}  # Each applies if only the other is given.
MOST_SLICES = 16
MOST_SLICES_OF_REPLICAS = 2  # They delay their own host's gradient too, which took three times the extra steps.
HIDDEN_SHARE = 0.25  # of a step's compute time. The weights need the link too, and the forward pass hides no gradient.
STEPS_PER_SLICE = 4  # What is delayed when a run ends is lost, and any step may be its last.
LARGEST_DELAY = 0.024  # p times rate / rms


def most_slices(relative_rate: float, steps: int, is_sharded: bool) -> int:
    """Return the largest p that suits a run after so many steps. It is 1 if the relative rate is NaN."""
    slices = MOST_SLICES if is_sharded else MOST_SLICES_OF_REPLICAS
    while slices > 1 and not (slices * relative_rate <= LARGEST_DELAY and slices * STEPS_PER_SLICE <= steps):
        slices //= 2
    return slices


def weight_share_for(slices: int) -> float:
    """Return the `weight_share` that goes with p."""
    return 1.0 if slices == 1 else max(0.02, 0.2 / slices)
