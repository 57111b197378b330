"""The options of `algorithm="allreduce"`."""

from __future__ import annotations

import json
import pickle
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decent_opt import ConfigError, DecentConfig
from decent_opt.cli.config import app


def test_bits_alone_changes_the_default_method() -> None:
    assert DecentConfig(algorithm="allreduce").bits == 4
    assert DecentConfig(bits=2).to_dict() == {"bits": 2}
    assert DecentConfig.load('{"bits": 3}', timeout=5).algorithm == "allreduce"
    assert DecentConfig.load({"timeout": 5}, bits=3).algorithm == "allreduce"
    assert DecentConfig.load(DecentConfig(bits=3), bits=2).bits == 2


@pytest.mark.parametrize(
    ("name", "value"),
    [("period", 8), ("topology", "ring"), ("compressor", "sign"), ("shard_state", True), ("on_peer_loss", "continue")],
)
def test_options_of_rounds_are_rejected(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f'with {name}={value!r}, got the default, "allreduce"'):
        DecentConfig.load({"bits": 4}, **{name: value})


def test_options_that_turn_a_feature_off_are_accepted() -> None:
    assert DecentConfig(bits=4, on_peer_loss="raise", warmup_steps=0, host_size=2, sync_init=False).host_size == 2


def test_bits_conflicts_with_another_algorithm() -> None:
    with pytest.raises(ConfigError, match='must be "allreduce" or "sparse" with bits=4, got "cpd"'):
        DecentConfig.load({"algorithm": "cpd"}, bits=4)


def test_a_pickle_from_before_bits_keeps_its_algorithm() -> None:
    old = DecentConfig(algorithm="pd", period=4)
    del old.__dict__["bits"]
    config = pickle.loads(pickle.dumps(old))
    assert config.algorithm == "pd"
    assert DecentConfig.load(config) == DecentConfig(algorithm="pd", period=4)


def test_check_prints_the_options_that_apply(tmp_path: Path) -> None:
    file = tmp_path / "run.json"
    file.write_text('{"bits": 2}')
    result = CliRunner().invoke(app, ["check", str(file)])
    assert result.exit_code == 0
    assert DecentConfig(**json.loads(result.stdout)).bits == 2
