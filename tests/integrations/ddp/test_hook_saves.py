"""`gossip_hook` warns about the state dict of one replica, as `decentralize` does."""

from unittest import mock

import pytest
from torch.nn.parallel import DistributedDataParallel

from decent_opt import GossipState, gossip_hook
from decent_opt.checkpoint import mixture
from tests.integrations.ddp.small_ddp import net, sgd, train


def warnings_of_saves(rank, algorithm):
    ddp = DistributedDataParallel(net())
    optimizer = sgd(ddp)
    state = GossipState(optimizer, ddp=ddp, algorithm=algorithm, warmup_steps=1)
    ddp.register_comm_hook(state, gossip_hook)
    with mock.patch.object(mixture.logger, "warning") as warning:
        train(ddp, optimizer, rank, range(1))
        ddp.state_dict()
        train(ddp, optimizer, rank, range(1, 3))
        state.rounds.consensus_()
        ddp.state_dict()
        train(ddp, optimizer, rank, range(3, 4))
        with state.rounds.averaged():
            ddp.state_dict()
        before = warning.call_count
        ddp.module.state_dict()
        ddp.state_dict()
    state.rounds.close()
    return before, warning.call_count


@pytest.mark.parametrize("algorithm", ["pd", "cpd", "cpd-paper", "onebit"])
def test_saving_one_replica_warns_once(ranks, algorithm):
    assert ranks.run(warnings_of_saves, 2, (algorithm,)) == [(0, 1)] * 2
