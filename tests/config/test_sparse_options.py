"""The preset `sparse` and its options: validation, merging, and checkpoints."""

from __future__ import annotations

import json
import pickle

import pytest
from typer.testing import CliRunner

from decent_opt import ConfigError, DecentConfig
from decent_opt.cli import app
from decent_opt.config import merge
from decent_opt.config.layers import Layer, Priority
from decent_opt.config.method import SavedMethod, options_to_save, resolve_method

SPARSE = {"algorithm": "sparse"}
PRESET = {"algorithm": "sparse", "estimator": "cyclic", "tau": "auto", "bits": 2, "weight_share": "auto"}
FIXED = PRESET | {"tau": 0.5, "weight_share": 0.1}


@pytest.mark.parametrize("options", [{}, {"tau": "auto"}, {"bits": 4}, {"cache_gb": 2}])
def test_an_option_changes_only_itself(options) -> None:
    config = DecentConfig.load("sparse", **options)
    assert {name: getattr(config, name) for name in PRESET | options} == PRESET | options
    assert DecentConfig(**config.to_dict()) == config


@pytest.mark.parametrize("options", [{"tau": 0.33}, {"tau": 1}, {"tau": None}, {"weight_share": 1}])
def test_one_explicit_share_fixes_the_other_as_in_0_6(options) -> None:
    assert DecentConfig(**SPARSE, **options) == DecentConfig(**FIXED | options)


@pytest.mark.parametrize("options", [PRESET | {"tau": 0.5}, {"weight_share": "auto"}, PRESET | {"algorithm": "blocks"}])
def test_the_shares_adapt_only_together_and_only_with_sparse(options) -> None:
    with pytest.raises(ConfigError, match='can be "auto" only together'):
        DecentConfig(**options)


@pytest.mark.parametrize(
    ("saved", "given", "expected"),
    [(FIXED, {}, FIXED), (PRESET, {}, PRESET), (FIXED, {"tau": "auto"}, PRESET), (PRESET, {"tau": 0.5}, FIXED)],
)
def test_a_resumed_run_keeps_its_kind_of_share_unless_it_asks_for_the_other(saved, given, expected) -> None:
    resumed = resolve_method(DecentConfig(**SPARSE, **given), saved=SavedMethod(saved | {"bits": 3}))
    assert resumed.config == DecentConfig(**expected | {"bits": 3})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("tau", value) for value in (0, 0.4, 0.01, 5e-324, 2, "half")),
        *(("weight_share", value) for value in (0, 10, None, True, float("nan"), "10%")),
        ("bits", 1),
        ("estimator", "unbiased"),
        ("lossless", True),
        ("period", 2),
    ],
)
def test_a_bad_value_gets_one_sentence(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=f"^({name} must|algorithm must .* with {name}=).*, got .*$"):
        DecentConfig(**SPARSE, **{name: value})


@pytest.mark.parametrize(
    ("higher", "lower", "expected", "warns"),
    [
        (SPARSE, {"bits": 3}, PRESET | {"bits": 3}, False),
        ({"tau": 0.25}, SPARSE, FIXED | {"tau": 0.25}, False),
        ({"weight_share": 0.05}, SPARSE, FIXED | {"weight_share": 0.05}, False),
        (SPARSE, DecentConfig(**SPARSE, tau=0.25), FIXED | {"tau": 0.25}, False),
        ({"tau": 0.25}, PRESET, FIXED | {"tau": 0.25}, True),
        (PRESET, SPARSE | {"warmup_steps": 5}, PRESET | {"warmup_steps": 5}, False),
        (SPARSE, {"lossless": True, "host_size": 4}, PRESET | {"host_size": 4}, True),
        (SPARSE, {"algorithm": "blocks", "tau": 0.125}, PRESET, True),
        ("allreduce", PRESET, {"algorithm": "allreduce"}, True),
        ("lossless", SPARSE, {"algorithm": "allreduce", "lossless": True}, True),
        ("lossless", {"weight_share": 0.1}, {"algorithm": "allreduce", "lossless": True}, True),
    ],
)
def test_the_preset_merges_with_other_sources(higher, lower, expected, warns: bool, monkeypatch) -> None:
    warnings = []
    monkeypatch.setattr(merge, "_warn", warnings.append)
    layers = [Layer(Priority.COMMAND, "higher", higher), Layer(Priority.SCRIPT, "lower", lower)]
    assert merge.merge_layers(layers) == DecentConfig(**expected)
    assert bool(warnings) == warns


@pytest.mark.parametrize("options", [SPARSE | {"tau": 0.25, "bits": 4}, {"weight_share": 0.2}])
def test_a_checkpoint_restores_the_options_unless_the_run_names_another_method(options) -> None:
    config = DecentConfig(**options)
    saved = SavedMethod(options_to_save(config))
    resumed = resolve_method(DecentConfig(), saved=saved)
    assert resumed.config == config
    assert saved.matches(config) and not saved.matches(DecentConfig.load(config, weight_share=0.5))
    assert resolve_method(DecentConfig(algorithm="blocks"), saved=saved).config == DecentConfig(algorithm="blocks")


def test_the_options_that_0_6_stored_for_sparse_get_its_name() -> None:
    saved = SavedMethod(FIXED | {"algorithm": "blocks", "tau": 0.25})
    assert resolve_method(DecentConfig(**SPARSE), saved=saved).config == DecentConfig(**SPARSE, tau=0.25)


def test_an_older_pickle_is_not_sparse() -> None:
    config = DecentConfig(algorithm="blocks")
    del vars(config)["weight_share"]
    assert not pickle.loads(pickle.dumps(config)).has_sparse_method


def test_config_check_spells_out_the_preset() -> None:
    result = CliRunner().invoke(app, ["config", "check", "sparse"])
    assert json.loads(result.stdout) == {"algorithm": "sparse", "tau": "auto", "bits": 2, "weight_share": "auto"}
    assert "sparse exchange" in result.output
    assert "sparse" in DecentConfig.json_schema()["properties"]["algorithm"]["enum"]
