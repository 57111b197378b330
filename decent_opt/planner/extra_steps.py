"""How many steps a method needs to reach plain training's loss, relative to plain training.

The figures come from short runs of small models. `python -m benchmarks.studies` derives them from the stored results.
Between two points, they are interpolated on logarithmic axes.
"""

from __future__ import annotations

import math

from decent_opt.planner.job import Job
from decent_opt.planner.message_sizes import interpolated, relative_rate
from decent_opt.planner.methods import Method

CPD_STEPS = {  # in fine-tuning, by the learning rate relative to the weights' RMS, and by the number of workers
    0.0002: {2: 1.0, 4: 1.0, 8: 1.0, 16: 1.07},
    0.0022: {2: 1.12, 4: 1.35, 8: 1.48, 16: 1.98},
    0.01: {2: 1.2, 4: 1.4, 8: 1.63, 16: 2.49},
}
CPD_STEPS_FROM_SCRATCH = {2: 1.2, 8: 1.68, 16: 1.68}
SPARSE_STEPS = {1: 1.02, 2: 1.04, 4: 1.07, 8: 1.13, 16: 1.21}  # by 1 / tau, of a model that is sharded over two hosts
SPARSE_STEPS_OF_REPLICAS = {0.0002: 1.02, 0.001: 1.03, 0.003: 1.12}  # by the learning rate relative to the weights' RMS


def steps_factor(job: Job, method: Method) -> float:
    """Return the factor on the job's steps, which is infinite for replicas on more hosts than were tested."""
    if not method.changes_training:
        return 1.0
    # The share of `sparse` already shrinks with the learning rate.
    if method.algorithm == "sparse" and (method.caches_weights or method.period == 1):
        return SPARSE_STEPS[method.period]
    if job.hosts > max(CPD_STEPS_FROM_SCRATCH):
        return math.inf
    if method.algorithm == "sparse":
        return interpolated(relative_rate(job), SPARSE_STEPS_OF_REPLICAS)
    if not job.pretrained:
        return interpolated(job.hosts, CPD_STEPS_FROM_SCRATCH)
    on_hosts = {rate: interpolated(job.hosts, factors) for rate, factors in CPD_STEPS.items()}
    return interpolated(relative_rate(job), on_hosts)
