"""What the run report says under `sparse`, and when it advises it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decent_opt import DecentConfig
from decent_opt.config.shares import most_slices
from decent_opt.monitoring.description import Method
from decent_opt.monitoring.sharding_advice import AccumulationAdvice
from tests.helpers.reports import fresh_reports
from tests.monitoring.simulated import Simulated, lines

AUTO = {"algorithm": "sparse"}
SPARSE = AUTO | {"tau": 0.5}


@pytest.fixture(autouse=True)
def new_process():
    with fresh_reports():
        yield


def waiting_run(options, is_sharded: bool, steps: int) -> Simulated:
    config = DecentConfig(**options)
    method = Method("sparse", config.bits, is_lossless=config.lossless, has_weights=is_sharded, adapts=True)
    if config.tau != "auto":
        method = replace(method, bits=config.bits / config.slices, slices=config.slices, adapts=False)
        method = replace(method, weight_share=config.weight_share if is_sharded else 1.0)
    run = Simulated(method)
    run.report.configure(config)
    run.report.is_sharded = is_sharded
    run.report.is_tunable = False
    run.train(steps, compute=0.1, wait=0.3)
    return run


@pytest.mark.parametrize(
    ("options", "is_sharded", "ending"),
    [
        (AUTO, False, "gradients take 2 bits, and their share per step adapts"),
        (SPARSE, True, "a step sends 1/2 of each gradient at 2 bits, and 10% of the weights move per step"),
        (SPARSE | {"tau": 0.33}, False, "1/3 of each gradient at 2 bits, and a low-rank part of the rest"),
        (SPARSE | {"cache_gb": 1}, False, "ignoring cache_gb, because the model is not sharded across hosts"),
        ({"weight_share": 0.2}, True, "gradients take 4 bits, and 20% of the weights move per step"),
        ({"weight_share": 0.2, "lossless": True}, True, "not quantized, and 20% of the weights move per step"),
        ({"weight_share": 0.2}, False, "ignoring weight_share, because the model is not sharded across hosts"),
    ],
)
def test_the_announcement_describes_what_runs(options, is_sharded: bool, ending: str, capsys) -> None:
    waiting_run(options, is_sharded, steps=1)
    printed = lines(capsys)
    assert printed[0].startswith("sparse exchange\n") and printed[-1].endswith(ending)


@pytest.mark.parametrize(
    ("options", "is_sharded", "stronger"),
    [
        (SPARSE, True, ', or try algorithm="sparse", tau=0.25, weight_share=0.05'),
        ({"weight_share": 0.2}, True, ', or try algorithm="sparse"'),
        (SPARSE, False, ', or try algorithm="sparse", tau="auto"'),
        (SPARSE | {"tau": 1 / 64}, False, ""),
        (AUTO, True, ""),
        (SPARSE | {"tau": 0.25}, True, ""),
        ({"weight_share": 0.2, "lossless": True}, True, ""),
    ],
)
def test_stronger_options_are_advised_within_limits(options, is_sharded: bool, stronger: str, capsys) -> None:
    waiting_run(options, is_sharded, steps=50)
    assert (
        lines(capsys)[-1]
        .partition(", which")[0]
        .partition(". ")[0]
        .endswith(f"use more gradient accumulation{stronger}")
    )


@pytest.mark.parametrize(("most", "last_wait", "advised_at"), [(1, 0.3, 50), (8, 0.3, 80), (16, 0.0, None)])
def test_advice_waits_until_the_share_has_stopped_falling(most: int, last_wait: float, advised_at, capsys) -> None:
    run = waiting_run(AUTO, False, steps=0)
    slices = 1
    advised = []
    for step in range(1, 300):
        if step == 8 or step % 16 == 0:
            slices = min(most, most_slices(0.0, step, is_sharded=False))
        run.report.end_exchange(replace(run.method, slices=slices))
        run.train(1, compute=0.1, wait=last_wait if slices == most else 0.3)
        advised += [step for line in lines(capsys) if line.startswith("advice")]
    assert advised == ([advised_at] if advised_at else [])


def test_advised_options_keep_the_method(capsys) -> None:
    advice = AccumulationAdvice(waiting_run(AUTO, True, steps=1).report, None)
    for number in range(8):
        advice.begin_backward(number // 2)
        advice.count_exchange("weight")
    assert 'algorithm="sparse", micro_batches=2 sends them once' in lines(capsys)[-1]
