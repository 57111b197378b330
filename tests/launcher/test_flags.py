"""The launcher's flags and their variables, up to the environment in which the command starts."""

from __future__ import annotations

import os
import re
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist
from typer.testing import CliRunner

from decent_opt import Disagreement, __version__, run
from decent_opt._marker import MARKER
from decent_opt.cli import app
from decent_opt.config.switches import Switch, why_off
from decent_opt.launcher import activation
from decent_opt.launcher.environment import Flags
from tests.helpers.reports import forget_reports
from tests.launcher.handshake import check_as_rank_0_of_2


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    forget_reports()
    monkeypatch.setattr(activation, "switch_off", lambda: None)  # Other tests may rely on this process's patches.
    (tmp_path / "file").touch()


def launch(*words: str, **variables: str) -> tuple[dict[str, str] | None, str]:
    """Return the variables that the launcher adds for its command, or None if it starts none, and its output."""
    with mock.patch.dict(os.environ, variables), mock.patch.object(os, "execvp") as execute:
        before = dict(os.environ)
        result = CliRunner().invoke(app, ["run", *words])
        added = dict(os.environ.items() - before.items())
    assert result.exit_code == (0 if execute.called else 2), result.output
    assert not execute.called or execute.call_args.args[1][-1] == "true"
    return (added if execute.called else None), result.output


def on_another_host(added: dict[str, str] | None) -> mock._patch_dict:
    """Keep only the variables that DeepSpeed forwards, and check that a shell would not change ours."""
    assert added is not None
    assert all(re.fullmatch(r"[\w%=/+.~-]*", text) for name, text in added.items() if name.startswith("PYTHON_"))
    return mock.patch.dict(os.environ, {k: v for k, v in added.items() if k.startswith("PYTHON")}, clear=True)


@pytest.mark.parametrize("form", ["flags", "variables", "assignments"])
def test_switches_reach_other_hosts_with_absolute_paths(tmp_path: Path, form: str) -> None:
    file = "new folder/$run 100%.jsonl"
    values = {"COMPARE": "yes", "REQUIRE": "1", "METRICS": file, "TENSORBOARD": "board", "DEBUG": "1"}
    variables = {f"DECENT_OPT_{name}": value for name, value in values.items()}
    if form == "flags":
        flags = ["--compare", "--require", "--metrics", file, "--tensorboard", "board", "--debug"]
        added, _ = launch(*flags, "--", "true", DECENT_OPT_METRICS="overridden", DECENT_OPT_COMPARE="0")
    elif form == "variables":
        added, _ = launch("true", **variables)
    else:
        added, _ = launch("--", *(f"{name}={value}" for name, value in variables.items()), "true")
    with on_another_host(added):
        assert Switch.COMPARE.is_on and Switch.REQUIRE.is_on and Switch.DEBUG.is_on
        assert Switch.METRICS.text == str(tmp_path / file)
        assert Switch.TENSORBOARD.text == str(tmp_path / "board")


def test_a_command_may_begin_with_variables() -> None:
    added, _ = launch("--", "NCCL_DEBUG=INFO", "A=b=c", "PYTHONPATH=mine", "true")
    assert added is not None
    assert (added["NCCL_DEBUG"], added["A"]) == ("INFO", "b=c")
    assert added["PYTHONPATH"].endswith(f"bootstrap{os.pathsep}mine")
    assert run.read_arguments(["NCCL_DEBUG=INFO", "torchrun"]).is_command


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--compare --config onebit true", "--compare needs the default method or sparse without shard_group_size"),
        ('--config {"shard_group_size":2} DECENT_OPT_COMPARE=1 true', "DECENT_OPT_COMPARE needs the default"),
        ("DECENT_OPT_REQUIRE=maybe true", "DECENT_OPT_REQUIRE must be 1 or 0, got 'maybe'."),
        ("DECENT_OPT_DISABLE=2 true", "DECENT_OPT_DISABLE must be 1 or 0, got '2'."),
        ("--config of true", "and the launcher also takes off"),
        ("--metrics --compare -- true", "--metrics must be followed by a path, got '--compare'."),
        ("--tensorboard -- true", "--tensorboard must be followed by a path, got '--'."),
        ("--metrics . true", "--metrics must be a writable file, got '.'"),
        ("--metrics= true", "--metrics must be a writable file, got '': it is empty."),
        ("DECENT_OPT_METRICS=file/a.jsonl true", "file is not a folder."),
        ("--tensorboard file true", "--tensorboard must be a writable folder, got 'file'"),
        ("-- A=1", "COMMAND must name a program after its variables, got only 'A=1'."),
    ],
)
def test_invalid_flags_start_nothing(line: str, message: str) -> None:
    added, messages = launch(*line.split())
    assert added is None
    assert message in messages


@pytest.mark.parametrize(
    ("line", "variables", "setting"),
    [
        ("--config off --require", {}, "--config off"),
        ("", {"DECENT_OPT_CONFIG": "off"}, "DECENT_OPT_CONFIG='off'"),
        ("--config missing.yaml --compare", {"DECENT_OPT_DISABLE": "1"}, "DECENT_OPT_DISABLE=1"),
    ],
)
def test_off_exports_no_options(line: str, variables: dict[str, str], setting: str) -> None:
    added, messages = launch(*line.split(), "true", **variables)
    assert added == {"PYTHON_DECENT_OPT_DISABLE": "1", "PYTHONPATH": mock.ANY}  # The latter hides Accelerate's key.
    assert messages == f"decent-opt: turned off by {setting}, so the job runs unchanged.\n"


def test_the_command_overrides_a_variable_that_is_off() -> None:
    added, messages = launch("--config", "lossless", "true", DECENT_OPT_CONFIG="off")
    assert messages == ""
    with on_another_host(added):
        assert MARKER in os.environ
        assert why_off() is None


def test_the_module_takes_the_same_flags() -> None:
    given = run.read_arguments(["--compare", "--metrics", "a", "--tensorboard", "b", "train.py", "--require", "--m"])
    assert given.launcher_flags == Flags(compare=True, metrics="a", tensorboard="b")
    assert given.flags == ["--require", "--m"]


@pytest.mark.parametrize("switch", [Switch.COMPARE, Switch.REQUIRE])
def test_a_rank_with_other_flags_is_named(switch: Switch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(switch.value, "1")
    store = dist.HashStore()
    store.set("decent_opt/launcher/1", f"the quantized all-reduce of decent-opt {__version__}")
    with pytest.raises(Disagreement, match=f"with {switch.flag} on rank 0 and the quantized all-reduce on rank 1"):
        check_as_rank_0_of_2(store, "gloo")
