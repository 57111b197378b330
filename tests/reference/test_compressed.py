"""CPD-SGDM against its reference after every step: compressors, both orders, options, several tensors and buckets."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import CPDSGDM, PDSGDM
from decent_opt.compression import names
from decent_opt.simulation import noisy_quadratics
from decent_opt.testing import RankPool, run_ranks
from tests.helpers.combinations import each_once, quick
from tests.reference.compressed_runs import OPTIONS, simulated_rows, train, worst

SPECS = [
    "identity",
    "bf16",
    "fp16",
    "sign",
    "sign:chunk=100",
    "topk:share=0.1",
    "topk-global:share=0.1",
    "random-blocks:block=64",
    "argmax",
    "randk",
    "randk:share=0.3,unbiased=yes",
    "int8",
    "int4",
    "int2",
]


def test_every_registered_compressor_is_compared() -> None:
    assert {spec.partition(":")[0] for spec in SPECS} >= {name for name in names() if "test" not in name}


@pytest.mark.parametrize(
    ("spec", "options"),
    quick(
        [
            ("identity", {"order": "paper"}),
            ("bf16", {"order": "paper"}),
            ("fp16", {"order": "paper"}),
            ("sign", {"order": "paper"}),
            ("sign:chunk=100", {"order": "paper"}),
            ("topk:share=0.1", {"order": "paper"}),
            ("topk-global:share=0.1", {"order": "paper"}),
            ("random-blocks:block=64", {"order": "paper"}),
            ("argmax", {"order": "paper"}),
            ("randk", {"order": "paper"}),
            ("randk:share=0.3,unbiased=yes", {"order": "paper"}),
            ("int8", {"order": "paper"}),
            ("int4", {"order": "paper"}),
            ("sign", {"order": "paper", "outer_momentum": 0.4, "warmup_steps": 5}),
            ("sign", {"order": "fresh", "outer_momentum": 0.4, "global_every": 3}),
            ("sign", {"order": "paper", "global_every": 4, "period": [(0, 2), (8, 3)]}),
        ],
        [
            *((spec, {"order": order}) for order in ("paper", "fresh") for spec in SPECS),
            *((spec, options) for options in OPTIONS for spec in ("sign", "randk:share=0.3,unbiased=yes")),
        ],
    ),
    ids=str,
)
def test_loopback_matches_reference(spec: str, options: dict[str, Any]) -> None:
    options = {"period": 3, "gamma": 0.4, **options}
    found = run_ranks(train, 4, "loopback", (4, 24, torch.float64, {"compressor": spec, **options}), timeout=60)
    # Rounding in another order; a sign of a difference that is rounding alone could flip, but none is here.
    assert worst(found, simulated_rows(4, 24, spec, torch.float64, options)) < 1e-10


@pytest.mark.parametrize(("order", "n", "spec"), each_once(["paper", "fresh"], [2, 3, 4, 8], SPECS))
def test_processes_equal_threads(ranks: RankPool, order: str, n: int, spec: str) -> None:
    arguments = (n, 15, torch.float32, {"compressor": spec, "period": 3, "order": order, "gamma": 0.4})
    virtual = run_ranks(train, n, "loopback", arguments, timeout=60)
    assert all(torch.equal(a, b) for a, b in zip(ranks.run(train, n, arguments), virtual, strict=True))


def dense(rank: int, n: int) -> Tensor:
    """The last parameters of PD-SGDM and of CPD-SGDM without compression, side by side."""
    results = []
    for kind, options in ((PDSGDM, {}), (CPDSGDM, {"compressor": "identity", "gamma": 1.0, "order": "fresh"})):
        task = noisy_quadratics(n, 30, sigma=0.3)
        x = torch.nn.Parameter(torch.ones(30, dtype=torch.float64))
        optimizer = kind([x], lr=0.1, momentum=0.9, period=4, **options)  # type: ignore[operator]
        for step in range(1, 41):
            x.grad = task.gradient(rank, x.detach(), step)
            optimizer.step()
        results.append(x.detach())
    return torch.stack(results)


def test_identity_with_gamma_1_in_fresh_order_is_pd_sgdm() -> None:
    for pair in run_ranks(dense, 5, "loopback", (5,), timeout=60):
        assert torch.allclose(pair[0], pair[1], rtol=0, atol=1e-12)
