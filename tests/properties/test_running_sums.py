"""Whatever a script does between its backward passes, its gradients have the error of a few quantizations.

Hypothesis draws a script of passes, clears, steps and non-finite values. Threads run it with the quantized all-reduce,
and the reference runs it for all ranks at once, with exact means. The error is measured against the gradients that the
passes have added, since their sum may cancel.
"""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from torch import nn

from decent_opt.communication import connect
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.testing import run_ranks

SHAPES = [(24, 256), (40, 30), (7,)]
ERROR = {2: 0.133, 4: 0.0096}  # the squared error of one quantization, over the squared input
NONFINITE = {"nan": math.nan, "inf": math.inf}
PASSES = ["pass", "pass without the first", *NONFINITE, "no_sync"]
ACTIONS = [*PASSES, "set to None", "zero_grad", "zero by hand", "clear the first", "clip", "nan_to_num", "step"]
SCRIPTS = st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(1, 12)), min_size=1, max_size=12)


def gradients_of(action, time, rank):
    """Return what a pass adds to each gradient. A common part makes their sum grow faster than its error."""
    own, common = torch.Generator().manual_seed(100 * time + rank + 1), torch.Generator().manual_seed(0)
    gradients = [torch.randn(shape, generator=own) + torch.randn(shape, generator=common) for shape in SHAPES]
    if action in NONFINITE and rank == 0:
        gradients[0][time % 3, 5] = NONFINITE[action]
    if action == "pass without the first":
        gradients[0] = None
    return gradients


def edit(action, parameters, optimizer):
    gradients = [p.grad for p in parameters if p.grad is not None]
    if action in ("set to None", "zero_grad"):
        optimizer.zero_grad(set_to_none=action == "set to None")
    elif action == "clear the first":
        parameters[0].grad = None
    elif action == "step":
        optimizer.step()
    for gradient in gradients:
        if action == "zero by hand":
            gradient.data.zero_()
        elif action == "clip":
            gradient.mul_(0.25)
        elif action == "nan_to_num":
            gradient.nan_to_num_(0, 0, 0)


def new_model():
    parameters = [nn.Parameter(torch.zeros(shape)) for shape in SHAPES]
    return parameters, torch.optim.SGD(parameters, lr=0.1)


def run(rank, actions, bits):
    parameters, optimizer = new_model()
    allreduce = QuantizedAllReduce(connect(), bits)
    allreduce.monitor.report.enabled = False
    results = []
    for time, action in enumerate(actions):
        if action not in PASSES:
            edit(action, parameters, optimizer)
            continue
        pairs = zip(parameters, gradients_of(action, time, rank), strict=True)
        sum((p * gradient).sum() for p, gradient in pairs if gradient is not None).backward()
        if action != "no_sync":
            used = [p for p in parameters if p.grad is not None]
            allreduce.average_([p.grad for p in used], used)
            allreduce.end_step()
            results.append([None if p.grad is None else p.grad.clone() for p in parameters])
    allreduce.close()
    return results


def reference(actions, workers):
    """Yield each exchange's exact means, and the squared sizes of the independent terms that were compressed."""
    models = [new_model() for _ in range(workers)]
    sent = [0.0] * len(SHAPES)
    local = [[0.0] * len(SHAPES) for _ in range(workers)]  # since the last exchange
    for time, action in enumerate(actions):
        for rank, (parameters, optimizer) in enumerate(models):
            if action not in PASSES:
                edit(action, parameters, optimizer)
                continue
            for index, gradient in enumerate(gradients_of(action, time, rank)):
                if gradient is not None:
                    p = parameters[index]
                    p.grad = gradient if p.grad is None else p.grad + gradient
                    local[rank][index] += float(gradient.nan_to_num(0, 0, 0).norm())
        for index, p in enumerate(models[0][0]):
            if p.grad is None or not p.grad.any():
                sent[index] = 0.0
                for sizes in local:
                    sizes[index] = 0.0
        if action in PASSES and action != "no_sync":
            for index, copies in enumerate(zip(*(parameters for parameters, _ in models), strict=True)):
                if copies[0].grad is not None:
                    mean = torch.stack([p.grad for p in copies]).mean(0)
                    sent[index] += max(sizes[index] for sizes in local) ** 2
                    for p in copies:
                        p.grad = mean.clone()
            local = [[0.0] * len(SHAPES) for _ in range(workers)]
            yield [None if p.grad is None else p.grad.clone() for p in models[0][0]], list(sent)


@pytest.mark.parametrize(("workers", "bits"), [(2, 4), (3, 2)])
@given(script=SCRIPTS)
@example(script=[("pass", 60), ("inf", 3)])
@example(script=[("nan", 1), ("pass", 30), ("nan_to_num", 1), ("pass without the first", 30)])
@example(script=[("pass", 1), ("no_sync", 2), ("step", 1)] * 20)
@example(script=[("pass", 30), ("no_sync", 1), ("zero by hand", 1), ("pass", 1)])
def test_the_error_is_that_of_a_few_quantizations(workers, bits, script):
    actions = [action for action, count in script for _ in range(count if action in PASSES else 1)]
    first, *others = run_ranks(run, workers, "loopback", (actions, bits))
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0, equal_nan=True)
    for found, (means, sent) in zip(first, reference(actions, workers), strict=True):
        for gradient, mean, energy in zip(found, means, sent, strict=True):
            assert (gradient is None) == (mean is None)
            if mean is not None:
                assert torch.equal(gradient.isfinite(), mean.isfinite())
                # More than two workers quantize twice.
                assert (gradient - mean).nan_to_num(0, 0, 0).square().sum() <= 2 * ERROR[bits] * energy
