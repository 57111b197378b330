"""`order` and `dense` adjust the default exchange; other options replace it."""

import pytest
import torch

from decent_opt import PDSGDM, ConfigError, DecentConfig, Decentralized
from decent_opt.testing import run_ranks


def in_force(rank, kind, options):
    model = torch.nn.Linear(3, 3)
    optimizer = Decentralized(kind(model.parameters(), lr=0.1), model=model, **options)
    model(torch.full((3,), float(rank))).sum().backward()
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.close()
    return optimizer.rounds.config.to_dict()


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
@pytest.mark.parametrize("options", [{"order": "fresh"}, {"dense": ["bias"], "period": "auto"}], ids=str)
def test_order_and_dense_keep_other_defaults(kind, options):
    default, adjusted = (run_ranks(in_force, 2, "loopback", (kind, given))[0] for given in ({}, options))
    assert adjusted == default | options


@pytest.mark.parametrize(
    "make",
    [
        lambda p: DecentConfig(order="fresh", period=4),
        lambda p: PDSGDM(p, order="fresh"),
        lambda p: DecentConfig(order="fresh", sync_init=False),
        lambda p: Decentralized(torch.optim.SGD(p), order="fresh").load_state_dict(
            PDSGDM([torch.zeros(3)]).state_dict()
        ),
    ],
)
def test_order_and_dense_are_rejected_with_parameter_gossip(make):
    with pytest.raises(ConfigError, match='order must be unset with algorithm="pd"'):
        make([torch.nn.Parameter(torch.zeros(3))])
