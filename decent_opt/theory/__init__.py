"""The papers' convergence results and step sizes, as functions of the topology and the compressor.

* `SpeedUp` gives the learning rate, the longest period and the fewest steps for which n workers achieve linear speedup.
  `bounds` has the right-hand sides of the convergence theorems.
* `choco_gamma` and `choco_rate` are the consensus step size and rate of Choco-Gossip. `stale_gamma` is the step size
  for public copies that are one round old.
* `blocks` has the step sizes of the m/n block methods, and `asynchronous` those of asynchronous ISGD.
"""

from __future__ import annotations

from decent_opt.theory.asynchronous import (
    asynchronous_noise_floor,
    asynchronous_rate,
    asynchronous_step,
    late_weight,
    longest_delay,
)
from decent_opt.theory.blocks import (
    NesterovConstants,
    ibcd_rate,
    ibcd_slowdown,
    ibcd_step,
    isaga_rate,
    isaga_safe_step,
    isaga_step,
    isega_practical_step,
    isega_rate,
    isega_step,
    isgd_decreasing_steps,
    isgd_noise_floor,
    isgd_step,
    nesterov_constants,
    sparsified_dissimilarity,
    sparsified_growth,
)
from decent_opt.theory.bounds import (
    Constants,
    compressed_consensus_bound,
    consensus_bound,
    gradient_bound,
    largest_lr,
)
from decent_opt.theory.consensus import choco_gamma, choco_rate, stale_gamma
from decent_opt.theory.speedup import ProvedSpeedUp, SpeedUp, SpeedUpConditions

__all__ = [
    "Constants",
    "NesterovConstants",
    "ProvedSpeedUp",
    "SpeedUp",
    "SpeedUpConditions",
    "asynchronous_noise_floor",
    "asynchronous_rate",
    "asynchronous_step",
    "choco_gamma",
    "choco_rate",
    "compressed_consensus_bound",
    "consensus_bound",
    "gradient_bound",
    "ibcd_rate",
    "ibcd_slowdown",
    "ibcd_step",
    "isaga_rate",
    "isaga_safe_step",
    "isaga_step",
    "isega_practical_step",
    "isega_rate",
    "isega_step",
    "isgd_decreasing_steps",
    "isgd_noise_floor",
    "isgd_step",
    "largest_lr",
    "late_weight",
    "longest_delay",
    "nesterov_constants",
    "sparsified_dissimilarity",
    "sparsified_growth",
    "stale_gamma",
]
