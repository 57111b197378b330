"""`gossip_hook` warns about the state dict of one replica, as `decentralize` does."""

from unittest import mock

import pytest
from torch.nn.parallel import DistributedDataParallel

from decent_opt import GossipState, gossip_hook
from decent_opt.checkpoint import mixture
from tests.integrations.ddp.small_ddp import net, sgd, train


def warnings_of_saves(rank, algorithm, passes_model):
    ddp = DistributedDataParallel(net())
    optimizer = sgd(ddp)
    state = GossipState(optimizer, ddp=ddp if passes_model else None, algorithm=algorithm, warmup_steps=1)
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


@pytest.mark.parametrize("passes_model", [True, False])
@pytest.mark.parametrize("algorithm", ["pd", "cpd"])
def test_saving_one_replica_warns_once(ranks, algorithm, passes_model):
    assert ranks.run(warnings_of_saves, 2, (algorithm, passes_model)) == [(0, 1)] * 2
