"""DeepSpeed in the docs: the diffs of local-steps.md run, and the unsupported settings raise with their advice."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import PDSGDM, ConfigError
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell
from tests.integrations.hugging_face.environment import diff_of, side, table

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)
PD = {"algorithm": "pd"}
BY_HOST = {"algorithm": "allreduce", "shard_group_size": "host"}
ROWS = [(first, advice[0]) for first, advice in table("../integrations/README.md", "DeepSpeed settings").items()]


# -- the diffs -----------------------------------------------------------------------------------------------------


def follow(rank: int, sign: str, folder: str) -> tuple[Tensor, int]:
    """Run the program before ("-") or after ("+") the diff; the weights, and rounds."""
    settings, program = (side(diff_of("local-steps.md", "DeepSpeed", index), sign) for index in (0, 1))
    small.ready()
    Path(folder, f"{rank}.json").write_text(settings.replace("cpd", "onebit"), "utf-8")  # with a fixed period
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


# The start of a setting's path -> the other settings that it needs to take effect.
CONTEXT: dict[str, dict[str, Any]] = {
    "zero_optimization.offload_optimizer.device": {"zero_optimization": {"stage": 2}},
    "zero_optimization.offload_optimizer.ratio": {
        "zero_optimization": {"stage": 3, "offload_optimizer": {"device": "cpu"}}
    },
    "zero_optimization.zenflow": {"zero_optimization": {"stage": 2}},
    "zero_optimization": {"zero_optimization": {"stage": 3}},
    "data_types": {"bf16": {"enabled": True}, "zero_optimization": {"stage": 1}},
    "decent_opt.on_peer_loss": {"decent_opt": {"algorithm": "pd"}},
    "decent_opt.dense": {
        "decent_opt": {"algorithm": "cpd-paper", "shard_group_size": 2},
        "zero_optimization": {"stage": 1},
    },
}


def settings_with(path: str, value: str) -> dict[str, Any]:
    """Return the settings for a row that reads `path=value`."""
    settings = deepcopy(next((more for start, more in CONTEXT.items() if path.startswith(start)), {}))
    *parents, key = path.split(".")
    inner = settings
    for parent in parents:
        inner = inner.setdefault(parent, {})
    inner[key] = json.loads(value)
    return settings


def with_settings(more: dict[str, Any]) -> object:
    zero = more.get("zero_optimization")
    sharded = isinstance(zero, dict) and zero["stage"] > 0
    config = {**small.settings(Cell()), "decent_opt": PD | {"shard_group_size": 2} if sharded else PD, **more}
    return small.engine_of(Cell(), config)


def with_arguments(**more: Any) -> object:
    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    model = more.pop("model", None) or small.net()
    chosen = {"optimizer": small.sgd(small.net()), **more}
    return initialize(model=model, config=small.settings(Cell(), PD), **chosen)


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
        "`MoE` layers": lambda: with_arguments(model=nn.Sequential(empty(MoE))),
        "a decent-opt optimizer": lambda: with_arguments(optimizer=PDSGDM(small.net().parameters())),
        "a custom `mpu`": lambda: with_arguments(mpu=object()),
        "Muon with ZeRO and the quantized all-reduce": lambda: small.engine_of(
            Cell(2),
            {**small.settings(Cell(2), BY_HOST), "optimizer": {"type": "Muon", "params": {}}},
            client=False,
        ),
    }


def refuse(rank: int) -> list[tuple[str, str]]:
    """Each row, and what came of it."""
    found = []
    for first, _ in ROWS:
        try:
            if setting := re.search(r"`([\w.]+)=([^`]+)`", first):
                with_settings(settings_with(*setting.groups()))
            else:
                ways()[first]()
            found.append((first, "nothing"))
        except ConfigError as error:
            found.append((first, str(error)))
    return found


def test_documented_unsupported_settings_raise_with_advice(deepspeed_ranks: RankPool) -> None:
    for found in deepspeed_ranks.run(refuse, 2):
        for (first, message), (_, advice) in zip(found, ROWS, strict=True):
            assert advice in message, f"{first}: {message}"
            assert "\n" not in message


def test_table_lists_every_checked_setting() -> None:
    from decent_opt.integrations._internal.deepspeed import checks as deepspeed_checks
    from decent_opt.integrations._internal.deepspeed import global_settings

    written = " ".join(first for first, _ in ROWS)
    for path, _, _ in deepspeed_checks._SETTINGS:
        if path.rpartition(".")[2] in global_settings._CROSS_HOST:  # These are ignored with a warning.
            continue
        assert f"`{path}=" in written
        assert (f"local steps: `{path}=" in written) == (path in deepspeed_checks._ONLY_WITH_ROUNDS)
