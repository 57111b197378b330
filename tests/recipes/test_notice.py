"""All ranks save at the same step after SIGTERM: at the next one if steps are short, and else at the current one."""

from __future__ import annotations

from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest

from decent_opt.communication import control
from decent_opt.recipes.support import preemption

NOTICE_STEP = 4


def step_of_save(rank, long_steps):
    callback = preemption._SaveOnNotice(control(), ExitStack())
    flow = SimpleNamespace(should_save=False)
    for step in range(1, 10):
        if (rank, step) == (1, NOTICE_STEP):
            callback()
        with mock.patch.object(preemption, "_LONG_STEP_SECONDS", -1 if rank == 0 and step in long_steps else 60):
            callback.on_step_end(None, None, flow)
        if flow.should_save:
            callback.on_train_end(None, None, flow)
            return step


@pytest.mark.parametrize(("long_steps", "saved"), [((), 5), (range(10), 4), ((1, 2), 5), ((3,), 4), ((4,), 5)])
def test_ranks_agree_on_the_step(ranks, long_steps, saved):
    assert ranks.run(step_of_save, 2, (long_steps,)) == [saved] * 2
