"""The simulators and test problems of `decent-opt reproduce`. This package is not part of the public API.

`BlockSimulator` and its subclasses run the m/n block methods with all workers in one array, on the problems in
`finite_sums`. They share only the random draws with the distributed code, so the tests use them as references too.
"""

# ruff: noqa: F401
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
    one_sample,
    steps_until,
)
from decent_opt.simulation.control_variates import ISAGA, ISEGA, SharedISAGA
from decent_opt.simulation.finite_sums import (
    FiniteSum,
    LeastSquares,
    Logistic,
    breast_cancer,
    least_squares,
    logistic,
    split,
)
from decent_opt.simulation.quadratic import NoisyQuadratics, noisy_quadratics
