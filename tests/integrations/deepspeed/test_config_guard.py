"""The first step raises if DeepSpeed's config has a `decent_opt` block that was never read."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from decent_opt import ConfigError
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small

SETTINGS: dict[str, dict[str, Any]] = {
    "a block, with ZeRO": {
        "decent_opt": {"algorithm": "pd", "period": 4, "shard_group_size": 1},
        "zero_optimization": {"stage": 2},
    },
    "blocks of gradients": {"decent_opt_blocks": {"tau": 0.5}},
    "a slip of the pen": {"decent-opt": {"algorithm": "pd", "period": 4}},
    "none": {},
}


def stepped(rank: int, make: str) -> dict[str, str]:
    """What the first step of an engine says, by its settings."""
    import deepspeed

    from decent_opt.integrations.deepspeed import initialize

    said = {}
    for name, more in SETTINGS.items():
        small.ready()
        model = small.net()
        try:
            function = deepspeed.initialize if make == "dotted" else initialize
            engine = function(
                model=model, optimizer=small.sgd(model), config=small.settings(small.Cell()) | more
            )[0]  # fmt: skip
            engine.backward(small.loss(engine, rank, 0))
            engine.step()
            said[name] = ""
        except ConfigError as error:
            said[name] = str(error)
    return said


def test_unread_config_block_raises(deepspeed_ranks: RankPool) -> None:
    pytest.importorskip("deepspeed", reason="deepspeed is not installed")
    (dotted,) = deepspeed_ranks.run(stepped, 1, ("dotted",))
    for name in ("a block, with ZeRO", "blocks of gradients"):
        assert "Call decent_opt.integrations.deepspeed.initialize" in dotted[name]
    assert "'decent-opt'" in dotted["a slip of the pen"]
    assert dotted["none"] == ""
    (ours,) = deepspeed_ranks.run(stepped, 1, ("ours",))
    assert {name for name, message in ours.items() if message} == {"a slip of the pen"}


ENGINES = """
class DeepSpeedEngine:
    config = {"decent_opt": {"algorithm": "pd", "period": 2}}
    def step(self): return "a step"
"""


@pytest.mark.parametrize("first", ["deepspeed", "decent_opt"])
def test_guard_is_independent_of_import_order(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, first: str) -> None:
    # A stand-in, since DeepSpeed itself is imported once in a process.
    (tmp_path / "deepspeed" / "runtime").mkdir(parents=True)
    for file, text in {"__init__.py": "", "runtime/__init__.py": "", "runtime/engine.py": ENGINES}.items():
        (tmp_path / "deepspeed" / file).write_text(text)
    for name in [name for name in sys.modules if name.partition(".")[0] == "deepspeed"]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr("decent_opt._patching.import_hook.changes", {})
    if first == "decent_opt":
        refuse_unread_blocks()
    module = import_module("deepspeed.runtime.engine")
    refuse_unread_blocks()
    engine = module.DeepSpeedEngine()
    with pytest.raises(ConfigError, match="initialize does not read"):
        engine.step()
    engine.decent = "attached"
    assert engine.step() == "a step"
    for name in ("deepspeed", "deepspeed.runtime", "deepspeed.runtime.engine"):
        monkeypatch.delitem(sys.modules, name)
