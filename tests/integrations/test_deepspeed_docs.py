"""docs/deepspeed.md: its diffs are programs, and what it says is refused is refused, with its advice."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import PDSGDM, ConfigError
from decent_opt.testing import RankPool
from tests.integrations import small_deepspeed as small
from tests.integrations.hugging_face import DOCS, side
from tests.integrations.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)
TEXT = (DOCS / "deepspeed.md").read_text("utf-8")
ROWS: list[tuple[str, str]] = [
    (first.strip(), re.findall("`([^`]+)`", second)[0])
    for first, second in (
        line.strip("|").split(" | ")
        for line in TEXT.partition("## What is refused")[2].partition("## Launching")[0].splitlines()
        if line.startswith("|") and not line.startswith(("|---", "| with "))
    )
]


# -- the diffs -----------------------------------------------------------------------------------------------------


def follow(rank: int, sign: str, folder: str) -> tuple[Tensor, int]:
    """Run the program before ("-") or after ("+") the diff; the weights, and rounds."""
    diffs = re.findall(r"```diff\n(.*?)```", TEXT, re.DOTALL)
    settings, program = (side(diff.splitlines(), sign) for diff in diffs[:2])
    small.ready()
    Path(folder, f"{rank}.json").write_text(settings, "utf-8")
    scope: dict[str, Any] = {"model": small.net(), "batches": range(9), "loss": lambda e, i: small.loss(e, rank, i)}
    exec(program.replace('"ds.json"', repr(f"{folder}/{rank}.json")).replace('"out"', repr(folder)), scope)
    engine = scope["engine"]
    rounds = engine.decent.rounds.group["decent_round"] if hasattr(engine, "decent") else 0
    return small.weights(engine), rounds


def test_the_programs_before_and_after_the_diff(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    before = deepspeed_ranks.run(follow, 2, ("-", str(tmp_path)))
    after = deepspeed_ranks.run(follow, 2, ("+", str(tmp_path)))
    assert [rounds for _, rounds in before] == [0, 0]
    assert [rounds for _, rounds in after] == [9, 9]  # one at every step
    assert torch.equal(after[0][0], after[1][0])
    assert not torch.equal(after[0][0], before[0][0])
    exported = torch.load(tmp_path / "pytorch_model.bin", weights_only=True)
    assert torch.equal(torch.cat([p.reshape(-1) for p in exported.values()]), after[0][0])


# -- the table -----------------------------------------------------------------------------------------------------


def with_settings(more: dict[str, Any]) -> object:
    zero = more.get("zero_optimization")
    sharded = isinstance(zero, dict) and zero["stage"] > 0
    config = {**small.settings(Cell()), "decent_opt": {"shard_group_size": 2} if sharded else {}, **more}
    return small.engine_of(Cell(), config)


def with_arguments(**more: Any) -> object:
    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    model = more.pop("model", None) or small.net()
    chosen = {"optimizer": small.sgd(small.net()), **more}
    return initialize(model=model, config=small.settings(Cell(), {}), **chosen)


def empty(kind: type[nn.Module]) -> nn.Module:
    module = kind.__new__(kind)
    nn.Module.__init__(module)
    return module


def ways() -> dict[str, Callable[[], object]]:
    """What the rows say that are no settings."""
    from deepspeed.moe.layer import MoE
    from deepspeed.runtime.pipe.module import PipelineModule

    return {
        "a `PipelineModule`": lambda: with_arguments(model=empty(PipelineModule)),
        "a model with `MoE` layers": lambda: with_arguments(model=nn.Sequential(empty(MoE))),
        "`PDSGDM`, `LocalAdamW` or `Decentralized` as optimizer": lambda: with_arguments(
            optimizer=PDSGDM(small.net().parameters())
        ),
        "an `mpu` of your own": lambda: with_arguments(mpu=object()),
        "no optimizer": lambda: with_arguments(optimizer=None),
    }


def refuse(rank: int) -> list[tuple[str, str]]:
    """Each row, and what came of it."""
    found = []
    for first, _ in ROWS:
        code = first[1:].partition("`")[0]
        try:
            if code.startswith("{"):
                with_settings(json.loads(code))
            else:
                ways()[first]()
            found.append((first, "nothing"))
        except ConfigError as error:
            found.append((first, str(error)))
    return found


def test_every_row_of_the_table_is_refused_on_all_ranks_with_its_advice(deepspeed_ranks: RankPool) -> None:
    for found in deepspeed_ranks.run(refuse, 2):
        for (first, message), (_, advice) in zip(found, ROWS, strict=True):
            assert advice in message, f"{first}: {message}"
            assert "\n" not in message


def test_the_table_has_all_that_is_looked_for() -> None:
    from decent_opt.integrations._internal.deepspeed import checks as deepspeed_checks

    written = " ".join(first for first, _ in ROWS)
    for path, _, _ in deepspeed_checks._SETTINGS:
        assert f'"{path.split(".")[0]}"' in written
        assert f'"{path.split(".")[1 if "." in path else 0]}"' in written
