"""Our connections get the default group's timeout, which is the Trainer's `ddp_timeout`, in every ZeRO stage."""

from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
import torch.distributed as dist

from decent_opt.communication import time_limit
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations.deepspeed import attach
from tests.integrations.deepspeed.sharded_engines import build

pytestmark = pytest.mark.timeout(200)


def timeouts(rank, stage, given):
    """Return the default group's timeout, and the set of those of our connections."""
    timeout = None if given is None else timedelta(seconds=given)  # DeepSpeed itself passes none.
    with mock.patch.object(dist, "new_group", partial(dist.new_group, timeout=timeout)):
        engine = build(stage, None)
    assert time_limit(engine.seq_data_parallel_group) != time_limit()
    attachment = attachment_of(attach(engine, {"algorithm": "allreduce", "host_size": 1}))
    transports = [collectives.group.control for collectives in attachment.sharded.active]
    found = {transport.timeout for transport in transports or [attachment.allreduce.transport]}
    engine.decent.close()
    return time_limit(), found


@pytest.mark.parametrize("stage", [0, 1, 2, 3])
def test_connections_get_the_timeout_of_the_default_group(deepspeed_ranks, stage):
    for limit, found in deepspeed_ranks.run(timeouts, 2, (stage, None)):
        assert found == {limit}


def test_a_group_keeps_the_timeout_that_the_script_gave_it(deepspeed_ranks):
    for _, found in deepspeed_ranks.run(timeouts, 2, (2, 47)):
        assert found == {47}
