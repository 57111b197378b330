"""Two torchrun workers, of which the second exits with an all-reduce in flight."""

import atexit
import ctypes

# The last thing that Python does before it ends, since it is registered first: it keeps the interpreter's lock, for
# which a thread of gloo may ask. Without this that is rare, and so is the abort.
atexit.register(ctypes.PyDLL(None).usleep, 400_000)

import time  # noqa: E402

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

from decent_opt.recipes.support.workers import leave_together  # noqa: E402

with leave_together():
    dist.init_process_group("gloo")
    import torch.distributed.nn.functional  # keeps the group, and so its threads: it is the default of arguments

    dist.barrier()
    first = dist.get_rank() == 0
    if first:
        time.sleep(0.2)
    dist.all_reduce(torch.ones(3), async_op=not first)
    if first:
        time.sleep(0.4)
        print("saved")
