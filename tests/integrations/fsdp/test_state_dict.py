"""With local steps, the state dict of a sharded model never mixes the layers of different workers."""

import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.nn.utils import parameters_to_vector

from decent_opt import DecentError, checkpoint
from decent_opt.integrations._internal.fsdp import saving
from tests.integrations.fsdp.small_fsdp import Net, loss_of, make, rows, sharded, whole


def trained(rank, algorithm="pd"):
    net, mesh = sharded(hybrid=True)
    optimizer = make(net, mesh, "sgdm", algorithm=algorithm, period=8, timeout=30)
    train(rank, net, optimizer, range(3))
    return net, optimizer


def train(rank, net, optimizer, steps):
    for step in steps:
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
        optimizer.zero_grad()


def vector_of(state):
    net = Net(0)
    net.load_state_dict(state)
    return parameters_to_vector(net.parameters()).detach()


def save(rank, folder, way, algorithm):
    net, optimizer = trained(rank, algorithm)
    with optimizer.averaged():
        mean = whole(net)
    assert not torch.allclose(mean, whole(net))
    if way == "after a rollback":
        checkpoint.save(folder / "own", model=net, optimizer=optimizer)
        net.state_dict()
        checkpoint.load(folder / "own", model=net, optimizer=optimizer)
    if way == "one rank is late":
        time.sleep(0.3 * (rank == 0))
    if way == "full":
        state = get_model_state_dict(net, options=StateDictOptions(full_state_dict=True))
    else:
        dcp.save(net.state_dict(), checkpoint_id=folder / "dcp")
        state = Net(1).state_dict()
        dcp.load(state, checkpoint_id=folder / "dcp")
    train(rank, net, optimizer, range(3, 5))
    optimizer.close()
    return vector_of(state), mean


@pytest.mark.parametrize(
    ("way", "algorithm"), [("dcp", "cpd"), ("full", "pd"), ("one rank is late", "pd"), ("after a rollback", "pd")]
)
def test_all_ranks_get_the_average(ranks, tmp_path, way, algorithm):
    for saved, mean in ranks.run(save, 4, (tmp_path, way, algorithm)):
        torch.testing.assert_close(saved, mean, rtol=0, atol=1e-6)  # `cpd` first completes its round.


def read_on_some(rank, readers, then):
    net, optimizer = trained(rank)
    own = whole(net)
    with mock.patch.object(saving, "WAIT_SECONDS", 0.2), mock.patch.object(saving.logger, "warning") as warning:
        if rank in readers:
            net.state_dict()
    if then == "a barrier":
        dist.barrier()
        assert torch.equal(whole(net), own)
    else:
        train(rank, net, optimizer, range(3, 9))
    net.state_dict()
    result = whole(net)
    optimizer.close()
    return warning.call_count, result


@pytest.mark.parametrize(("readers", "then"), [([0], "a barrier"), ([0, 1], "steps"), ([0, 2], "a barrier")], ids=str)
def test_a_call_on_some_ranks_warns_and_does_not_hang(ranks, readers, then):
    results = ranks.run(read_on_some, 4, (readers, then), timeout=60)
    assert [count for count, _ in results] == [rank in readers for rank in range(4)]
    assert all(torch.equal(weights, results[0][1]) for _, weights in results)


def read_in_turn(rank):
    net, optimizer = trained(rank)
    with mock.patch.object(saving, "WAIT_SECONDS", 0.1):
        if rank:
            net.state_dict()
        dist.barrier()
        if not rank:
            with pytest.raises(DecentError, match="would mix their layers"):
                net.state_dict()
    optimizer.close()


def test_ranks_that_miss_each_other_cannot_complete_a_checkpoint(ranks):
    ranks.run(read_in_turn, 4, timeout=60)
