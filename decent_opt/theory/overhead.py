"""What each method costs the device per exchange, apart from the network. The planner reads these only from here.

None of them has been timed on a GPU. `copies` was measured on CPUs, and the planner scales it by the GPU's memory
bandwidth. A zero stands for a cost that nobody has counted yet.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from decent_opt.theory.time import BUCKET

LAUNCH_SECONDS = 5e-6  # assumed CPU time of one kernel launch
COUNTED_WORKERS = 4


@dataclass(frozen=True)
class Overhead:
    """The cost of encoding, decoding and applying one exchange of all trained parameters.

    Attributes:
        copies: Memory traffic, in float32 copies of the trained parameters. A copy moves 8 bytes per parameter.
        launches: Kernel launches per 25 MiB bucket of gradients.
        cpu_seconds: Other CPU time that delays the step, such as Python's.
    """

    copies: float
    launches: float = 0.0
    cpu_seconds: float = 0.0

    def host_seconds(self, gradient_bytes: float) -> float:
        """Return the CPU time of one exchange, including its launches."""
        return self.cpu_seconds + math.ceil(gradient_bytes / BUCKET) * self.launches * LAUNCH_SECONDS


OVERHEAD = {
    "ddp": Overhead(copies=0),  # also HSDP and FSDP; their own costs are part of the step time
    # torch's hooks: the measured step minus the transfer, at two workers per core.
    "bf16": Overhead(copies=7),
    "powersgd": Overhead(copies=20),
    # It encodes and decodes about 1.5 times the model, at no more than 8 copies for the C kernels
    # (`benchmarks/codec.py`). The launches were counted by `benchmarks/quantized_gpu_counts.py`.
    "allreduce": Overhead(copies=12, launches=7),
    # Rounds were measured on a ring. A third and a fourth neighbor add a tenth, which is left out.
    "onebit": Overhead(copies=5),
    "cpd": Overhead(copies=5),
    "pd": Overhead(copies=4.5),
}

OUTER_MOMENTUM_COPIES = 3  # added to "pd" by `LocalAdamW`: half of the tensors that it reads and writes
