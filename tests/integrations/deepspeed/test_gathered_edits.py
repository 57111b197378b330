"""Edits under `GatheredParameters` with one ZeRO-3 replica per shard group."""

from contextlib import suppress

import pytest
import torch
import torch.distributed as dist

from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.integrations._internal.deepspeed import gathered_edits
from decent_opt.integrations.deepspeed import initialize, shard_groups
from tests.helpers.torch_features import CAN_CHANGE_GLOO_TIMEOUT
from tests.integrations.deepspeed.training import Model, train, two_hosts

deepspeed = pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(300)

SETTINGS = {
    "train_micro_batch_size_per_gpu": 1,
    "zero_allow_untested_optimizer": True,
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 5000, "stage3_param_persistence_threshold": 400},
}
EXACT = {"algorithm": "allreduce", "lossless": True}
LOCAL = {"algorithm": "pd", "period": 8, "topology": "complete"}


def build(options, seed=0):
    """Return an engine, which is plain for None. The embedding is neither frozen nor in the optimizer."""
    model = Model(seed)
    trained = [p for layer in (model.hidden, model.optional, model.head) for p in layer.parameters()]
    config = SETTINGS if options is None else SETTINGS | {"decent_opt": {"shard_group_size": "host", **options}}
    return initialize(model=model, optimizer=torch.optim.SGD(trained, lr=0.1), config=config)[0]


def editing(parameters):
    return deepspeed.zero.GatheredParameters(parameters, modifier_rank=0)


def value(parameter):
    with deepspeed.zero.GatheredParameters(parameter):
        return parameter.detach().clone()


def load_on_rank_0(rank):
    found = []
    for options in (None, EXACT):
        with two_hosts(rank):
            engine = build(options)
        model = engine.module
        train(engine, rank, range(1))
        with editing(model.parameters()):
            if rank == 0:
                model.load_state_dict(Model(seed=1).state_dict())
        with editing(model.frozen.bias):
            model.frozen.bias.data.fill_(rank)
        loaded = [value(p) for p in model.parameters()]
        train(engine, rank, range(1, 2))
        found.append(loaded + [value(p) for p in model.parameters()])
    torch.testing.assert_close(*found)
    engine.decent.close()


def test_with_the_all_reduce_edits_act_as_in_plain_deepspeed(deepspeed_ranks):
    deepspeed_ranks.run(load_on_rank_0, 4)


def edit_differing_replicas(rank, size):
    with two_hosts(rank) as broadcasts:
        engine = build(LOCAL | {"shard_group_size": size}, seed=rank)
        model = engine.module
        assert torch.equal(value(model.embedding.weight), Model(seed=0).embedding.weight)
        train(engine, rank, range(1))
        own = value(model.head.weight)
        broadcasts.clear()
        with torch.inference_mode(), editing(model.parameters()):
            pass
        with editing(model.parameters()):
            if engine.mpu.get_data_parallel_rank() == 0:
                model.head.weight.data.mul_(2)
                model.frozen.weight.data.mul_(2)
        if rank >= 2:  # The other shard groups need not take part in an export of this replica.
            with own_is_wanted():
                engine._zero3_consolidated_16bit_state_dict()
        assert not broadcasts

    with suppress(KeyError), editing(model.parameters()):
        if rank == 0:
            model.frozen.bias.data.fill_(3)
            model.hidden.weight.data[0] = 4
            raise KeyError
    assert torch.equal(value(model.head.weight), 2 * own)
    assert value(model.frozen.bias).eq(3).all()
    edited = value(model.hidden.weight)
    engine.decent.close()
    return own, edited


@pytest.mark.parametrize(("world", "size"), [(4, "host"), (3, 1)])
def test_with_local_steps_only_edits_that_a_replica_lacks_are_copied(deepspeed_ranks, world, size):
    first, *_, last = deepspeed_ranks.run(edit_differing_replicas, world, (size,))
    assert not torch.equal(first[0], last[0])
    assert torch.equal(first[1], last[1])
    assert last[1][0].eq(4).all()


def edit_without_an_engine(rank):
    with two_hosts(rank):
        groups = shard_groups("host")
    settings = SETTINGS | {"bf16": {"enabled": True}}
    with deepspeed.zero.Init(data_parallel_group=groups.intra_node, config_dict_or_path=settings):
        layer = torch.nn.Linear(7, 1)  # the second shard of the bias is empty
        with editing(layer.parameters()):
            if rank == 0:
                layer.weight.data.fill_(5)
                layer.bias.data.fill_(5)
    assert all(value(p).eq(5).all() for p in layer.parameters())

    with pytest.raises(Disagreement, match="same parameters"), editing(layer.weight if rank < 2 else layer.bias):
        pass
    transport = gathered_edits._replicas[groups.intra_node]._transport
    if rank < 2 and CAN_CHANGE_GLOO_TIMEOUT:
        transport.wait_up_to(0.5)
        with pytest.raises(PeerLost, match="All ranks must enter GatheredParameters"), editing(layer.weight):
            pass
    dist.barrier()
    transport.close()


def test_edits_are_copied_before_an_engine_exists_and_mismatches_raise(deepspeed_ranks):
    deepspeed_ranks.run(edit_without_an_engine, 4)
