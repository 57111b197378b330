"""The momentum correction of the 1-bit sync with SGD."""

import copy
import json

import pytest
import torch

from decent_opt import Decentralized
from decent_opt.config.presets import ONEBIT_GOSSIP, ONEBIT_SGD
from decent_opt.state.optimizer_state import COPY, DRIFT
from decent_opt.state.param_groups import METHOD
from decent_opt.testing import run_ranks
from tests.native.in_torch import in_torch

SIZE, WORKERS, LR = 3000, 4, 0.01


def make(dtype=torch.float32, second=0.9, **options):
    """Two parameters; `second`: the momentum of the second."""
    x, y = (torch.nn.Parameter(torch.ones(SIZE, dtype=dtype)) for _ in range(2))
    base = torch.optim.SGD([{"params": [x]}, {"params": [y], "momentum": second}], LR, momentum=0.9)
    return [x, y], Decentralized(base, **{"algorithm": "onebit", **options})


def steps(rank, parameters, optimizer, numbers, after=lambda: None):
    """On gradients of 0.3, an offset of this worker's data, and noise."""
    for step in numbers:
        noise = torch.randn(2, SIZE, generator=torch.Generator().manual_seed(WORKERS * step + rank))
        parameters[0].grad, parameters[1].grad = (0.3 + (-1) ** rank + noise).to(parameters[0].dtype)
        optimizer.step()
        with torch.no_grad():
            after()


def trained(rank, count, options):
    parameters, optimizer = make(**options)
    steps(rank, parameters, optimizer, range(count))
    optimizer.close()
    return torch.stack(parameters).detach().float()


def on_all(count=60, workers=WORKERS, **options):
    return torch.stack(run_ranks(trained, workers, "loopback", (count, options), timeout=120))


def test_workers_stay_closer():
    assert on_all().std(0).mean() < 0.5 * on_all(momentum_pull=0).std(0).mean()


def test_average_follows_ddp():
    ddp = on_all(warmup_steps=60)[0]
    assert (on_all().mean(0) - ddp).abs().mean() < 2 * 0.03  # two of 60 steps; that comes of what owners owe
    torch.testing.assert_close(on_all(workers=2).mean(0), on_all(workers=2, warmup_steps=60)[0], rtol=0, atol=1e-4)


def test_native_correction_matches_torch():
    compiled = on_all(6, 2)
    with in_torch():
        assert ((on_all(6, 2) - compiled).abs() < 1e-5).float().mean() > 0.99  # next to 0 rounding decides a sign


def test_correction_with_16_bit_parameters():
    assert on_all(40, 2, dtype=torch.bfloat16).std(0).mean() < 0.5 * on_all(40, 2, momentum_pull=0).std(0).mean()


def kept(rank):
    parameters, optimizer = make(second=0)
    found = []
    for momentum in (0, 0.5, 0):  # as a schedule may set it
        optimizer.param_groups[1]["momentum"] = momentum
        steps(rank, parameters, optimizer, range(2))
        found.append([DRIFT in optimizer.state[p] for p in parameters])
    optimizer.close()
    return found


def test_no_correction_without_momentum():
    assert run_ranks(kept, 2, "loopback") == [[[True, False], [True, True], [True, False]]] * 2


def resumed(rank, rule):
    """Return the parameters of a run and of one resumed from its saved state, and the resumed run's topology."""
    parameters, optimizer = make(**rule)
    steps(rank, parameters, optimizer, range(7))
    state, values = copy.deepcopy((optimizer.state_dict(), parameters))
    for group in state["param_groups"] if rule else ():
        group[METHOD] = json.dumps(rule)  # as earlier releases stored their default
    steps(rank, parameters, optimizer, range(7, 14))
    optimizer.close()
    others, again = make()
    again.load_state_dict(state)
    for other, value in zip(others, values, strict=True):
        other.detach().copy_(value.detach())
    steps(rank, others, again, range(7, 14))
    again.close()
    return torch.stack(parameters).detach(), torch.stack(others).detach(), again.rounds.config.topology


@pytest.mark.parametrize(("rule", "topology"), [({}, "common"), (dict(ONEBIT_GOSSIP), "auto")])
def test_resume_bit_exact_including_from_gossip(rule, topology):
    for first, second, found in run_ranks(resumed, 3, "loopback", (rule,)):
        assert torch.equal(first, second) and found == topology


def set_by_hand(rank, share, value):
    parameters, optimizer = make()
    mask = torch.rand(SIZE, generator=torch.Generator().manual_seed(0)) < share
    steps(rank, parameters, optimizer, range(200), lambda: parameters[0].masked_fill_(mask, value))
    optimizer.close()
    return float((optimizer.state[parameters[0]][COPY][mask] - value).std())


@pytest.mark.parametrize(
    ("workers", "share", "value"),
    [
        (2, 1.0, 1.0),
        pytest.param(4, 0.9, 0.0, marks=pytest.mark.long),
        pytest.param(4, 1.0, 1.0, marks=pytest.mark.long),
    ],
)
def test_manually_set_weights_do_not_oscillate(workers, share, value):
    assert run_ranks(set_by_hand, workers, "loopback", (share, value), timeout=120)[0] < 10 * LR * 1.3  # a step


def after_a_pause(rank):
    parameters, optimizer = make()
    for lr, numbers in ((LR, range(10)), (1e-12, range(10, 13)), (LR, range(13, 16))):
        for group in optimizer.param_groups:
            group["lr"] = lr
        steps(rank, parameters, optimizer, numbers)
    optimizer.close()
    return float((parameters[0].detach() - 1).abs().max())


def test_stable_with_learning_rate_near_zero():
    assert max(run_ranks(after_a_pause, WORKERS, "loopback")) < 1.5  # 13 steps of the workers' own would be 1 long


def test_no_warnings(caplog):
    on_all(2, 2), on_all(2, 2, order="fresh"), on_all(2, 2, **ONEBIT_SGD)
    assert not caplog.records


def rolled_back(rank, consensus):
    """As torch.distributed.checkpoint does it: the optimizer's own state is filled in place, and loaded."""
    parameters, optimizer = make()
    steps(rank, parameters, optimizer, range(4))
    if consensus:
        optimizer.consensus_()
    saved, values = copy.deepcopy((optimizer.state_dict(), parameters))
    steps(rank, parameters, optimizer, range(4, 8))
    first, template = torch.stack(parameters).detach(), optimizer.state_dict()
    for index, entries in template["state"].items():
        for key, tensor in entries.items():
            tensor.copy_(saved["state"][index][key])
    optimizer.load_state_dict({**template, "param_groups": saved["param_groups"]})
    for parameter, value in zip(parameters, values, strict=True):
        parameter.detach().copy_(value.detach())
    steps(rank, parameters, optimizer, range(4, 8))
    optimizer.close()
    return torch.equal(first, torch.stack(parameters))


@pytest.mark.parametrize("consensus", [False, True])
def test_a_state_may_be_loaded_in_place(consensus, caplog):
    assert all(run_ranks(rolled_back, 3, "loopback", (consensus,))) and not caplog.records


def without_drifts(rank):
    parameters, optimizer = make()
    steps(rank, parameters, optimizer, range(4))
    state = copy.deepcopy(optimizer.state_dict())
    for entries in state["state"].values():
        del entries[DRIFT]
    optimizer.load_state_dict(state)
    steps(rank, parameters, optimizer, range(4, 6))
    optimizer.close()


def test_missing_drift_state_warns(caplog):
    run_ranks(without_drifts, 2, "loopback")
    assert caplog.text.count("lacks decent_drift, so training continues but the resume is not bit-exact") == 1
