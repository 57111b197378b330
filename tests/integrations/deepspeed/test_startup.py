"""DeepSpeed startup: no compilation, version checks, invalid config blocks and multiple engines."""

from __future__ import annotations

import base64
import importlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from decent_opt import ConfigError
from decent_opt.integrations._internal.deepspeed.private_api import settings_of
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)


# -- no compilation ------------------------------------------------------------------------------------------------


def built(rank: int, how: str) -> tuple[list[str], bool]:
    """What DeepSpeed would have compiled; is its table of what can be compiled as it was?"""
    import deepspeed

    from decent_opt.integrations.deepspeed import init_distributed, initialize

    of_torch: Any = importlib.import_module("deepspeed.comm.torch")  # its package has an attribute `torch` besides
    small.ready()
    table, asked = deepspeed.ops.__compatible_ops__, []
    load, before = of_torch.build_shm_op, dict(table)

    def build() -> None:
        if table.get("deepspeed_shm_comm"):
            asked.append("deepspeed_shm_comm")

    table["deepspeed_shm_comm"] = True
    of_torch.build_shm_op = build
    try:
        if how == "init_distributed":
            init_distributed()
        else:
            settings = small.settings(Cell(), {} if how == "block" else None)
            model = small.net()
            initialize(model=model, optimizer=small.sgd(model), config=settings)
        return asked, table["deepspeed_shm_comm"]
    finally:
        of_torch.build_shm_op = load
        table.update(before)


@pytest.mark.parametrize("how", ["block", "init_distributed"])
def test_nothing_is_compiled_on_cpus(deepspeed_ranks: RankPool, how: str) -> None:
    assert deepspeed_ranks.run(built, 2, (how,)) == [([], True)] * 2


def test_startup_is_unchanged_without_config_block(deepspeed_ranks: RankPool) -> None:
    assert deepspeed_ranks.run(built, 2, ("plain",)) == [(["deepspeed_shm_comm"], True)] * 2


# -- versions ------------------------------------------------------------------------------------------------------


def test_untested_version_reports_tested_ones(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    import deepspeed

    from decent_opt.integrations._internal.deepspeed import private_api as deepspeed_private

    monkeypatch.setattr(deepspeed, "__version__", "9.8.7")
    engine = SimpleNamespace(**dict.fromkeys(deepspeed_private._OF_THE_ENGINE))
    for _ in range(2):
        deepspeed_private.check_engine(engine)
    tested = ", ".join(deepspeed_private.TESTED["deepspeed"])
    assert caplog.messages == [f"deepspeed 9.8.7 is untested. The tested versions are {tested}."]
    del engine.param_names
    with pytest.raises(ConfigError) as error:
        deepspeed_private.check_engine(engine)
    assert str(error.value) == (
        "decent-opt needs DeepSpeedEngine.param_names, which deepspeed 9.8.7 does not have; install a version that it "
        f"was tested with ({tested}) or upgrade decent-opt."
    )


# -- bad blocks ----------------------------------------------------------------------------------------------------

BAD: list[tuple[object, str]] = [
    (5, "decent_opt must be a method's name or a mapping of options, got 5"),
    (None, "decent_opt must be a method's name or a mapping"),
    ([], "decent_opt must be a method's name or a mapping"),
    ("nowhere.json", "config must be a readable file, got 'nowhere.json'"),
    ({"period": "often"}, "period must be an integer from 1"),
    ({"algorithm": "pd", "topology": "rings"}, "topology must be a known name, got 'rings'"),
    ({"algorithm": "pd", "topology": "torus:3x3"}, "topology torus must have "),
    ({"algorithm": "cpd-paper", "compressor": "sing"}, "compressor must be one of argmax, identity, "),
    ({"shard_group_size": True}, 'shard_group_size must be None, "host" or an integer from 1'),
    ({1: 2}, "unknown option 1"),
]
BAD_STAGES: list[tuple[object, str]] = [
    (True, "zero_optimization must be "),
    (3, "zero_optimization must be "),
    ({"stage": "2"}, "zero_optimization.stage must be 0, 1, 2 or 3, got '2'"),
    ({"stage": 4}, "zero_optimization.stage must be 0, 1, 2 or 3, got 4"),
]


@pytest.mark.parametrize(
    ("more", "beginning"),
    [({"decent_opt": block}, text) for block, text in BAD]
    + [({"decent_opt": {}, "zero_optimization": zero}, text) for zero, text in BAD_STAGES],
    ids=str,
)
def test_bad_values_are_named_before_any_process_group(
    monkeypatch: pytest.MonkeyPatch, more: dict[str, Any], beginning: str
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "4")  # as launchers do
    with pytest.raises(ConfigError) as error:
        small.engine_of(Cell(), {**small.settings(Cell()), **more})
    assert str(error.value).startswith(beginning)
    assert not torch.distributed.is_initialized()


# -- several engines -----------------------------------------------------------------------------------------------


def together_and_alone(rank: int, stages: tuple[int, int]) -> list[bool]:
    """Two engines in one process, steps in turn: does each train as it would alone?"""
    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    cells, engines = [Cell(stage) for stage in stages], []
    for cell in cells:
        model = small.net()
        config = small.settings(cell, small.block_of(cell))
        engines.append(initialize(model=model, optimizer=small.sgd(model), config=config)[0])
    for step in range(5):
        for engine, cell in zip(engines, cells, strict=True):
            next(small.train(engine, cell, rank, range(step, step + 1)))
    found = [small.weights(engine) for engine in engines]
    for engine in engines:
        engine.decent.close()
    equal = []
    for weights, cell in zip(found, cells, strict=True):
        engine = small.engine_of(cell, small.settings(cell, small.block_of(cell)))
        for _ in small.train(engine, cell, rank, range(5)):
            pass
        equal.append(torch.equal(small.weights(engine), weights))
        engine.decent.close()
    return equal


@pytest.mark.long
@pytest.mark.parametrize(
    "stages",
    [pytest.param((0, 0), marks=pytest.mark.long), pytest.param((0, 1), marks=pytest.mark.long), (3, 2)],
    ids=str,
)
def test_two_engines_in_a_process(deepspeed_ranks: RankPool, stages: tuple[int, int]) -> None:
    assert deepspeed_ranks.run(together_and_alone, 4, (stages,)) == [[True, True]] * 4


# -- reading the config --------------------------------------------------------------------------------------------


def test_the_config_is_read_in_every_form_that_deepspeed_accepts(tmp_path: Path) -> None:
    text = '{"train_batch_size": 8, // DeepSpeed allows comments\n}'
    file = tmp_path / "ds.json"
    file.write_text(text, "utf-8")
    for source in (file, str(file), base64.urlsafe_b64encode(text.encode()).decode()):
        assert settings_of(source) == {"train_batch_size": 8}
    with pytest.raises(ConfigError, match=r"must be a dict, a JSON file or JSON in base64, got 'missing\.json'"):
        settings_of("missing.json")
