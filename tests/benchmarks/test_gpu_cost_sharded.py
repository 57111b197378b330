"""The counted costs of the sharded collectives match what follows from their design."""

from __future__ import annotations

import sys

import pytest
import torch

if sys.platform != "linux" or torch.cuda.is_available():
    pytest.skip("the simulated GPU needs Linux and Triton's interpreter", allow_module_level=True)
pytest.importorskip("triton")

from benchmarks.gpu_cost_sharded import HOSTS, MODELS, count, extrapolate

WIDTH = 4096
ROOT = [(WIDTH, WIDTH), (WIDTH, WIDTH), (WIDTH,)]
LAYER = [(WIDTH // 2, WIDTH), (WIDTH // 2, WIDTH), (WIDTH,)]


@pytest.mark.parametrize(("layout", "hosts", "gathers", "gathered"), [("fsdp2", 4, 3, 4), ("zero3", 2, 6, 6)])
def test_waits_and_bytes_follow_from_the_design(layout: str, hosts: int, gathers: int, gathered: int) -> None:
    """The model is as large as three square matrices. A micro-batch's all-gathers cover `gathered` of them."""
    counts = count([ROOT, LAYER], layout, hosts)
    fast = counts.steps["fast"].parts[:3]
    assert [(part.syncs, part.round_trips) for part in fast] == [(3, 3), (2, 2), (2, 2)]
    strict = counts.steps["strict"].parts[1]
    assert strict.syncs == strict.round_trips == gathers

    others = hosts - 1
    shard = 2 * 3 * WIDTH**2 / (8 * hosts)
    loaded = others * shard * gathered / 3
    held = others * shard * (2 if layout == "fsdp2" else 1)
    uploads = [loaded + 2 * shard, loaded + held, loaded + held]  # The old shard is read to measure and to encode.
    # The tolerances allow for the norms, and for the codecs' scales.
    assert [part.upload_bytes for part in fast] == pytest.approx(uploads, rel=1e-3)
    assert [part.download_bytes for part in fast] == pytest.approx([hosts * shard + held, held, 0], rel=1e-3)
    assert [16 * part.network_bytes / (others * shard) for part in fast] == pytest.approx([1, 0, 4], rel=0.1)
    assert counts.steps["first"].parts[0].network_bytes == pytest.approx(others * shard, rel=1e-3)
    assert counts.pinned_bytes >= hosts * shard + held


@pytest.mark.long
@pytest.mark.parametrize("layout", ["fsdp2", "zero3"])
def test_the_extrapolation_matches_a_count_of_all_layers(layout: str) -> None:
    arguments = MODELS["8B"][:4], layout, HOSTS["8B"]
    counted = count(*arguments)
    extrapolated = extrapolate(*arguments)
    assert extrapolated.pinned_bytes == pytest.approx(counted.pinned_bytes, abs=1e6)  # temporary tables
    for name, step in counted.steps.items():
        assert extrapolated.steps[name].parts == step.parts
        assert extrapolated.steps[name].gpu_bytes == pytest.approx(step.gpu_bytes, abs=1e6)
        assert 0 < step.gpu_bytes < 1e9
