"""Run `preempted_job.py STEP SCRIPT FLAGS`, and send SIGTERM to this rank's own torchrun during that step."""

import os
import runpy
import signal
import sys
import time

import trl.trainer.utils  # noqa: F401
from transformers import DefaultFlowCallback

from decent_opt.recipes.support import preemption


def give_notice(self, args, state, control, **others):
    if state.global_step + 1 == step:
        os.kill(torchrun, signal.SIGTERM)
        time.sleep(3)  # torchrun forwards it to this rank and its data loader's workers.


if __name__ == "__main__":
    # Triton's interpreter would take most of the time, so TRL computes its loss with torch.
    for name, module in list(sys.modules.items()):
        if name.startswith("trl.") and "_use_triton" in vars(module):
            module._use_triton = lambda device: False
    preemption._LONG_STEP_SECONDS = 3600  # The saved step must not depend on the machine's load.
    torchrun = os.getppid()
    step = int(sys.argv[1])
    DefaultFlowCallback.on_step_begin = give_notice
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")
