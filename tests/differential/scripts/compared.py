"""Run another script's scenarios under `--compare`, each with a comparison of its own: compared.py SCRIPT ARGUMENT...

The schedule is shortened so that steps 5 to 7 are plain, and a clock on which later steps take longer makes them lose.
"""

import itertools
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import harness

from decent_opt.launcher import comparison, decision

run = harness.run
ticks = itertools.count()


def run_as_new_job(*args, **kwargs):
    decision.current_job().__init__(harness.dist.group.WORLD)
    return run(*args, **kwargs)


if __name__ == "__main__":
    clock = SimpleNamespace(perf_counter=lambda: next(ticks) ** 2)
    vars(comparison).update(STRICT_STEPS=0, UNTIMED_STEPS=2, TIMED_STEPS=1, time=clock)
    harness.run = run_as_new_job
    runpy.run_path(str(Path(__file__).with_name(sys.argv.pop(1))), run_name="__main__")
