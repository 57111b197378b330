"""Reference implementations that simulate all workers in one array, and test problems with known solutions.

`PeriodicSimulator` is an independent reference for the distributed code, with which it shares only the mixing matrix W.
`BlockSimulator` and its subclasses are the references for the m/n block methods, on the problems in `finite_sums`.
"""

from __future__ import annotations

from decent_opt.simulation.asynchronous import AsynchronousISGD, arrivals
from decent_opt.simulation.blocks import (
    IASGD,
    IBCD,
    ISGD,
    BlockSimulator,
    ErrorFeedback,
    coordinate_mask,
    everything,
    mask_of,
    one_sample,
    steps_until,
)
from decent_opt.simulation.compressed import CompressedSimulator, ExplicitCopiesSimulator
from decent_opt.simulation.control_variates import DIANA, ISAGA, ISEGA, SharedISAGA, l1_prox
from decent_opt.simulation.finite_sums import (
    FiniteSum,
    LeastSquares,
    Logistic,
    breast_cancer,
    least_squares,
    logistic,
    split,
)
from decent_opt.simulation.matrix import PeriodicSimulator
from decent_opt.simulation.quadratic import NoisyQuadratics, noisy_quadratics
from decent_opt.simulation.rules import SGDM, AdamW
from decent_opt.simulation.second_moment import WarmupMomentAdamW

__all__ = [
    "DIANA",
    "IASGD",
    "IBCD",
    "ISAGA",
    "ISEGA",
    "ISGD",
    "SGDM",
    "AdamW",
    "AsynchronousISGD",
    "BlockSimulator",
    "CompressedSimulator",
    "ErrorFeedback",
    "ExplicitCopiesSimulator",
    "FiniteSum",
    "LeastSquares",
    "Logistic",
    "NoisyQuadratics",
    "PeriodicSimulator",
    "SharedISAGA",
    "WarmupMomentAdamW",
    "arrivals",
    "breast_cancer",
    "coordinate_mask",
    "everything",
    "l1_prox",
    "least_squares",
    "logistic",
    "mask_of",
    "noisy_quadratics",
    "one_sample",
    "split",
    "steps_until",
]
