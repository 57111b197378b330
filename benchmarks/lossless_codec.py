"""Measure the lossless codec for weight differences: bits per weight, and CPU time in multiples of `y.copy_(x)`.

    python benchmarks/lossless_codec.py [--elements 16777216] [--rounds 7] [--dtype bfloat16]

The weights and their updates are synthetic: normally distributed in float32, and rounded to the dtype. The weights have
an RMS of 0.02. Times are medians of one thread's CPU time. Encoding and decoding include their checksums.
"""

from __future__ import annotations

import argparse
import statistics
import time
import timeit

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor

from decent_opt.compression import lossless

# The RMS of the updates. They change about 0, 1, 5, 13, 38 and 60 % of bf16 weights.
UPDATES = (0.0, 2.3e-7, 1.65e-6, 5.6e-6, 2.75e-5, 6.7e-5)


def copies(new: Tensor, old: Tensor, message: Tensor, rounds: int) -> list[float]:
    """Return the times of a checksum, of encoding and of decoding, over the time of a copy. They are timed in turn."""
    base = old.clone()
    actions = [
        lambda: base.copy_(old),
        lambda: lossless.checksum(new),
        lambda: lossless.encode(new, old),
        lambda: lossless.decode_(message, base),
    ]
    times = [[timeit.timeit(action, number=1, timer=time.thread_time) for action in actions] for _ in range(rounds)]
    copy, *others = map(statistics.median, zip(*times, strict=True))
    return [seconds / copy for seconds in others]


def main() -> None:
    """Run the measurements and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--elements", type=int, default=2**24, help="number of weights")
    parser.add_argument("--rounds", type=int, default=7, help="timed rounds per measurement")
    parser.add_argument("--dtype", choices=("bfloat16", "float16"), default="bfloat16", help="dtype of the weights")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    weights = 0.02 * torch.randn(args.elements)
    direction = torch.randn(args.elements)
    old = weights.to(getattr(torch, args.dtype))
    table = Table("changed", "bits per weight", "checksum", "encode", "decode", "both", title="times in copies")
    for update in UPDATES:
        new = weights.add(direction, alpha=update).to(old.dtype)
        message = lossless.encode(new, old)
        checksum, encode, decode = copies(new, old, message, args.rounds)
        table.add_row(
            f"{int((new != old).count_nonzero()) / len(new):.1%}",
            f"{8 * len(message) / len(new):.3g}",
            *(f"{number:.1f}" for number in (checksum, encode, decode, encode + decode)),
        )
    Console().print(table)


if __name__ == "__main__":
    main()
