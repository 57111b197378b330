"""All sources of options are merged option by option in one order, and only real conflicts are reported."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt import ConfigError, DecentConfig, Decentralized, QuantizedState, enable
from decent_opt.config import merge as merging
from decent_opt.config.layers import INHERITED, Layer, Layers, Priority, export_layers
from decent_opt.config.merge import merge
from decent_opt.config.method import SavedMethod, resolve_method
from decent_opt.config.sources import VARIABLE
from decent_opt.config.switches import Switch
from decent_opt.integrations._internal.deepspeed.block_options import with_block
from decent_opt.launcher import activation, environment, running_process
from decent_opt.monitoring.activity import ENABLED
from decent_opt.monitoring.announcements import launcher_usage
from decent_opt.monitoring.usage import Usage

# The order of docs/configuration.md, and how a warning names each source if it sets bits=2.
NAMES = {
    "command": """--config '{"bits": 2}'""",
    "flag": """--decent_opt '{"bits": 2}'""",
    "keywords": "the script's arguments (bits=2)",
    "config": "config={'bits': 2}",
    "argument": "decent_opt={'bits': 2}",
    "enable": "decent_opt.enable({'bits': 2})",
    "block": '"decent_opt" in DeepSpeed\'s config',
    "variable": f"""{VARIABLE}='{{"bits": 2}}'""",
}
TRAINER, CALL = {"flag", "argument"}, {"keywords", "config"}
# No entry point takes both kinds of arguments, and those of one call are a single source.
PAIRS = [pair for pair in itertools.combinations(NAMES, 2) if not (TRAINER & {*pair} and CALL & {*pair})]
PAIRS.remove(("keywords", "config"))


@pytest.fixture(autouse=True)
def new_process() -> Iterator[None]:
    """Restore the environment afterwards, and let `enable` set its options without patching this process."""
    merging._warn.cache_clear()
    stubs = dict.fromkeys(["_require_no_wrapper", "_check_change", "_watch_activity", "join_ranks"], mock.DEFAULT)
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(activation, "apply_patches"),
        mock.patch.multiple(running_process, **stubs),
    ):
        for name in ("RANK", VARIABLE, INHERITED, ENABLED):
            os.environ.pop(name, None)
        yield


def merged(**sources: dict[str, Any]) -> DecentConfig:
    """Set each source as its entry point does, in the order of a real job, and return the options of the run."""
    if "variable" in sources:
        os.environ[VARIABLE] = json.dumps(sources["variable"])
    if "command" in sources:
        environment.export_options(json.dumps(sources["command"]))
    if "enable" in sources:
        enable(sources["enable"])
    source = sources.get("config")
    if sources.keys() & TRAINER:
        pytest.importorskip("transformers")
        from decent_opt.integrations.transformers import _source

        flag = json.dumps(sources["flag"]) if "flag" in sources else None
        source = _source(sources.get("argument"), SimpleNamespace(decent_opt=flag))
    return merge(with_block(source, {"decent_opt": sources.get("block")}), sources.get("keywords"))


def optimizer_options(**options: Any) -> DecentConfig:
    parameter = torch.nn.Parameter(torch.zeros(2))
    return Decentralized(torch.optim.SGD([parameter], lr=0.1), **options).rounds.config


@pytest.mark.parametrize(("high", "low"), PAIRS)
def test_the_higher_source_wins_and_both_are_named(high: str, low: str, caplog: pytest.LogCaptureFixture) -> None:
    assert merged(**{high: {"bits": 2}, low: {"bits": 3}}) == DecentConfig(bits=2)
    assert caplog.messages == [f"Ignoring bits=3 from {NAMES[low].replace('2', '3')}, in favor of {NAMES[high]}."]


@pytest.mark.parametrize(("high", "low"), PAIRS)
def test_sources_without_a_conflict_are_merged_silently(high: str, low: str, caplog: pytest.LogCaptureFixture) -> None:
    config = merged(**{high: {"host_size": 2, "timeout": 5}, low: {"bits": 3, "timeout": 5.0}})
    assert config == DecentConfig(host_size=2, bits=3, timeout=5)
    assert not caplog.messages


@pytest.mark.parametrize(("high", "low"), PAIRS)
def test_a_higher_source_replaces_the_method(high: str, low: str, caplog: pytest.LogCaptureFixture) -> None:
    config = merged(**{high: {"algorithm": "allreduce"}, low: {"algorithm": "onebit", "period": 4, "timeout": 5}})
    assert config == DecentConfig(timeout=5)
    (line,) = caplog.messages
    assert line.startswith("Ignoring algorithm='onebit', period=4 from ")


def test_the_keywords_of_a_call_override_its_config_silently(caplog: pytest.LogCaptureFixture) -> None:
    assert merged(keywords={"bits": 2}, config={"bits": 3, "timeout": 5}) == DecentConfig(bits=2, timeout=5)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("high", "low", "kept"),
    [
        ({"lossless": True}, {"algorithm": "allreduce", "bits": 4, "cache_gb": 1}, {"algorithm", "cache_gb"}),
        ({"bits": 4}, {"lossless": True}, set()),
        ({"algorithm": "allreduce"}, {"tau": 0.5, "warmup_steps": 10, "host_size": 2}, {"host_size", "warmup_steps"}),
        ({"algorithm": "cpd"}, {"algorithm": "allreduce", "micro_batches": 2, "timeout": 5}, {"timeout"}),
        ({"warmup_steps": 5}, {"algorithm": "onebit", "period": 4}, {"algorithm", "period"}),
        ({"algorithm": "onebit"}, {"algorithm": "pd", "period": 8, "host_size": 2}, {"host_size"}),
        ({"algorithm": "onebit"}, {"period": 4}, {"period"}),
        ({"algorithm": "allreduce"}, {"bits": 2, "warmup_steps": 0}, {"bits", "warmup_steps"}),
    ],
)
def test_options_that_belong_together(
    high: dict[str, Any], low: dict[str, Any], kept: set[str], caplog: pytest.LogCaptureFixture
) -> None:
    assert merged(command=high, block=low) == DecentConfig(**{name: low[name] for name in kept}, **high)
    assert {name for name in low if f"{name}=" in "".join(caplog.messages)} == low.keys() - kept


@pytest.mark.parametrize("source", ["command", "variable", "enable", "block"])
@pytest.mark.parametrize("options", [{"host_size": 1}, {"timeout": 5}])
def test_completed_options_are_no_conflict(
    source: str, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    config = merged(**{source: options})
    assert merge(config) == config == DecentConfig(algorithm="allreduce", **options)
    assert not caplog.messages


@pytest.mark.parametrize("saved", [{"algorithm": "onebit", "period": 2}, {"algorithm": "allreduce", "bits": 2}])
def test_a_resumed_run_keeps_its_method(saved: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    requested = merged(command={"timeout": 5}, block={"host_size": 2})
    config = resolve_method(requested, saved=SavedMethod(saved)).config
    assert merge(config) == DecentConfig(**saved, timeout=5, host_size=2)
    assert not caplog.messages


def test_an_integration_can_override_merged_options() -> None:
    assert merge(merged(command={"host_size": "auto"}), {"host_size": 1}).host_size == 1


def test_the_command_applies_to_an_optimizer() -> None:
    environment.export_options('{"algorithm": "pd", "period": 3}')
    config = optimizer_options(config=DecentConfig(algorithm="pd", period=2, timeout=5), period=4)
    assert (config.period, config.timeout) == (3, 5)


def test_keywords_may_depend_on_the_command() -> None:
    command = {"algorithm": "pd", "period": 6}
    assert merged(command=command, keywords={"parts": 3}) == DecentConfig(**command, parts=3)


@pytest.mark.parametrize(
    ("command", "block", "message"),
    [
        ({"bits": 2}, {"algorithm": "cpd"}, 'with bits=2, got "cpd"'),
        ({"algorithm": "pd", "period": 3}, {"algorithm": "pd", "parts": 2}, "divides the period (3), got 2"),
    ],
)
def test_any_other_conflict_names_its_sources(command, block, message: str) -> None:
    with pytest.raises(ConfigError, match=f"in --config .* and {NAMES['block']}") as raised:
        merged(command=command, block=block)
    assert message in str(raised.value)


@pytest.mark.parametrize("keywords", [{"perod": 4}, {"bits": 5}, {"algorithm": "allreduce", "period": 4}])
def test_the_command_hides_no_invalid_keyword(keywords: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        merged(command={"bits": 2}, keywords=keywords)


@pytest.mark.parametrize(
    ("command", "tau"),
    [("lossless", None), ("onebit", None), ("blocks", 0.25), ('{"algorithm": "blocks", "tau": 0.5}', 0.5)],
)
def test_the_command_overrides_decent_opt_blocks(command: str, tau: float | None) -> None:
    settings = {"decent_opt_blocks": {"tau": 0.25, "block": 8}}
    environment.export_options(command)
    if tau is None:
        assert merge(with_block(None, settings)) == DecentConfig.load(command)
    else:
        assert merge(with_block(None, settings)) == DecentConfig(algorithm="blocks", estimator="unbiased", tau=tau)


def test_another_host_inherits_all_sources_by_value(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("bits: 3\ntimeout: 5\n", "utf-8")
    os.environ[VARIABLE] = str(path)
    environment.export_options("lossless")
    path.unlink()
    del os.environ[VARIABLE]
    merging._warn.cache_clear()
    activation.activate()
    assert merge() == DecentConfig(lossless=True, timeout=5)
    assert len(caplog.messages) == 1, "only the launcher reports the conflict"


def test_a_job_script_may_set_the_variable() -> None:
    environment.export_options("lossless")
    os.environ[VARIABLE] = '{"bits": 2, "timeout": 5}'
    activation.activate()
    assert merge() == DecentConfig(lossless=True, timeout=5)


def test_enable_replaces_its_earlier_config(caplog: pytest.LogCaptureFixture) -> None:
    enable({"bits": 2, "timeout": 5})
    enable({"bits": 3})
    enable()
    assert merge() == DecentConfig(bits=3)
    assert not caplog.messages


def test_a_variable_that_cannot_be_read_stops_no_configured_run(caplog: pytest.LogCaptureFixture) -> None:
    os.environ[VARIABLE] = "gone.yaml"
    assert optimizer_options(algorithm="pd", period=3).period == 3
    assert len(caplog.messages) == 1
    with pytest.raises(ConfigError, match=f"{VARIABLE} must be a readable file"):
        optimizer_options(period=3)


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_warns_and_only_once(rank: int, caplog: pytest.LogCaptureFixture) -> None:
    os.environ.update({VARIABLE: '{"period": 2}', "RANK": str(rank)})
    assert [optimizer_options(config={"period": 3}).period for _ in range(2)] == [3, 3]
    assert len(caplog.messages) == (rank == 0)


@pytest.mark.parametrize(
    ("command", "block", "variable"),
    [
        ({"algorithm": "allreduce"}, {"algorithm": "onebit"}, {"micro_batches": 4, "cache_gb": 3}),
        ({"algorithm": "onebit"}, {"algorithm": "allreduce"}, {"period": 4}),
        ({"lossless": False}, {"lossless": True}, {"bits": 2}),
        ({"algorithm": "pd", "period": 4}, {"period": 3}, {"algorithm": "pd", "period": 4, "parts": 2}),
    ],
)
def test_an_ignored_option_displaces_no_other(
    command: dict[str, Any], block: dict[str, Any], variable: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    assert merged(command=command, block=block, variable=variable) == DecentConfig(**variable | command)
    (line,) = caplog.messages
    assert f"from {NAMES['block']}, in favor of --config" in line


@pytest.mark.parametrize(
    ("command", "lost"), [("lossless", "lossless=True"), ('{"bits": 2}', "bits=2"), ("allreduce", None)]
)
def test_a_hook_of_the_script_reports_the_options_that_it_ignores(
    command: str, lost: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    environment.export_options(command)
    QuantizedState().close()
    assert [line.split()[1] for line in caplog.messages] == ([lost] if lost else [])


@pytest.mark.parametrize(
    ("current", "advised", "kept"),
    [
        ("lossless", {"micro_batches": 4}, {"lossless": True}),
        ("allreduce", {"cache_device": "gpu"}, {"algorithm": "allreduce"}),
        ("sparse", {"cached_export": True}, {"algorithm": "sparse"}),
        ('{"bits": 3, "recovery": true}', {"bits": 2}, {"recovery": True}),
        ('{"algorithm": "sparse", "bits": 4, "micro_batches": 4}', {"algorithm": "sparse"}, {"micro_batches": 4}),
        ('{"micro_batches": 4, "host_size": 1}', {"algorithm": "onebit"}, {"host_size": 1}),
    ],
)
def test_pasting_advice_keeps_the_options_that_suit_it(current, advised, kept) -> None:
    for usage, priority in [
        (Usage.LAUNCHER, Priority.COMMAND),
        (Usage.ENABLE, Priority.ENABLE),
        (Usage.RAY, Priority.VARIABLE),
    ]:
        export_layers(environment.portable_layers([Layer(priority, "the source", current)]))
        _, pasted, *_ = usage.spell(**advised).split("'")
        assert DecentConfig.load(pasted) == DecentConfig(**kept, **advised)


def test_advice_does_not_repeat_a_source_that_it_leaves_in_place() -> None:
    os.environ[VARIABLE] = '{"host_size": 1}'
    environment.export_options("allreduce")
    assert Usage.LAUNCHER.spell(algorithm="sparse") == "decent-opt run --config sparse"


def test_advice_survives_a_deleted_options_file(tmp_path: Path) -> None:
    os.environ[VARIABLE] = str(tmp_path / "deleted.yaml")
    assert Usage.RAY.spell(bits=2) == """DECENT_OPT_CONFIG='{"bits": 2}' in Ray's env_vars"""


def recipe_source(name: str) -> Layers:
    return Layers((Layer(Priority.FLAG, name, "lossless"),))


@pytest.mark.parametrize(
    ("command", "argument", "expected"),
    [
        ("lossless", None, "decent-opt run --config '{}'"),
        ("lossless", {"timeout": 5}, "decent-opt run --config '{}'"),
        (None, "lossless", "decent_opt.enable('{}')"),
        (None, recipe_source("--decent_opt lossless"), "--decent_opt '{}'"),
        (None, recipe_source("decent_opt in job.yaml"), "decent_opt: {} in the job file"),
    ],
)
def test_advice_names_the_source_that_the_user_has_typed(command, argument, expected) -> None:
    environment.export_options(command)
    enable(argument)
    options = '{"algorithm": "allreduce", "lossless": true, "micro_batches": 4}'
    assert launcher_usage().spell(micro_batches=4) == expected.format(options)
    assert launcher_usage().spell_switch(Switch.COMPARE) == ("--compare" if command else "DECENT_OPT_COMPARE=1")


def test_advice_names_the_launcher_if_the_script_only_calls_enable() -> None:
    with mock.patch("decent_opt.launcher.running_process.is_installed", return_value=True):
        enable()
    assert launcher_usage() is Usage.LAUNCHER


def test_advice_names_no_source_that_the_command_would_override() -> None:
    assert Usage.TRAINER.spell(algorithm="sparse") == 'decent_opt={"algorithm": "sparse"}'
    environment.export_options("allreduce")
    assert Usage.TRAINER.spell(algorithm="sparse") == "decent-opt run --config sparse"
    assert Usage.HOOK.spell(bits=2) == "QuantizedState(model=model, bits=2)"  # It ignores the command.
    assert Usage.HOROVOD.spell(algorithm="sparse", tau=0.5) == "compression=SparseCompression(tau=0.5)"
