"""Compile the Triton kernels through their launchers, for GPUs that are not here.

    TRITON_INTERPRET=0 python -m tests.native.compile_triton 80 sign int lossless float32:4 bfloat16:3 passes:float32

The arguments are an architecture and cases; a dtype with a bit width selects the quantized all-reduce. Prints one line
of JSON per compiled variant. Triton's own binder specializes the arguments, and nothing is launched.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from itertools import product
from typing import Any
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction

from decent_opt.compression import Int2, Int4, Int8, Sign, philox, public_copy
from decent_opt.compression.hadamard_reference import LEVELS
from decent_opt.local_steps.cpd import fused_ops
from decent_opt.native import hadamard_gpu, lossless_gpu
from decent_opt.sparse import passes

SELF_TESTS = {"sign": (Sign, fused_ops), "int": (philox, Int8, Int4, Int2)}


class Driver:
    """What `JITFunction.run(warmup=True)` needs from a driver."""

    def __init__(self, architecture: int) -> None:
        self.get_current_device = lambda: architecture
        self.get_current_stream = lambda device: 0
        self.get_current_target = lambda: GPUTarget("cuda", architecture, 32)


def launch_hadamard(dtype: torch.dtype, bits: int) -> None:
    """Call the launchers with arguments that Triton would specialize by default: 1, multiples of 16, alignment."""
    table = torch.empty(1, 6, dtype=torch.int64)
    for number, message_bytes in ((1, 16), (3, 2**31), (16, 4096)):
        buffer = torch.empty(64, dtype=dtype)[number:]
        messages = torch.empty(number, message_bytes, dtype=torch.uint8, device="meta")
        hadamard_gpu.encode(buffer, table, LEVELS[bits], messages[0], number)
        hadamard_gpu.decode_mean(messages, table, LEVELS[bits], buffer)
        hadamard_gpu.mean_in_order_(buffer, buffer.expand(number, -1), number)


def launch_lossless() -> None:
    """Call the launchers with arguments that Triton would specialize by default: 1, multiples of 16, alignment."""
    with mock.patch.object(torch.Tensor, "new_empty", torch.Tensor.new_zeros):  # no kernel runs to fill in the sizes
        for number, is_half in product((1, 6, 2**14), (False, True)):
            data = torch.empty(2 * number, dtype=torch.uint8)[number:]
            lossless_gpu.checksum(data)
            lossless_gpu.encode(data, data, is_half)
            lossless_gpu.checksums([data] * min(number, 16))
            totals = torch.zeros(2 * number + 1, dtype=torch.int64)[1:]
            out = torch.zeros(4 * number + 4, dtype=torch.uint8)[4:]
            lossless_gpu.append_bodies([data] * min(number, 16), [data] * min(number, 16), is_half, totals, number, out)
            lossless_gpu.decode_(data, data, is_half)


def launch(case: str) -> None:
    if case in SELF_TESTS:
        # They launch every variant that training uses (`tests/gpu/test_triton_training.py`), and must not end early.
        with mock.patch.object(torch, "allclose", return_value=True):
            for owner in SELF_TESTS[case]:
                owner._alike(torch.device("cpu"))
    elif case == "lossless":
        launch_lossless()
    elif case.startswith("passes:"):
        passes._SelfTest(getattr(torch, case.removeprefix("passes:")))(torch.device("cpu"))
    elif case == "public_copy":
        with mock.patch.object(torch, "equal", return_value=True):
            public_copy._self_test(torch.device("cpu"))
    else:
        dtype, bits = case.split(":")
        launch_hadamard(getattr(torch, dtype), int(bits))


def compile_all(case: str) -> list[Any]:
    variants = {}
    run = JITFunction.run

    def compile_only(kernel: JITFunction, *args: Any, warmup: bool, **kwargs: Any) -> None:
        assert "enable_fp_fusion" in kwargs, f"{kernel} relies on a default that Triton 3.9 warns about"
        compiled = run(kernel, *args, warmup=True, **kwargs)
        variants[compiled.hash] = compiled

    with mock.patch.object(JITFunction, "run", compile_only):
        launch(case)
    return list(variants.values())


def describe(compiled: Any) -> dict[str, Any]:
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(compiled.asm["cubin"])
        file.flush()
        usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file.name], text=True)
    registers, stack = re.search(r"REG:(\d+) STACK:(\d+)", usage).groups()
    ptx = compiled.asm["ptx"]
    return {
        "kernel": compiled.name,
        "registers": int(registers),
        "spilled_bytes": int(stack),
        "shared_bytes": compiled.metadata.shared,
        "vector_accesses": len(re.findall(r"\b(?:ld|st)\.global\S*\.v4\.b32", ptx)),
        "paired_accesses": len(re.findall(r"\b(?:ld|st)\.global\S*\.v2\.b32", ptx)),  # four bfloat16 elements
        # ptxas may fuse a multiplication and an addition unless they name their rounding mode. Times -2 is exact.
        "inexact_instructions": len(re.findall(r"\bfma\.(?!.*0fC0000000)|\.ftz\.|\b(?:mul|add)\.f32", ptx)),
    }


if __name__ == "__main__":
    triton.runtime.driver.set_active(Driver(int(sys.argv[1])))
    for case in sys.argv[2:]:
        for variant in compile_all(case):
            print(json.dumps({"case": case, **describe(variant)}), flush=True)
