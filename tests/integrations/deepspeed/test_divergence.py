"""ZeRO replicas that have diverged stop the run on every rank."""

import pytest
import torch

from decent_opt import DecentConfig
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.deepspeed.by_host import initialize_by_host
from tests.integrations.deepspeed.training import Model, train, two_hosts, unchanged_settings

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(300)


def diverge(rank, stage, name):
    model = Model()
    model.register_buffer("statistic", torch.zeros(3))
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
    config = DecentConfig(algorithm="allreduce", shard_group_size="host")
    with two_hosts(rank):
        engine, *_ = initialize_by_host(config, model=model, optimizer=optimizer, config=unchanged_settings(stage))
    model.statistic += rank
    train(engine, rank, range(1))
    if rank == 3 and name == "frozen.weight":
        getattr(model.frozen.weight, "ds_tensor", model.frozen.weight).data[0] += 1e-3
    elif rank == 3:
        engine.optimizer.param_groups[0]["lr"] = 0.02
    with pytest.raises(Disagreement, match=f"values of {name} after gradient exchange 2"):
        train(engine, rank, range(1, 2))
    engine.decent.close()


@pytest.mark.parametrize(("stage", "name"), [(3, "frozen.weight"), (2, r"head.bias and \d more")])
def test_a_change_on_one_rank_raises_on_every_rank(deepspeed_ranks, stage, name):
    deepspeed_ranks.run(diverge, 4, (stage, name))
