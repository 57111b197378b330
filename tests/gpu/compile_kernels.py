"""Compile the Triton kernels of compressed rounds through their launchers, for GPUs that are not here.

    TRITON_INTERPRET=0 python -m tests.gpu.compile_kernels sign 80 90

Runs the self-tests of a compressor, which launch every variant that training uses (`test_triton_training.py` proves
that), and prints one line of JSON per compiled variant. Nothing is launched, so the self-tests' results are ignored.
"""

from __future__ import annotations

import json
import sys
from typing import Any
from unittest import mock

import torch
import triton
from triton.runtime.jit import JITFunction

from decent_opt.algorithms.onebit import (
    first_moment,
    grad_noise,
    guarded_estimate,
    second_moment,
    second_moment_sync,
    sgd_momentum,
)
from decent_opt.buckets import fused_ops
from decent_opt.compression import Int2, Int4, Int8, Sign, philox
from tests.gpu.compile_hadamard import Driver, describe

MOMENTS = first_moment, sgd_momentum, second_moment, second_moment_sync, guarded_estimate, grad_noise
SELF_TESTS = {"sign": (Sign, fused_ops, *MOMENTS), "int": (philox, Int8, Int4, Int2)}


def compile_all(kind: str, architecture: int) -> list[Any]:
    variants = {}
    run = JITFunction.run

    def compile_only(kernel: JITFunction, *args: Any, warmup: bool, **kwargs: Any) -> None:
        compiled = run(kernel, *args, warmup=True, **kwargs)
        variants[compiled.hash] = compiled

    triton.runtime.driver.set_active(Driver(architecture))
    # No comparison may end a self-test early.
    with mock.patch.object(JITFunction, "run", compile_only), mock.patch.object(torch, "allclose", return_value=True):
        for owner in SELF_TESTS[kind]:
            owner._alike(torch.device("cpu"))
    return list(variants.values())


if __name__ == "__main__":
    for architecture in map(int, sys.argv[2:]):
        for variant in compile_all(sys.argv[1], architecture):
            print(json.dumps({"architecture": architecture, **describe(variant)}), flush=True)
