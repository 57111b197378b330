"""Which method each entry point selects, by optimizer, options and saved state.

A star marks the rows and columns that differ from commit 5fe6065: options that switch a feature off, saved options,
`config check` and m/n blocks.

A method with rounds is shown with its period, as in "pd/8". "error" is a `ConfigError`, and
"local" means that the entry point leaves the choice among the methods with rounds to the worker.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from decent_opt import ConfigError, Decentralized, decentralize
from decent_opt.cli import app
from decent_opt.config.method import TITLES, SavedMethod
from decent_opt.integrations import fsdp
from decent_opt.integrations._internal.hugging_face.method import allreduce_config
from decent_opt.integrations._internal.launcher.options import launcher_options
from decent_opt.testing import run_ranks

Options = dict[str, Any]
Table = dict[str, dict[str, str]]

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "SGD": lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    "SGDM": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9),
    "AdamW": torch.optim.AdamW,
    "RMSprop": torch.optim.RMSprop,
    "Adafactor": torch.optim.Adafactor,
}

# A new run on two workers. The columns are optimizers; SGDM is SGD with momentum.
NEW_RUN = {
    "Decentralized": """
        options              SGD        SGDM       AdamW      RMSprop
        none                 cpd/1      onebit/1   onebit/1   cpd/1
        warmup_steps=0       cpd/1      onebit/1   onebit/1   cpd/1
        warmup_steps=5       cpd/1      onebit/1   onebit/1   cpd/1
        shard_state=False    cpd/1      onebit/1   onebit/1   cpd/1
        sync_init=False      pd/8       pd/8       pd/8       pd/8
        algorithm=allreduce  allreduce  allreduce  allreduce  allreduce
        algorithm=onebit     cpd/1      onebit/1   onebit/1   cpd/1
        algorithm=pd         pd/8       pd/8       pd/8       pd/8
        algorithm=cpd        cpd/8      cpd/8      cpd/8      cpd/8
        bits=3               allreduce  allreduce  allreduce  allreduce
        compressor=sign      cpd/1      onebit/1   onebit/1   cpd/1
        compressor=int8      cpd/1      cpd/1      cpd/1      cpd/1
        period=4             pd/4       pd/4       pd/4       pd/4
        period=auto          cpd/1      onebit/1   onebit/1   cpd/1
        outer_momentum=0*    cpd/1      onebit/1   onebit/1   cpd/1
        overlap_steps=0*     cpd/1      onebit/1   onebit/1   cpd/1
        algorithm=blocks*    blocks     blocks     blocks     blocks
        tau=0.5*             blocks     blocks     blocks     blocks
    """,
    "decentralize": """
        options              SGD        SGDM       AdamW      RMSprop
        none                 allreduce  onebit/1   onebit/1   allreduce
        warmup_steps=0       allreduce  onebit/1   onebit/1   allreduce
        warmup_steps=5       cpd/1      onebit/1   onebit/1   cpd/1
        shard_state=False    allreduce  onebit/1   onebit/1   allreduce
        sync_init=False      pd/8       pd/8       pd/8       pd/8
        algorithm=allreduce  allreduce  allreduce  allreduce  allreduce
        algorithm=onebit     cpd/1      onebit/1   onebit/1   cpd/1
        algorithm=pd         pd/8       pd/8       pd/8       pd/8
        algorithm=cpd        cpd/8      cpd/8      cpd/8      cpd/8
        bits=3               allreduce  allreduce  allreduce  allreduce
        compressor=sign      cpd/1      onebit/1   onebit/1   cpd/1
        compressor=int8      cpd/1      cpd/1      cpd/1      cpd/1
        period=4             pd/4       pd/4       pd/4       pd/4
        period=auto          cpd/1      onebit/1   onebit/1   cpd/1
        outer_momentum=0*    allreduce  onebit/1   onebit/1   allreduce
        overlap_steps=0*     allreduce  onebit/1   onebit/1   allreduce
        algorithm=blocks*    blocks     blocks     blocks     blocks
        tau=0.5*             blocks     blocks     blocks     blocks
    """,
}

# After `load_state_dict`. The columns name the optimizer, and the option of the run that saved the state.
RESUMED = {
    "Decentralized": """
        options              AdamW,none  AdamW,period=4  AdamW,bits=4  SGDM,none  RMSprop,none  RMSprop,bits=4
        none                 onebit/1    pd/4            onebit/1      onebit/1   cpd/1         cpd/1
        algorithm=allreduce  error       error           allreduce     error      error         allreduce
        algorithm=onebit     onebit/1    onebit/1        onebit/1      onebit/1   cpd/1         cpd/1
        algorithm=pd         pd/8        pd/4            pd/8          pd/8       pd/8          pd/8
        period=4             pd/4        pd/4            pd/4          pd/4       pd/4          pd/4
    """,
    "decentralize": """
        options              AdamW,none  AdamW,period=4  AdamW,bits=4  SGDM,none  RMSprop,none  RMSprop,bits=4
        none                 onebit/1    pd/4            onebit/1      onebit/1   cpd/1         allreduce
        algorithm=allreduce  error       error           allreduce     error      error         allreduce
        algorithm=onebit     onebit/1    onebit/1        onebit/1      onebit/1   cpd/1         cpd/1
        algorithm=pd         pd/8        pd/4            pd/8          pd/8       pd/8          pd/8
        period=4             pd/4        pd/4            pd/4          pd/4       pd/4          pd/4
    """,
}

# The same for both entry points. Like the learning rate, a saved period belongs to the loaded parameter groups.
RESUMED_WITH_OPTIONS = """
    options              AdamW,compressor=int8*  RMSprop,algorithm=cpd*  AdamW,tau=0.5*  RMSprop,tau=0.5*
    none                 cpd/1                   cpd/8                   blocks          blocks
    warmup_steps=0       cpd/1                   cpd/8                   blocks          blocks
    algorithm=allreduce  error                   error                   allreduce       allreduce
    algorithm=blocks     error                   error                   blocks          blocks
    algorithm=onebit     onebit/1                cpd/1                   onebit/1        cpd/1
    algorithm=pd         pd/1                    pd/8                    pd/8            pd/8
"""

# The decisions that integrations take before they create a worker. After "local", FSDP2 continues like `decentralize`,
# so RMSprop can still get the all-reduce. `config check` names the launcher's method.
FRAMEWORKS = """
    options              launcher   FSDP2,AdamW  FSDP2,RMSprop  FSDP2,Adafactor  check*
    none                 allreduce  local        local          allreduce        allreduce
    warmup_steps=0*      allreduce  local        local          allreduce        allreduce
    warmup_steps=5       local      local        local          local            onebit
    shard_state=False*   allreduce  local        local          allreduce        allreduce
    sync_init=False      allreduce  local        local          local            allreduce
    algorithm=allreduce  allreduce  allreduce    allreduce      allreduce        allreduce
    algorithm=onebit     local      local        local          local            onebit
    algorithm=pd         local      local        local          local            pd
    algorithm=cpd        local      local        local          local            cpd
    bits=3               allreduce  allreduce    allreduce      allreduce        allreduce
    compressor=sign      local      local        local          local            onebit
    compressor=int8      local      local        local          local            cpd
    period=4             local      local        local          local            pd
    period=auto          local      local        local          local            onebit
    outer_momentum=0*    allreduce  local        local          allreduce        allreduce
    overlap_steps=0*     allreduce  local        local          allreduce        allreduce
    algorithm=blocks*    blocks     blocks       blocks         blocks           blocks
    tau=0.5*             blocks     blocks       blocks         blocks           blocks
"""

# The Trainer and Accelerate. The columns name the method of the checkpoint.
HUGGING_FACE = """
    options              new  local  bits=2
    none                 bits=4         local            bits=2
    warmup_steps=0*      bits=4         local            bits=2
    warmup_steps=5       local          local            local
    shard_state=False*   bits=4         local            bits=2
    sync_init=False      bits=4         local            bits=2
    algorithm=allreduce  bits=4         error            bits=2
    algorithm=onebit     local          local            local
    algorithm=pd         local          local            local
    algorithm=cpd        local          local            local
    bits=3               bits=3         error            bits=3
    compressor=sign      local          local            local
    compressor=int8      local          local            local
    period=4             local          local            local
    period=auto          local          local            local
    outer_momentum=0*    bits=4         local            bits=2
    overlap_steps=0*     bits=4         local            bits=2
    algorithm=blocks*    blocks         error            blocks
    tau=0.5*             blocks         error            blocks
"""


def parse(text: str) -> Table:
    """Return a table's cells by row and column."""
    header, *rows = (line.replace("*", "").split() for line in text.strip().splitlines())
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in rows}


def options_of(label: str) -> Options:
    """Return the options of a label such as "period=4" or "none"."""
    if label == "none":
        return {}
    name, value = label.split("=")
    return {name: value if value.islower() else json.loads(value.lower())}


def observe(table: Table, select: Callable[[Options, str], str]) -> Table:
    """Return a table with the same rows and columns, filled by `select(options, column)`."""
    found: Table = {row: {} for row in table}
    for row, cells in table.items():
        for column in cells:
            try:
                found[row][column] = select(options_of(row), column)
            except ConfigError:
                found[row][column] = "error"
    return found


def wrap(entry_point: str, optimizer: str, options: Options) -> Decentralized:
    model = nn.ParameterList([torch.ones(4)])
    base = OPTIMIZERS[optimizer](model.parameters())
    if entry_point == "decentralize":
        return decentralize(model, base, report=False, **options)
    return Decentralized(base, model=model, report=False, **options)


def running_method(optimizer: Decentralized) -> str:
    """Return the method by the class that runs it, because the 1-bit sync's config says "cpd"."""
    if optimizer.allreduce_worker is not None:
        return "allreduce" if optimizer.allreduce_worker.attachment.state.blocks is None else "blocks"
    names = {"OneBitSync": "onebit", "CPDSGDMAlgorithm": "cpd", "PDSGDMAlgorithm": "pd"}
    return f"{names[type(optimizer.rounds.algorithm).__name__]}/{optimizer.param_groups[0]['decent_period']}"


def observe_new_runs(rank: int, entry_point: str, table: Table) -> Table:
    def select(options: Options, column: str) -> str:
        with closing(wrap(entry_point, column, options)) as optimizer:
            return running_method(optimizer)

    return observe(table, select)


def observe_resumed_runs(rank: int, entry_point: str, table: Table) -> Table:
    states = {}
    for column in table["none"]:
        name, label = column.split(",")
        with closing(wrap("Decentralized", name, options_of(label))) as saved:
            saved.param_groups[0]["params"][0].grad = torch.full((4,), 1.0 - 2 * rank)
            saved.step()
            states[column] = saved.state_dict()

    def select(options: Options, column: str) -> str:
        with closing(wrap(entry_point, column.split(",")[0], options)) as optimizer:
            optimizer.load_state_dict(copy.deepcopy(states[column]))
            return running_method(optimizer)

    return observe(table, select)


def select_in_framework(options: Options, column: str) -> str:
    if column == "check":
        result = CliRunner().invoke(app, ["config", "check", json.dumps(options)])
        return "/".join(name for name, title in TITLES.items() if f" {title}, because" in result.stderr)
    if column == "launcher":
        config = launcher_options(options)
    else:
        optimizer = OPTIMIZERS[column.removeprefix("FSDP2,")]([torch.ones(4)])
        initial = fsdp._initial_config(optimizer, None, options, "allreduce")
        return "local" if initial is None else initial.algorithm
    return "local" if config.has_rounds else config.algorithm


def select_in_hugging_face(options: Options, column: str) -> str:
    checkpoints = {"new": None, "local": SavedMethod({}), "bits=2": SavedMethod({"algorithm": "allreduce", "bits": 2})}
    accelerator: Any = SimpleNamespace(distributed_type="MULTI_GPU", state=SimpleNamespace(deepspeed_plugin=None))
    config = allreduce_config(accelerator, options, saved=checkpoints[column])
    if config is None:
        return "local"
    return f"bits={config.bits}" if config.algorithm == "allreduce" else config.algorithm


@pytest.mark.parametrize("entry_point", NEW_RUN)
def test_method_of_a_new_run(entry_point: str) -> None:
    table = parse(NEW_RUN[entry_point])
    assert run_ranks(observe_new_runs, 2, "loopback", (entry_point, table), timeout=60) == [table] * 2


@pytest.mark.parametrize("entry_point", RESUMED)
def test_method_of_a_resumed_run(entry_point: str) -> None:
    for table in map(parse, (RESUMED[entry_point], RESUMED_WITH_OPTIONS)):
        assert run_ranks(observe_resumed_runs, 2, "loopback", (entry_point, table), timeout=60) == [table] * 2


def test_method_of_the_frameworks_and_the_command_line() -> None:
    table = parse(FRAMEWORKS)
    assert observe(table, select_in_framework) == table


def test_method_of_the_trainer_and_accelerate() -> None:
    table = parse(HUGGING_FACE)
    assert observe(table, select_in_hugging_face) == table
