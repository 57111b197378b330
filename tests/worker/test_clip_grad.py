"""`optimizer.clip_grad_norm_` clips by the norm that DDP's mean gradient would have."""

import math
from functools import partial

import pytest
import torch

from decent_opt import Decentralized
from decent_opt.testing import run_ranks

SIZE, WORKERS = 3000, 4
SGDM = partial(torch.optim.SGD, momentum=0.9)


def clipped(rank, mean, kind=torch.optim.AdamW, options=None, steps=70, last=1.0, norm_type=2, most=1.0):
    """The last gradient, what clipping has left of it, and the norm that was returned."""
    x, unused = (torch.nn.Parameter(torch.ones(SIZE)) for _ in range(2))
    optimizer = Decentralized(kind([x, unused], lr=1e-3), **options or {"algorithm": "onebit"})
    generator = torch.Generator().manual_seed(rank)
    for _ in range(steps):
        x.grad = mean + torch.randn(SIZE, generator=generator)
        optimizer.clip_grad_norm_(x, 1.0)
        optimizer.step()
    gradient = last * (mean + torch.randn(SIZE, generator=generator))
    x.grad = gradient.clone()
    norm = optimizer.clip_grad_norm_(iter([x, unused]), most, norm_type)
    optimizer.close()
    return gradient, x.grad, norm


def on_all(*args, workers=WORKERS, **kwargs):
    found = run_ranks(lambda rank: clipped(rank, *args, **kwargs), workers, "loopback", timeout=60)
    return map(torch.stack, zip(*found, strict=True))


@pytest.mark.parametrize(
    ("kind", "workers"), [pytest.param(torch.optim.AdamW, 4, marks=pytest.mark.long), (SGDM, 5)], ids=["AdamW", "SGD"]
)
@pytest.mark.parametrize(
    "mean", [pytest.param(0.0, marks=pytest.mark.long), pytest.param(0.5, marks=pytest.mark.long), 5.0]
)
def test_mean_gradient_norm_matches_ddp(mean, kind, workers):
    gradients, left, norms = on_all(mean, kind, workers=workers)
    # The moment has noise, too. A worker's own norm is up to twice as large.
    assert norms.tolist() == pytest.approx([float(gradients.mean(0).norm())] * workers, rel=0.08)
    assert float(left.mean(0).norm()) == pytest.approx(1, rel=0.08)


@pytest.mark.parametrize(
    ("last", "length"),
    [pytest.param(0.0, 0.0, marks=pytest.mark.long), (2.0, 2 / 1.25), pytest.param(1e4, 1.0, marks=pytest.mark.long)],
)
def test_a_hard_batch_keeps_its_weight_and_a_spike_does_not(last, length):
    _, left, _ = on_all(0.0, last=last)
    assert float(left.mean(0).norm()) == pytest.approx(length, rel=0.08)


def test_no_clipping_when_mean_norm_is_small():
    gradients, left, _ = on_all(0.0, most=0.7 * SIZE**0.5)
    assert torch.equal(gradients, left)


def test_an_overflow_shows_in_the_norm():
    *_, norms = on_all(0.0, steps=35, last=math.inf)
    assert not norms.isfinite().any()


@pytest.mark.parametrize(
    "how",
    [
        {"kind": torch.optim.SGD},
        {"kind": SGDM},
        {"options": {"algorithm": "pd", "period": 4}},
        {"steps": 0},
        pytest.param({"norm_type": math.inf}, marks=pytest.mark.long),
    ],
    ids=["no momentum", "SGD with few workers", "parameters", "first step", "largest element"],
)
def test_falls_back_to_local_norm(how):
    gradients, left, norms = on_all(0.0, **{"steps": 20, **how})
    torch.testing.assert_close(norms, gradients.norm(how.get("norm_type", 2), dim=1))
    torch.testing.assert_close(left, gradients / norms[:, None])
