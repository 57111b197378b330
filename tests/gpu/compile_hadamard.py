"""Compile the Triton kernels of the quantized all-reduce through their launchers, for GPUs that are not here.

    TRITON_INTERPRET=0 python -m tests.gpu.compile_hadamard 80:float32:4 90:bfloat16:3

Prints one line of JSON per compiled variant. Triton's own binder specializes the arguments, and nothing is launched.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction

from decent_opt.compression.hadamard_reference import LEVELS
from decent_opt.native import hadamard_gpu


class Driver:
    """What `JITFunction.run(warmup=True)` needs from a driver."""

    def __init__(self, architecture: int) -> None:
        self.get_current_device = lambda: architecture
        self.get_current_stream = lambda device: 0
        self.get_current_target = lambda: GPUTarget("cuda", architecture, 32)


def launch_all(dtype: torch.dtype, bits: int) -> None:
    """Call the launchers with arguments that Triton would specialize by default: 1, multiples of 16, alignment."""
    table = torch.empty(1, 6, dtype=torch.int64)
    for number, message_bytes in ((1, 16), (3, 2**31), (16, 4096)):
        buffer = torch.empty(64, dtype=dtype)[number:]
        messages = torch.empty(number, message_bytes, dtype=torch.uint8, device="meta")
        hadamard_gpu.encode(buffer, table, LEVELS[bits], messages[0], number)
        hadamard_gpu.decode_mean(messages, table, LEVELS[bits], buffer)
        hadamard_gpu.mean_in_order_(buffer, buffer.expand(number, -1), number)


def compile_all(architecture: int, launch: Callable[[], None]) -> list[Any]:
    variants = {}
    run = JITFunction.run

    def compile_only(kernel: JITFunction, *args: Any, warmup: bool, **kwargs: Any) -> None:
        compiled = run(kernel, *args, warmup=True, **kwargs)
        variants[compiled.hash] = compiled

    triton.runtime.driver.set_active(Driver(architecture))
    with mock.patch.object(JITFunction, "run", compile_only):
        launch()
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
        # ptxas may fuse a multiplication and an addition unless they name their rounding mode.
        "inexact_instructions": len(re.findall(r"\bfma\.|\.ftz\.|\b(?:mul|add)\.f32", ptx)),
    }


if __name__ == "__main__":
    for case in sys.argv[1:]:
        architecture, dtype, bits = case.split(":")
        for variant in compile_all(int(architecture), partial(launch_all, getattr(torch, dtype), int(bits))):
            print(json.dumps({"case": case, **describe(variant)}), flush=True)
