"""Run a script with and without the launcher's default method, on a pool's ranks, and compare the results."""

import json
import os
from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist

from decent_opt._patching import revert_patches
from decent_opt.launcher.install import apply_patches


@contextmanager
def launcher(**options):
    with mock.patch.dict(os.environ, DECENT_OPT_CONFIG=json.dumps(options)):
        apply_patches()
        try:
            yield
        finally:
            revert_patches()


def compare_updates(script, rounding=1e-4):
    """Compare the change of the weights that `script()` returns, on two hosts of two ranks."""
    expected = script()
    errors = []
    for options in ({"lossless": True}, {}):
        with launcher(host_size=2, **options):
            errors.append(float((script() - expected).norm() / expected.norm()))
    lossless, quantized = errors
    assert lossless < rounding, errors
    # The quantizer's relative error is at most 0.1. The lower bound shows that the gradients went through it.
    assert max(lossless, 1e-3) < quantized < 0.15, errors


def assert_same_on_all_ranks(tensor):
    first = tensor.detach().clone()
    dist.broadcast(first, 0)
    torch.testing.assert_close(tensor.detach(), first, rtol=0, atol=1e-6)  # The order of the sums may differ.
