"""Every source accepts the spellings of a value that have only one meaning, and a refusal names its source."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from decent_opt import ConfigError, DecentConfig
from decent_opt.compression import make_compressor, registry
from decent_opt.config.accelerate_file import layer_in
from decent_opt.config.layers import INHERITED, as_layers
from decent_opt.config.merge import merge
from decent_opt.config.sources import OFF, VARIABLE
from decent_opt.config.switches import why_off
from decent_opt.integrations._internal.deepspeed.block_options import with_block
from decent_opt.launcher.environment import portable_layers
from decent_opt.topology import make_topology


@pytest.fixture(autouse=True)
def no_variables() -> Iterator[None]:
    with mock.patch.dict(os.environ, {VARIABLE: "", INHERITED: ""}):
        yield


@pytest.mark.parametrize(
    ("algorithm", "name", "written", "meant"),
    [
        ("allreduce", "bits", "3", 3),
        ("allreduce", "bits", 3.0, 3),
        ("allreduce", "warmup_steps", "1e3", 1000),
        ("allreduce", "timeout", " 60 ", 60.0),
        ("allreduce", "lossless", "TRUE", True),
        ("allreduce", "report", "OFF", False),
        ("allreduce", "sync_init", 0, False),
        ("allreduce", "cached_export", "Yes", True),
        ("allreduce", "cached_export", ["*.Gate"], ["*.Gate"]),
        ("allreduce", "cache_gb", "None", None),
        ("allreduce", "cache_device", "GPU", "gpu"),
        ("allreduce", "host_size", "8", 8),
        ("allreduce", "shard_group_size", "Host", "host"),
        ("allreduce", "buffers", {"*.Codes": "LOCAL"}, {"*.Codes": "local"}),
        ("BLOCKS", "estimator", "Unbiased", "unbiased"),
        ("pd", "period", "8", 8),
        ("pd", "period", [["0", 4.0], ["100", "8"]], [(0, 4), (100, 8)]),
        ("onebit", "period", "AUTO", "auto"),
        ("pd", "topology", "Torus:4X2", "torus:4x2"),
        ("pd", "topology", ["RING", [["1"]]], ["ring", [[1.0]]]),
        ("cpd", "gamma", "0.5", 0.5),
        ("cpd", "seed", str(2**63 - 1), 2**63 - 1),
        ("cpd", "compressor", "TopK:share=0.1", "topk:share=0.1"),
        ("cpd", "dense", "*.LayerNorm.*", ["*.LayerNorm.*"]),
    ],
)
def test_an_unambiguous_value_is_accepted(algorithm: str, name: str, written: Any, meant: Any, tmp_path: Path) -> None:
    options = {"algorithm": algorithm, name: written}
    (tmp_path / "run.yaml").write_text(json.dumps(options), "utf-8")
    for source in (options, json.dumps(options), tmp_path / "run.yaml", with_block(None, {"decent_opt": options})):
        assert repr(getattr(merge(source), name)) == repr(meant)


def test_another_letter_case_selects_the_same_preset() -> None:
    assert DecentConfig(algorithm="CPD", compressor="SIGN") == DecentConfig(algorithm="cpd", compressor="sign")


def test_names_and_their_options_may_be_in_any_letter_case(monkeypatch: pytest.MonkeyPatch) -> None:
    assert make_compressor("TOPK:Share=0.25") == make_compressor("topk:share=0.25")
    assert make_topology("Ring:Weights=UNIFORM", 4).name == "ring:weights=uniform"
    monkeypatch.setattr(registry, "_registry", dict(registry._registry))

    @registry.register
    @dataclass(frozen=True)
    class Mine(type(make_compressor("identity"))):  # type: ignore[misc]
        name = "MyCodec"

    assert isinstance(make_compressor(DecentConfig(algorithm="cpd", compressor="MyCodec").compressor), Mine)


@pytest.mark.parametrize("word", ["off", "OFF", "Off"])
def test_off_may_be_in_any_letter_case(word: str, tmp_path: Path) -> None:
    os.environ[VARIABLE] = word
    assert why_off() == f"{VARIABLE}={word!r}"
    assert DecentConfig.load() == merge() == DecentConfig()
    (tmp_path / "a.yaml").write_text(f"decent_opt: '{word}'", "utf-8")
    assert layer_in(str(tmp_path / "a.yaml")).source == OFF


@pytest.mark.parametrize("line", ["topology: rign", "topology: torus:4", "compressor: topk:share=2", "period: many"])
def test_the_launcher_names_the_file_and_the_key(line: str, tmp_path: Path) -> None:
    (tmp_path / "run.yaml").write_text(f"algorithm: cpd\n{line}", "utf-8")
    with pytest.raises(ConfigError, match=rf"^{line.partition(':')[0]} .* \(in .*run.yaml\)$"):
        portable_layers(list(as_layers(tmp_path / "run.yaml").items))


def test_deepspeeds_blocks_are_named_and_checked_in_any_letter_case() -> None:
    with pytest.raises(ConfigError, match=r"""^bits must .* \(under "decent_opt" in DeepSpeed's config\)$"""):
        merge(with_block(None, {"decent_opt": {"bits": 7}}))
    with pytest.raises(ConfigError, match='estimator must not be "cyclic"'):
        with_block(None, {"decent_opt_blocks": {"estimator": "CYCLIC"}})
