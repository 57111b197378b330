"""The `decent_opt` key in Accelerate's config file."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from decent_opt.config.merge import merge
from decent_opt.config.switches import Switch, why_off
from decent_opt.integrations._internal.deepspeed.block_options import with_block
from decent_opt.launcher import activation
from decent_opt.launcher.accelerate_launch import load_for_launch
from decent_opt.launcher.environment import export_options
from tests.helpers.ports import reserve_port
from tests.launcher.commands import ACCELERATE, check_active, launch

pytest.importorskip("accelerate")

HEAD = "distributed_type: MULTI_GPU\nnum_processes: 2\n"


@pytest.fixture(autouse=True)
def own_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(activation, "switch_off", lambda: None)  # Other tests may rely on this process's patches.
    with mock.patch.dict(os.environ):
        yield


def load(text: str) -> None:
    file = Path("acc.json" if text.startswith('"') else "acc.yaml")
    as_json = f'{{"distributed_type": "MULTI_GPU", "num_processes": 2, {text}}}'
    file.write_text(as_json if file.suffix == ".json" else HEAD + text, "utf-8")
    assert load_for_launch(str(file)).num_processes == 2


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("", {}),
        ("decent_opt:", {}),
        ("decent_opt: on", {}),
        ("decent_opt: pd\nnum_processes: 2", {"algorithm": "pd"}),
        ("decent_opt:\n  algorithm: cpd\n  gamma: 4e-1", {"algorithm": "cpd", "gamma": 0.4}),
        ('"decent_opt": {"bits": 2}', {"bits": 2}),
    ],
)
def test_options_are_exported(text: str, options: dict[str, Any]) -> None:
    load(text)
    assert merge().given() == options
    assert not why_off()


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("decent_opt: pdd", "decent_opt must be one of allreduce, "),
        ("decent_opt: 0", "decent_opt must be one of allreduce, "),
        ("decent_opt: {perod: 4}", "unknown option perod (did you mean period?)"),
        ("decent_opt: {algorithm: pd, topology: rign}", "got 'rign'"),
        ("decent_opt: {period: 4}", 'add algorithm="cpd"'),
        ("decent-opt: pd", "got 'decent-opt'"),
        ("decent_opt:\nperiod: 4", "period must be nested"),
        ("fsdp_config:\n  decent_opt: pd", "must be a top-level key"),
        ("decent_opt: pd\ndecent_opt: cpd", "'decent_opt' 2 times"),
        ("decent_opt: {bits: 2, bits: 3}", "'bits' 2 times"),
        ('"decent_opt": {"bits": 2, "bits": 3}', "'bits' 2 times"),
    ],
)
def test_mistakes_name_the_file(text: str, sentence: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        load(text)
    messages = capsys.readouterr().err
    assert sentence in messages and " in acc." in messages.replace("(", "")


def test_order_of_sources() -> None:
    os.environ["DECENT_OPT_CONFIG"] = '{"bucket_mb": 4, "timeout": 4}'
    export_options('{"algorithm": "pd", "period": 1}')
    load("decent_opt: {period: 2, warmup_steps: 2}")
    config = merge(with_block(None, {"decent_opt": {"warmup_steps": 3, "bucket_mb": 3}}))
    assert config.given() == {"algorithm": "pd", "period": 1, "warmup_steps": 2, "bucket_mb": 3, "timeout": 4}


@pytest.mark.parametrize("word", ["off", "'off'", "false"])
@pytest.mark.parametrize("command", [None, "pd"])
def test_off_yields_to_the_command(word: str, command: str | None) -> None:
    export_options(command)
    load(f"decent_opt: {word}")
    assert bool(why_off()) == (command is None)


def test_compare_is_checked_against_the_key() -> None:
    Switch.COMPARE.export()
    with pytest.raises(SystemExit):
        load("decent_opt: pd")


@pytest.mark.long
def test_two_ranks_follow_the_key(tmp_path: Path) -> None:
    text = f"{HEAD}main_process_port: {reserve_port()}\ndecent_opt:\n  bits: 3\n"
    Path("acc.yaml").write_text(text, "utf-8")
    command = ["accelerate", "launch", "--config_file=acc.yaml", ACCELERATE, ".", "together"]
    check_active(*launch(tmp_path, "--", *command), bits=3)
    assert Path("acc.yaml").read_text("utf-8") == text


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "program"), [([], "python -m accelerate.commands.launch"), (["--config=off"], "accelerate-launch")]
)
def test_default_file_in_a_shell(flags: list[str], program: str, tmp_path: Path) -> None:
    os.environ["HF_HOME"] = str(tmp_path / "home")
    file = tmp_path / "home" / "accelerate" / "default_config.yaml"
    file.parent.mkdir(parents=True)
    file.write_text("distributed_type: 'NO'\ndecent_opt: cpd\n", "utf-8")
    Path("show.py").write_text("import os; print(os.environ.get('DECENT_OPT_CONFIG'))", "utf-8")
    printed, _ = launch(tmp_path, *flags, "--", "sh", "-c", f"{program} show.py")
    assert printed.strip() == ("None" if flags else '{"algorithm": "cpd"}')
