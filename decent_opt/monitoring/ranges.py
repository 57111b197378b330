"""Names for the phases of a round in `torch.profiler`: decent_opt::encode, decent_opt::wait, decent_opt::decode."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch
from torch.profiler import record_function

_NOTHING = nullcontext()
is_profiling = getattr(torch.autograd, "_profiler_enabled", lambda: True)


def phase(name: str) -> AbstractContextManager[object]:
    """Label the block as "decent_opt::<name>" if a profiler is active in this thread."""
    # Without a profiler, `record_function` still costs 10 us, which matters for small buckets. The check costs 0.3 us.
    return record_function(f"decent_opt::{name}") if is_profiling() else _NOTHING
