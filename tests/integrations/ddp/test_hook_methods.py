"""`QuantizedState` with the other methods that average gradients: its options and its saved state."""

import io

import pytest
import torch
from torch import nn

from decent_opt import ConfigError, DecentError, GossipState, QuantizedState, quantized_hook


def start(**options):
    torch.manual_seed(0)
    ddp = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)))
    state = QuantizedState(model=ddp, **options)
    ddp.register_comm_hook(state, quantized_hook)
    return ddp, torch.optim.SGD(ddp.parameters(), 0.1, momentum=0.5), state


def train(rank, ddp, optimizer, steps):
    for step in steps:
        torch.manual_seed(10 * step + rank)
        ddp(torch.randn(32, 64)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return nn.utils.parameters_to_vector(ddp.parameters()).detach()


def resumes(rank, options):
    first = start(**options)
    middle = train(rank, *first[:2], range(5))
    file = io.BytesIO()
    torch.save([part.state_dict() for part in first], file)
    expected = train(rank, *first[:2], range(5, 15))
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    second = start(**options)
    for part, state in zip(second, saved, strict=True):
        part.load_state_dict(state)
    error = (train(rank, *second[:2], range(5, 15)) - expected).norm() / (expected - middle).norm()
    assert second[2].monitor.bytes_sent < 0.7 * first[2].monitor.bytes_sent  # No warm-up is repeated.
    with pytest.raises(ConfigError, match="in the saved state"):
        start(bits=3)[2].load_state_dict(saved[2])
    return error


@pytest.mark.parametrize(
    ("options", "error"),
    [({}, 0), ({"algorithm": "blocks"}, 0), ({"algorithm": "sparse", "tau": 0.5, "warmup_steps": 2}, 0.3)],
)
def test_a_saved_state_resumes_with_the_same_options_only(ranks, options, error):
    assert max(ranks.run(resumes, 2, (options,))) <= error


def misuses(rank):
    with pytest.raises(DecentError, match="did you mean tau"):
        start(algorithm="sparse", **{"tau" if rank else "taus": 0.5})
    with pytest.raises(ConfigError, match="Use GossipState"):
        start(algorithm="pd")
    with pytest.raises(ConfigError, match=r"QuantizedState|quantized_hook"):
        GossipState(start()[1], algorithm="sparse")


def test_bad_options_raise_on_all_ranks_and_name_the_right_hook(ranks):
    ranks.run(misuses, 2)
