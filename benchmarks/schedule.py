"""The learning-rate schedule of the benchmarks."""

import math


def rate(step: int, steps: int) -> float:
    """Return the learning rate as a fraction of its peak: a warm-up over 10% of the steps and a cosine decay to 5%."""
    return min(1.0, (step + 1) / (0.1 * steps)) * (0.05 + 0.475 * (1 + math.cos(math.pi * step / steps)))
