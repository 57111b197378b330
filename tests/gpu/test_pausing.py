"""Every engine pauses and resumes on CUDA without a race, and trains as it does without decent-opt."""

from functools import partial

import pytest
import torch.distributed as dist

from tests.gpu.frameworks import on_hosts
from tests.integrations.engine_scripts import pauses_and_resumes
from tests.integrations.engines import DRIVERS, Zero

pytestmark = pytest.mark.emulated
QUICK = ("Ddp", "Fsdp2")


def on_cuda(driver):
    streams = {"zero": {"overlap_comm": True}} if isinstance(driver, Zero) else {}
    pauses_and_resumes(dist.get_rank(), driver.but(device="cuda", **streams))


@pytest.mark.parametrize(
    "driver", [pytest.param(one, marks=() if repr(one) in QUICK else pytest.mark.long) for one in DRIVERS], ids=repr
)
def test_pausing_and_resuming_changes_no_result(ranks, driver):
    on_hosts(ranks, partial(on_cuda, driver), (0, 0, 1, 1))
