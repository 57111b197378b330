"""Compile the Triton kernels of the lossless codec through their launchers, for GPUs that are not here.

    TRITON_INTERPRET=0 python -m tests.gpu.compile_lossless 80 90

Prints one line of JSON per compiled variant.
"""

from __future__ import annotations

import json
import sys
from itertools import product
from unittest import mock

import torch

from decent_opt.native import lossless_gpu
from tests.gpu.compile_hadamard import compile_all, describe


def launch_all() -> None:
    """Call the launchers with arguments that Triton would specialize by default: 1, multiples of 16, alignment."""
    with mock.patch.object(torch.Tensor, "new_empty", torch.Tensor.new_zeros):  # no kernel runs to fill in the sizes
        for number, is_half in product((1, 6, 2**14), (False, True)):
            data = torch.empty(2 * number, dtype=torch.uint8)[number:]
            lossless_gpu.checksum(data)
            lossless_gpu.encode(data, data, is_half)
            lossless_gpu.decode_(data, data, is_half)


if __name__ == "__main__":
    for architecture in sys.argv[1:]:
        for variant in compile_all(int(architecture), launch_all):
            print(json.dumps(describe(variant)), flush=True)
