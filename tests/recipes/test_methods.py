"""Recipes use `allreduce` by default, and only `--algorithm` selects another method."""

from __future__ import annotations

import json
from typing import Any

import pytest

from decent_opt import ConfigError, DecentConfig
from decent_opt.recipes import causal_lm, fsdp_lm, image_classification, machines, text_classification
from decent_opt.recipes.support.catalogue import HERE
from decent_opt.recipes.support.flags import parse
from decent_opt.recipes.support.methods import describe, method_of, name_of, options_of


@pytest.mark.parametrize("recipe", [causal_lm, text_classification, image_classification, fsdp_lm])
@pytest.mark.parametrize(
    ("flags", "options"),
    [
        ("", {}),
        ("--algorithm allreduce", {"algorithm": "allreduce"}),
        ("--algorithm onebit --period 4", {"algorithm": "onebit", "period": 4}),
        ("--method PD --topology complete", {"algorithm": "pd", "topology": "complete"}),
        ("--method cpd", {"algorithm": "cpd"}),
        ("--method cpd --compressor int8", {"algorithm": "cpd", "compressor": "int8"}),
        ("--algorithm cpd-paper --period 2", {"algorithm": "cpd-paper", "period": 2}),
    ],
)
def test_flags_become_options(recipe: Any, flags: str, options: dict[str, Any]) -> None:
    assert options_of(parse(recipe.Settings, "", "", flags.split())) == options


@pytest.mark.parametrize("flags", ["--period 8", "--compressor sign", "--outer-momentum 0.5"])
def test_a_flag_without_its_method_is_rejected(flags: str) -> None:
    with pytest.raises(ConfigError, match=f"--algorithm must be .* with {flags}, got none"):
        options_of(parse(causal_lm.Settings, "", "", flags.split()))


@pytest.mark.parametrize(("recipe", "steps"), [(text_classification, 20), (image_classification, 30)])
def test_only_gossip_without_a_preset_has_a_warmup_by_default(recipe: Any, steps: int) -> None:
    assert recipe.warmup_steps(recipe.Settings(steps=100)) == 0
    assert recipe.warmup_steps(recipe.Settings(steps=100, method="cpd", period=8)) == 0
    assert recipe.warmup_steps(recipe.Settings(steps=100, method="pd")) == steps
    assert recipe.warmup_steps(recipe.Settings(steps=100, warmup=0.1)) == 10


def test_the_environment_takes_precedence_over_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENT_OPT_CONFIG", "cpd")
    assert method_of(causal_lm.Settings()) == "auto"
    assert options_of(causal_lm.Settings(period=4)) == {"period": 4}
    monkeypatch.setenv("DECENT_OPT_CONFIG", '{"timeout": 600}')  # It selects no method.
    assert method_of(causal_lm.Settings()) == "allreduce"


def test_a_lossless_run_is_not_named_as_quantized() -> None:
    assert describe(DecentConfig(lossless=True)) == "lossless all-reduce"
    assert describe(DecentConfig()) == "4-bit all-reduce"


@pytest.mark.parametrize("method", ["cpd", "onebit"])
def test_the_presets_of_cpd_are_named_by_their_options(method: str) -> None:
    assert name_of(causal_lm.Settings(method=method, period=4)) == "CPD sign, auto, p=4"


def test_the_defaults_of_the_other_recipes() -> None:
    assert options_of(machines.Settings()) == {}  # Elastic training needs local steps.
    assert json.loads((HERE / "configs" / "deepspeed.json").read_text("utf-8"))["decent_opt"] == "allreduce"


@pytest.mark.parametrize("recipe", [causal_lm, text_classification, image_classification, fsdp_lm, machines])
def test_the_help_lists_the_methods(recipe: Any, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        parse(recipe.Settings, "", "", ["--help"])
    printed = capsys.readouterr().out
    assert "--algorithm" in printed
    assert "None" not in printed
