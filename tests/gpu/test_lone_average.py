"""A rank that saves alone gets the average, although the other ranks' streams are waiting for it."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.checks import counted

from decent_opt.integrations._internal.launcher import lone_average
from decent_opt.integrations._internal.launcher.edits import Edits
from tests.gpu.frameworks import on_hosts
from tests.integrations.launcher.local_scripts import launched
from tests.integrations.launcher.reading_script import Script, assert_is_some_average

pytestmark = pytest.mark.emulated


def save_on_rank_0():
    # The emulator completes an event only after many polls.
    with launched("bare cpd"), mock.patch.multiple(lone_average, POLL_SECONDS=0.001, STALL_SECONDS=60):
        script = Script("cuda")
        script.clamps = True
        saves = []
        for others_wait in (True, False):
            script.train(10)
            saves.append(script.read("torch.save").cpu() if dist.get_rank() == 0 else None)
            if others_wait:
                dist.all_reduce(torch.zeros(1, device="cuda"))
            script.train(3)
        dist.barrier()
        return saves, {step: weights.cpu() for step, weights in script.history.items()}


@pytest.mark.long
def test_rank_0_saves_the_average(ranks):
    saves, histories = zip(*on_hosts(ranks, save_on_rank_0), strict=True)
    for step, saved in zip((10, 23), saves[0], strict=True):
        assert_is_some_average(saved, step, histories)


def work_of_sampling(rank):
    edits = Edits([torch.ones(100, device="cuda", requires_grad=True) for _ in range(60)].copy)
    for _ in range(3):
        with counted() as counts:
            edits.begin_update()
            edits.end_update()
    return counts.launches, counts.syncs.total()


def test_sampling_the_weights_does_not_synchronize(ranks):
    ((launches, syncs),) = ranks.run(work_of_sampling, 1)
    assert launches <= 4
    assert syncs == 0
