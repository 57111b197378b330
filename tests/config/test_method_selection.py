"""A name selects a method with its preset, an option changes only itself, and a saved run keeps its method."""

from __future__ import annotations

import copy
import json
from contextlib import closing

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from typer.testing import CliRunner

from decent_opt import CPDSGDM, PDSGDM, ConfigError, DecentConfig, Decentralized, LocalAdamW, decentralize
from decent_opt.cli import app
from decent_opt.config.merge import merge
from decent_opt.config.method import SavedMethod, method_to_save, options_to_save, resolve_method
from decent_opt.config.method_rules import accepted_options, foreign_options
from decent_opt.config.presets import PRESETS
from decent_opt.config.shares import FIXED_SHARES
from decent_opt.local_steps.state.saved_method import saved_method
from decent_opt.testing import run_ranks

OPTIMIZERS = {
    "SGD": lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    "SGDM": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9),
    "AdamW": torch.optim.AdamW,
    "RMSprop": torch.optim.RMSprop,
}

# The columns are entry points. A method with rounds is shown with its period, and "error" is a `ConfigError`.
NEW_RUN = """
    options                decentralize  Decentralized
    none                   allreduce     cpd/128
    sync_init=false        allreduce     cpd/128
    overlap_steps=0        allreduce     cpd/128
    warmup_steps=5         allreduce     cpd/128
    bits=3                 allreduce     error
    tau=0.5                error         error
    period=4               error         cpd/4
    compressor="int8"      error         cpd/128
    overlap_steps=2        error         error
    algorithm="allreduce"  allreduce     allreduce
    algorithm="Sparse"     sparse        sparse
    algorithm="blocks"     blocks        blocks
    algorithm="CPD"        cpd/128       cpd/128
    algorithm="cpd-paper"  cpd-paper/8   cpd-paper/8
    algorithm="onebit"     onebit/1      onebit/1
    algorithm="pd"         pd/8          pd/8
"""

# After `load_state_dict`, with either entry point. The columns are the methods of the saved runs.
SAVED = {"pd": {"period": 4}, "cpd": {"period": 4}, "cpd-paper": {"period": 4}, "onebit": {}, "blocks": {}}
RESUMED = """
    options                pd           cpd          cpd-paper    onebit       blocks
    none                   pd/4         cpd/4        cpd-paper/4  onebit/1     blocks
    timeout=60             pd/4         cpd/4        cpd-paper/4  onebit/1     blocks
    algorithm="allreduce"  error        error        error        error        allreduce
    algorithm="pd"         pd/4         pd/8         pd/8         pd/8         pd/8
    algorithm="cpd"        cpd/128      cpd/4        cpd-paper/4  cpd/128      cpd/128
    algorithm="cpd-paper"  cpd-paper/8  cpd-paper/8  cpd-paper/4  cpd-paper/8  cpd-paper/8
    algorithm="onebit"     onebit/1     onebit/1     onebit/1     onebit/1     onebit/1
"""

# Another valid value of each option that does not depend on a third one.
OTHER_VALUES = {
    "averaged_moment": True, "bits": 3, "bucket_mb": 5.0, "buffers": "local", "cache_gb": 2.0, "compressor": "int8",
    "dense": ["*.bias"], "global_every": 4, "host_size": 2, "message_dtype": "bfloat16", "micro_batches": 2,
    "on_nonfinite": "raise", "order": "fresh", "outer_momentum": 0.3, "period": 16, "recovery": True, "report": False,
    "seed": 1, "tau": 0.25, "timeout": 7.0, "topology": "complete", "warmup_steps": 10, "weight_share": 0.5,
}  # fmt: skip


def parse(text):
    """Return a table's cells by row and column."""
    header, *rows = (line.split() for line in text.strip().splitlines())
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in rows}


def observe(table, select):
    """Return a table with the same rows and columns, filled by `select(options, column)`."""
    found = {row: {} for row in table}
    for row, cells in table.items():
        name, _, value = row.partition("=")
        for column in cells:
            try:
                found[row][column] = select({name: json.loads(value)} if value else {}, column)
            except ConfigError:
                found[row][column] = "error"
    return found


def wrap(entry_point, options, optimizer="AdamW"):
    model = nn.ParameterList([torch.ones(4)])
    base = OPTIMIZERS[optimizer](model.parameters())
    if entry_point == "decentralize":
        return decentralize(model, base, report=False, **options)
    return Decentralized(base, model=model, report=False, **options)


def running_method(optimizer):
    config = optimizer.rounds.config
    return f"{config.algorithm}/{optimizer.param_groups[0]['period']}" if config.has_rounds else config.algorithm


def state_after_a_step(rank, options):
    with closing(wrap("Decentralized", options)) as optimizer:
        (optimizer.param_groups[0]["params"][0] * (1.0 - 2 * rank)).sum().backward()
        optimizer.step()
        return optimizer.state_dict()


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_method_of_a_new_run(kind):
    def select(options, entry_point):
        with closing(wrap(entry_point, options, kind)) as optimizer:
            return running_method(optimizer)

    table = parse(NEW_RUN)
    assert run_ranks(lambda _: observe(table, select), 2, "loopback", timeout=60) == [table] * 2


@pytest.mark.parametrize("entry_point", ["decentralize", "Decentralized"])
def test_method_of_a_resumed_run(entry_point):
    def resume(rank):
        states = {name: state_after_a_step(rank, {"algorithm": name, **options}) for name, options in SAVED.items()}

        def select(options, saved):
            with closing(wrap(entry_point, options)) as optimizer:
                optimizer.load_state_dict(copy.deepcopy(states[saved]))
                return running_method(optimizer)

        return observe(table, select)

    table = parse(RESUMED)
    assert run_ranks(resume, 2, "loopback", timeout=60) == [table] * 2


@pytest.mark.parametrize(
    ("kind", "options", "name"),
    [(PDSGDM, {}, "pd"), (CPDSGDM, {}, "cpd-paper"), (LocalAdamW, {"warmup_steps": 2}, "pd")],
)
def test_the_classes_run_the_papers_settings(kind, options, name):
    config = kind([nn.Parameter(torch.ones(4))], period=4, **options).rounds.config
    assert (config.algorithm, config.period, config.parts, config.topology) == (name, 4, 1, "ring")


@pytest.mark.parametrize("name", PRESETS)
@given(data=st.data())
def test_options_change_only_themselves(name, data):
    names = data.draw(st.sets(st.sampled_from(sorted(OTHER_VALUES.keys() & accepted_options(name)))))
    options = {option: OTHER_VALUES[option] for option in names}
    expected = dict(DecentConfig(algorithm=name))
    if expected["period"] == "auto" and options.keys() & {"parts", "global_every", "outer_momentum"}:
        expected["period"] = 8  # They divide or count periods.
    if name == "sparse" and options.keys() & FIXED_SHARES.keys():
        expected |= FIXED_SHARES  # The two adapt together.
    assert dict(DecentConfig(algorithm=name, **options)) == expected | options


@pytest.mark.parametrize("name", PRESETS)
@given(data=st.data())
def test_options_at_their_present_values_change_nothing(name, data):
    changed = data.draw(st.sets(st.sampled_from(sorted(OTHER_VALUES.keys() & accepted_options(name)))))
    source = {"algorithm": name} | {option: OTHER_VALUES[option] for option in changed}
    config = merge(source)
    present = {option: value for option, value in config if not foreign_options({option: value}, name)}
    added = data.draw(st.sets(st.sampled_from(sorted(present))))
    again = merge(source, {option: present[option] for option in added})
    assert again == config
    assert options_to_save(again) == options_to_save(config)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"period": 4}, '"cpd", "onebit" or "pd" with period=4, got the default, "allreduce"; add algorithm="cpd" (or'),
        ({"period": 8}, 'with period=8, got the default, "allreduce"; add algorithm="cpd"'),
        ({"period": 4, "overlap_steps": 2}, 'must be "pd" with period=4, got the default, "allreduce"; add'),
        ({"compressor": "sign"}, """must be "cpd" or "onebit" with compressor='sign', got"""),
        ({"tau": 0.25}, 'must be "sparse" or "blocks" with tau=0.25, got'),
        ({"algorithm": "cpd", "bits": 2}, 'must be "allreduce" or "sparse" with bits=2, got "cpd"; change it, or'),
        ({"algorithm": "pd", "order": "fresh"}, """must be "cpd" or "onebit" with order='fresh', got "pd\""""),
    ],
    ids=str,
)
def test_an_option_of_another_method_gets_the_name_to_add(options, message):
    with pytest.raises(ConfigError, match=r"^algorithm must be ") as raised:
        DecentConfig(**options)
    assert message in str(raised.value)
    result = CliRunner().invoke(app, ["config", "check", json.dumps(options)])
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize("name", [*PRESETS, "lossless"])
def test_a_name_is_a_configuration_in_any_letter_case(name, monkeypatch):
    monkeypatch.setenv("DECENT_OPT_CONFIG", name.title())
    assert DecentConfig.load() == DecentConfig.load(name.upper()) == DecentConfig.load(name)
    printed = CliRunner().invoke(app, ["config", "check", name.upper()]).stdout
    assert DecentConfig(**json.loads(printed)) == DecentConfig.load(name)


def test_a_saved_run_keeps_its_preset_when_a_release_changes_that(monkeypatch):
    config = DecentConfig(algorithm="cpd", seed=3)
    stored = json.dumps(method_to_save(config))
    assert json.loads(stored)["name"] == "cpd"
    monkeypatch.setitem(PRESETS, "cpd", {"period": 32, "compressor": "int2"})
    for requested in (DecentConfig(), DecentConfig(algorithm="cpd")):
        assert resolve_method(requested, SavedMethod.read(json.loads(stored))).config == config


@pytest.mark.parametrize(
    ("saved", "option"),
    [
        ({"algorithm": "cpd", "period": 4, "seed": 3}, {"compressor": "int8"}),
        ({"algorithm": "cpd", "seed": 3}, {"period": 16}),
        ({"algorithm": "pd", "period": 4}, {"outer_momentum": 0.5}),
        ({"algorithm": "onebit", "period": 2, "parts": 2}, {"seed": 3}),
    ],
    ids=str,
)
def test_an_option_changes_only_itself_in_a_resumed_run(saved, option, caplog):
    def resume(rank):
        state = state_after_a_step(rank, saved)
        with closing(wrap("decentralize", {"algorithm": saved["algorithm"], **option})) as resumed:
            resumed.load_state_dict(state)
        with closing(wrap("decentralize", saved | option)) as new:
            assert resumed.rounds.config == new.rounds.config
            for key in ("period", "outer_momentum", "decent_gamma"):
                assert resumed.param_groups[0][key] == new.param_groups[0][key]

    run_ranks(resume, 2, "loopback", timeout=60)
    ((name, value),) = option.items()
    (warning,) = [message for message in caplog.messages if "was saved with" in message]
    assert f"continues with {name}={value!r}," in warning


ADAM_OF_0_6 = {"algorithm": "cpd", "compressor": "sign:chunk=256,gain=1.35", "period": 1, "topology": "common"}
CPD_OF_0_6 = {"algorithm": "cpd", "compressor": "sign", "gamma": 0.8, "period": 8, "parts": 8, "topology": "auto"}


@pytest.mark.parametrize(
    ("rule", "options", "expected"),
    [
        (None, {"period": 4}, {"algorithm": "pd", "period": 4}),
        (None, {"algorithm": "cpd", "seed": 1}, {"algorithm": "cpd-paper", "seed": 1}),
        (CPD_OF_0_6, {"algorithm": "cpd"}, {"algorithm": "cpd", "period": 8, "scale_steps": False}),
        (ADAM_OF_0_6, {"period": "auto"}, {"algorithm": "onebit", "period": "auto"}),
    ],
    ids=str,
)
def test_groups_of_0_6_get_the_name_of_their_method(rule, options, expected):
    group = {"decent_step": 9, "decent_rule": rule and json.dumps(rule), "decent_options": {json.dumps(options): {}}}
    assert resolve_method(DecentConfig(), saved_method(group)).config == DecentConfig(**expected)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"algorithm": "cpd"}, "cpd"),
        ({"algorithm": "cpd", "period": 4}, "cpd-paper"),
        ({"period": 4}, "pd"),
        ({"period": "auto"}, "onebit"),
        ({"algorithm": "onebit", "period": 2}, "onebit"),
    ],
    ids=str,
)
def test_recovery_manifests_of_0_6_get_the_name_of_their_method(options, name):
    resumed = resolve_method(DecentConfig(), SavedMethod.read(options)).config
    earlier_preset = {"period": 8, "scale_steps": False} if name == "cpd" else {}
    assert resumed == DecentConfig(**options | {"algorithm": name} | earlier_preset)


def test_recovery_manifests_with_a_global_model_continue_as_onebit():
    options = {"algorithm": "cpd", "topology": "common", "period": 4, "gamma": 1.0, "owner_momentum": 0.5}
    resumed = resolve_method(DecentConfig(), SavedMethod.read(options)).config
    assert resumed == DecentConfig(algorithm="onebit", period=4)
