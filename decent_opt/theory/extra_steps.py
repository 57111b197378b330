"""How many steps a method needs to reach plain training's loss, relative to plain training.

The figures come from short runs of models with at most a million parameters. `python -m benchmarks.studies` derives
them from the stored results. Between two measured points, they are interpolated on logarithmic axes.
"""

from __future__ import annotations

import math

from decent_opt.theory.job import Job
from decent_opt.theory.message_sizes import interpolated, relative_rate
from decent_opt.theory.methods import Method

USUAL_RATE, HIGH_RATE = 2e-4, 1e-2  # of the fine-tuning runs, relative to the weights' RMS

CPD_STEPS = {  # by the number of workers
    "usual rate": {2: 1.0, 8: 1.0, 16: 1.07},
    "high rate": {2: 1.2, 8: 1.63, 16: 2.49},
    "from scratch": {2: 1.2, 8: 1.68, 16: 1.68},
}
SPARSE_STEPS = {1: 1.02, 2: 1.04, 4: 1.07, 8: 1.13, 16: 1.21}  # by 1 / tau, on two hosts


def steps_factor(job: Job, method: Method) -> float:
    """Return the factor on the job's steps, which is infinite for `cpd` on more hosts than were tested."""
    if not method.changes_training:
        return 1.0
    if method.algorithm == "sparse":  # Its share already shrinks with the learning rate.
        return SPARSE_STEPS[method.period]
    if job.hosts > max(CPD_STEPS["usual rate"]):
        return math.inf
    on_hosts = {kind: interpolated(job.hosts, factors) for kind, factors in CPD_STEPS.items()}
    if not job.pretrained:
        return on_hosts["from scratch"]
    return interpolated(relative_rate(job), {USUAL_RATE: on_hosts["usual rate"], HIGH_RATE: on_hosts["high rate"]})
