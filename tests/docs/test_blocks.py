"""Run every code block of the README and the manual, or name the test that does, and check every command.

Commands that start training are only parsed here. test_commands.py and tests/recipes run those for a single host.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import shlex
from argparse import ArgumentParser
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent
from unittest import mock

import pytest
import typer
import yaml
from typer.testing import CliRunner

import decent_opt
from decent_opt.cli import app
from decent_opt.cli.doctor import import_checks
from decent_opt.config import DecentConfig
from decent_opt.recipes.support.catalogue import HERE, RECIPES
from decent_opt.run import read_arguments
from decent_opt.testing import RankPool
from tests.docs.blocks import BLOCKS, COMMANDS, PROGRAMS, ROOT, Block, run
from tests.integrations.hugging_face.environment import side
from tests.recipes.launching import read_flags

# What a block has in it -> why it does not run here. It is compiled all the same, and what it imports from us exists.
ELSEWHERE = {
    "deepspeed.zero.Init(": "needs DeepSpeed's own pool of ranks; tests/integrations/deepspeed/test_startup.py",
    "DecentSFTTrainer(": "needs data and a tokenizer; tests/integrations/hugging_face/test_trl.py, test_trainer.py",
    "AutoPeftModel": "loads what a training has saved; tests/recipes/test_lora.py",
    'pipeline("text-generation", "runs/sft_': "loads what a training has saved; tests/packaging/test_install.py",
    "from deepspeed import initialize": "tests/integrations/deepspeed/test_docs.py",
    '"steps_per_print"': "tests/integrations/deepspeed/test_docs.py",
    "decent_opt.enable(": "patches its process for good; tests/launcher/test_enable.py",
    "ray.init(": "needs Ray; tests/programs/test_ray.py",
    "export_weights(": "needs shards; tests/integrations/fsdp/test_export.py",
    "import horovod.torch": "needs Horovod; tests/horovod",
    "hvd.DistributedOptimizer(": "needs Horovod; tests/horovod",
    "from accelerate import Accelerator": "tests/integrations/hugging_face/test_accelerate.py",
    'meet="10.0.0.5:29700"': "needs a machine with that address; tests/islands",
    "import HfArgumentParser": "tests/integrations/hugging_face/test_trainer.py",
    "_example.py": "needs its own processes; tests/docs/test_examples.py, test_page_examples.py",
    "# train.py": "needs its own processes; tests/docs/test_commands.py",
    "fully_shard(": "tests/integrations/fsdp/test_gossip.py",
    "+ optimizer = decentralize(model, optimizer": "tests/integrations/ddp/test_docs.py",
}
# What stands in a block -> what stands there in the test.
HERE_IT_IS = {
    "host_groups(8)": "host_groups(1)",
    "[[0.5, 0.5, 0.0], [0.5, 0.0, 0.5], [0.0, 0.5, 0.5]]": "[[0.5, 0.5], [0.5, 0.5]]",
    "wheel_graph(3)": "path_graph(2)",
    "torch.distributed.destroy_process_group()": "",  # other tests use the group
}


def why_not(block: Block) -> str | None:
    return next((reason for part, reason in ELSEWHERE.items() if part in block.text), None)


@pytest.mark.parametrize("block", PROGRAMS, ids=lambda block: block.place)
def test_a_program_compiles_and_imports_what_exists(block: Block) -> None:
    sides = [side(block.text.splitlines(), sign) for sign in "+-"] if block.language == "diff" else [block.text]
    for text in sides:
        if text.lstrip().startswith("{"):
            json.loads(text)
            continue
        for node in ast.walk(ast.parse(dedent(text))):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("decent_opt"):
                assert all(exists(str(node.module), name.name) for name in node.names)


def exists(module: str, name: str) -> bool:
    """Has our module such a name? It is read: it may need a framework that is not installed."""
    spec = find_spec(module)
    assert spec is not None and spec.origin is not None
    return (
        re.search(rf"\b{name}\b", Path(spec.origin).read_text("utf-8")) is not None
        or find_spec(f"{module}.{name}") is not None
    )


# -- programs ------------------------------------------------------------------------------------------------------


def written(folder: Path) -> Path:
    """A folder with the files that the pages show, each of which says its name in its first line."""
    for block in BLOCKS:
        if named := re.match(r"# (\w+\.\w+)\n", block.text):
            (folder / named[1]).write_text(block.text, "utf-8")
    return folder


@pytest.mark.parametrize("block", [b for b in PROGRAMS if why_not(b) is None], ids=lambda block: block.place)
def test_a_program_runs(ranks: RankPool, block: Block, tmp_path: Path) -> None:
    text = side(block.text.splitlines(), "+") if block.language == "diff" else block.text
    for shown, here in HERE_IT_IS.items():
        text = text.replace(shown, here)
    ranks.run(run, 2, (text, str(written(tmp_path))))


def example(name: str) -> str:
    """The lines of a docstring that are set off and use what it is of; none: ""."""
    doc = inspect.getdoc(getattr(decent_opt, name)) or ""
    paragraphs = doc.partition("\nArgs:")[0].split("\n\n")
    return "\n".join(dedent(lines) for lines in paragraphs if lines.startswith("    ") and name in lines)


def test_the_examples_of_the_reference_run(ranks: RankPool, tmp_path: Path) -> None:
    examples = {name: text for name in decent_opt.__all__ if (text := example(name))}
    assert examples.keys() >= {"CPDSGDM", "DecentConfig", "Decentralized", "ISAGA", "JsonLines", "LocalAdamW", "PDSGDM"}
    for text in examples.values():
        ranks.run(run, 2, (text.replace("10_000", "3"), str(tmp_path)))


def test_every_example_names_its_method() -> None:
    calls = r"^.*(?:\bdecentralize|\.enable|= prepare|QuantizedState|GossipState)\(.*$"
    lines = [line for block in PROGRAMS for line in re.findall(calls, block.text, re.MULTILINE)]
    # The examples of these two pages name it in their framework's config.
    commands = [line for place, line in COMMANDS if not place.startswith(("accelerate.md", "deepspeed.md"))]
    launches = [line.partition(" -- ")[0] for line in commands if "decent-opt run" in line]
    assert lines and launches
    method = r"\b(allreduce|sparse|onebit|pd|cpd|blocks|off|yaml)\b"
    assert [line for line in lines + launches if not re.search(method, line)] == []


def test_exclusions_match_existing_blocks() -> None:
    for part in [*ELSEWHERE, *HERE_IT_IS]:
        assert any(part in block.text for block in PROGRAMS), part


# -- configurations ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("block", [b for b in BLOCKS if b.language in ("yaml", "json")], ids=lambda block: block.place)
def test_config_block_is_valid(block: Block) -> None:
    found = yaml.safe_load(block.text)
    if blocks := found.pop("decent_opt_blocks", None):
        from decent_opt.integrations.ddp_blocks import BlockSparseState

        assert blocks.keys() <= BlockSparseState.__init__.__annotations__.keys()
    DecentConfig.load(found.get("decent_opt", found))


def test_every_option_is_documented() -> None:
    pages = ("docs/configuration.md", "docs/papers.md", "decent_opt/local_steps/README.md")
    text = "".join((ROOT / page).read_text("utf-8") for page in pages)
    assert [name for name in DecentConfig.model_fields if f"`{name}`" not in text] == []


# -- commands ------------------------------------------------------------------------------------------------------


LAUNCHES = [(name, line) for name, recipe in RECIPES.items() for line in recipe.launches]  # of `decent-opt recipes`


@pytest.mark.parametrize(("place", "line"), COMMANDS + LAUNCHES, ids=lambda text: text[:60])
def test_a_command_exists_and_takes_these_flags(
    place: str, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = shlex.split(line.replace("$NODE_RANK", "0"), comments=True)
    while re.match(r"\w+=", words[0]):
        name, _, value = words.pop(0).partition("=")
        if name == "DECENT_OPT_CONFIG":
            monkeypatch.chdir(written(tmp_path))
            DecentConfig.load(value)
    program, *rest = words
    if program == "export":
        assert all("=" in word for word in rest)
    elif program == "make":
        assert f"\n{rest[0]}:" in (ROOT / "Makefile").read_text("utf-8")
    elif program == "pip":
        for extra in re.findall(r"\[(\w+)\]", line):
            assert f"\n{extra} = [" in (ROOT / "pyproject.toml").read_text("utf-8")
    elif program == "decent-opt" and rest[0] == "run":  # It would replace this process with the command.
        monkeypatch.chdir(written(tmp_path))
        given = read_arguments(rest[1:])
        if given.config != "off":  # The launcher handles this value itself.
            DecentConfig.load(given.config)
        assert given.is_command
        if given.script not in ("axolotl", "llamafactory-cli", "swift", "trl"):
            started(given.script, given.flags)
    elif program == "decent-opt":
        monkeypatch.chdir(written(tmp_path))
        (tmp_path / "run.yaml").unlink() if "--write" in rest else None
        # These need a running job, minutes, a checkpoint, a GPU and the Hub.
        if rest[0] in ("status", "reproduce", "checkpoint") or rest == ["doctor", "--gpu"] or "--job" in rest:
            parse_command(rest)
            return
        # The doctor's imports take seconds, and tests/packaging runs them.
        monkeypatch.setattr(import_checks, "import_errors", lambda groups: [""] * len(groups))
        result = CliRunner().invoke(app, rest)
        assert result.exit_code == 0, result.output
    elif program == "kubectl":
        assert len(list(yaml.safe_load_all((HERE / rest[-1]).read_text("utf-8")))) == 2
    else:
        assert program in ("torchrun", "deepspeed", "accelerate", "horovodrun", "bash", "python", "sbatch", "srun")
        started(program, rest)


def parse_command(words: list[str]) -> None:
    """Parse the arguments of a `decent-opt` subcommand without running it."""
    command = typer.main.get_command(app)
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    command.make_context(command.name, words)


def started(launcher: str, words: list[str]) -> None:
    """Check what a launcher is to start, and the flags behind it."""
    if launcher == "torchrun":
        from torch.distributed.run import get_args_parser

        given = get_args_parser().parse_args(words)
        words = ["-m"] * given.module + [given.training_script, *given.training_script_args]
    if "-m" in words:
        module, *flags = words[words.index("-m") + 1 :]
        if module == "decent_opt.run":
            assert read_arguments(flags).script == "train.py"
            return
        if module in ("torchtitan.train", "verl.trainer.main_ppo"):  # They are not installed.
            return
        if module.startswith("benchmarks."):
            stopped = mock.patch.object(ArgumentParser, "parse_args", autospec=True, side_effect=SystemExit)
            with stopped as parse, pytest.raises(SystemExit):
                import_module(module).main()
            parse.call_args.args[0].parse_args(flags)
            return
        if module == "decent_opt.cli":
            parse_command(flags)
            return
        assert module == "decent_opt.probe" and find_spec(module)
        probe = typer.Typer()
        probe.command()(import_module(module).main)
        typer.main.get_command(probe).make_context(module, flags)
        return
    scripts = [word for word in words if re.search(r"\.(py|sh)$", word)]
    for script in scripts:
        name = Path(script).stem
        if name in RECIPES:
            assert read_flags(name, words[words.index(script) + 1 :]) is None
        else:
            is_the_readers = script == "train.py" or script.endswith("_example.py")
            assert is_the_readers or (HERE / script).exists() or (ROOT / script).exists()
    assert scripts


# -- messages ------------------------------------------------------------------------------------------------------


def test_troubleshooting_quotes_existing_messages() -> None:
    page = (ROOT / "docs" / "troubleshooting.md").read_text("utf-8").partition("\n\n## The launcher")[0]
    ours = [re.findall("`([^`]+)`", line)[0] for line in page.splitlines() if line.startswith("| `")]
    sources = [path for folder in ("decent_opt", "integrations") for path in ROOT.glob(f"{folder}/**/*.py")]
    texts = [node.value for path in sources for node in ast.walk(ast.parse(path.read_text("utf-8")))
             if isinstance(node, ast.Constant) and isinstance(node.value, str)]  # fmt: skip
    for message in ours[:-1]:  # the last one is C++'s
        assert any(message in text for text in texts), message
