"""Recipes use `allreduce` by default, and the flags of earlier releases select the same methods as before."""

from __future__ import annotations

import json
from dataclasses import make_dataclass
from typing import Any

import pytest

from decent_opt.recipes import causal_lm, fsdp_lm, image_classification, machines, text_classification
from decent_opt.recipes.support.catalogue import HERE
from decent_opt.recipes.support.flags import parse
from decent_opt.recipes.support.methods import method_flag, options_of

RING = {"period": 8, "topology": "ring"}
PD = {"algorithm": "pd", **RING}
SIGNS = {"algorithm": "cpd-paper", "compressor": "sign", "order": "fresh", **RING}


@pytest.mark.parametrize("recipe", [causal_lm, text_classification, image_classification, fsdp_lm])
@pytest.mark.parametrize(
    ("flags", "options"),
    [
        ("", {"algorithm": "allreduce"}),
        ("--algorithm auto", {}),
        ("--algorithm allreduce", {"algorithm": "allreduce"}),
        ("--algorithm onebit --period 4", {"algorithm": "onebit", "period": 4}),
        ("--period 8", PD),
        ("--topology complete", {"algorithm": "pd", "period": 8, "topology": "complete"}),
        ("--method pd", PD),
        ("--method cpd", {"algorithm": "cpd"}),
        ("--method cpd --period 8", SIGNS),
        ("--algorithm cpd --compressor int8 --period 2", {**SIGNS, "compressor": "int8", "period": 2}),
    ],
)
def test_flags_become_options(recipe: Any, flags: str, options: dict[str, Any]) -> None:
    assert options_of(parse(recipe.Settings, "", "", flags.split())) == options


def test_a_compressor_alone_still_selects_pd_and_warns(caplog: pytest.LogCaptureFixture) -> None:
    assert options_of(parse(causal_lm.Settings, "", "", ["--compressor", "sign"])) == PD
    assert "--compressor has no effect, because the method is pd. Add --algorithm cpd." in caplog.text


@pytest.mark.parametrize(("recipe", "steps"), [(text_classification, 20), (image_classification, 30)])
def test_only_gossip_without_a_preset_has_a_warmup_by_default(recipe: Any, steps: int) -> None:
    assert recipe.warmup_steps(recipe.Settings(steps=100)) == 0
    assert recipe.warmup_steps(recipe.Settings(steps=100, method="cpd")) == 0
    assert recipe.warmup_steps(recipe.Settings(steps=100, period=8)) == steps
    assert recipe.warmup_steps(recipe.Settings(steps=100, warmup=0.1)) == 10


@pytest.mark.parametrize(
    ("recipe", "flag"),
    [(causal_lm, "--warmup-steps"), (text_classification, "--warmup"), (image_classification, "--warmup")],
)
def test_a_warmup_alone_keeps_the_default_of_the_library(recipe: Any, flag: str) -> None:
    assert options_of(parse(recipe.Settings, "", "", [flag, "1"])) == {}
    assert options_of(parse(recipe.Settings, "", "", [flag, "0"])) == {"algorithm": "allreduce"}


def test_copies_of_earlier_recipes_keep_the_default_of_the_library() -> None:
    settings = make_dataclass("Settings", [("method", str, method_flag(ddp="plain DDP"))])
    assert options_of(parse(settings, "", "", [])) == {}


def test_the_environment_takes_precedence_over_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENT_OPT_CONFIG", "cpd")
    assert options_of(causal_lm.Settings()) == {}
    monkeypatch.setenv("DECENT_OPT_CONFIG", '{"timeout": 600}')  # It selects no method.
    assert options_of(causal_lm.Settings()) == {"algorithm": "allreduce"}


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
