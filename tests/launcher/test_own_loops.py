"""A script with its own loop gets local steps only by asking for them, with the lines that its error shows."""

from __future__ import annotations

import gc
import io
import os
import re
import subprocess
import sys
from contextlib import ExitStack, redirect_stderr
from pathlib import Path
from textwrap import dedent
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import run
from decent_opt._patching import revert_patches
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks
from decent_opt.launcher import fsdp_scripts
from decent_opt.launcher.accelerate_launch import load_for_launch
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.reports import fresh_reports
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.hugging_face.environment import launched
from tests.launcher.commands import ROOT, launch

SCRIPT = str(Path(__file__).parent / "scripts" / "own_loop.py")
ERROR = re.compile(
    r'algorithm must be "sparse" or "allreduce" for a script with its own training loop, got "(?P<method>.*?)".* '
    r"call (?P<average>\S+) on all ranks.*\n(?P<setup>(?:    .*\n){2})"
)
pytestmark = pytest.mark.timeout(300)


def run_script(rank: int, folder: Path, kind: str, method: str, source: str, hosts: int) -> tuple[str, Any]:
    """Return what this rank has printed on stderr, and what it has seen. `source` is where the method is named."""
    flags = ["--config", method] if source == "command" else []
    arguments = ["run", *flags, SCRIPT, str(folder), kind, *([method] if source == "block" else [])]
    gc.collect()
    fsdp_scripts._meshes.clear()  # An earlier test may have divided these ranks into other hosts.
    refuse_unread_blocks()  # as after the import of decent_opt
    with ExitStack() as stack, fresh_reports(), redirect_stderr(io.StringIO()) as messages:
        stack.callback(revert_patches)
        stack.enter_context(launched())
        stack.enter_context(mock.patch.object(sys, "path", list(sys.path)))
        stack.enter_context(mock.patch.object(sys, "argv", arguments))
        os.environ["GROUP_RANK"] = str(hosts * rank // dist.get_world_size())
        if kind.startswith("zero"):
            small_deepspeed.ready()
        if source == "key":
            file = folder / f"accelerate-{rank}.yaml"
            file.write_text(f"distributed_type: MULTI_CPU\ndecent_opt: {method}\n", "utf-8")
            load_for_launch(str(file))
        try:
            run.main()
        except SystemExit as end:
            print(end.code, file=sys.stderr)
    return messages.getvalue(), torch.load(folder / f"{rank}.pt")


def add_lines(folder: Path, error: re.Match[str]) -> None:
    (folder / "setup.py").write_text(dedent(error["setup"]), "utf-8")
    (folder / "average.py").write_text(error["average"], "utf-8")


def check_local_steps(first: Any, second: Any, method: str) -> None:
    """Check what two ranks with the same part of the model, on different hosts, have seen."""
    assert first["algorithm"] == second["algorithm"] == method
    assert not torch.equal(first["weights"][1], second["weights"][1])
    assert torch.equal(first["average"], second["average"])
    assert not torch.equal(first["average"], first["weights"][0])


def refused(ranks: RankPool, folder: Path, kind: str, method: str, source: str, hosts: int) -> re.Match[str]:
    """Check that all ranks stop with the same error, before any update, and return it."""
    results = ranks.run(run_script, 4, (folder, kind, method, source, hosts))
    for messages, seen in results:
        (error,) = ERROR.finditer(messages)
        assert error[0] == ERROR.search(results[0][0])[0]
        assert messages.count("decent-opt:") == 1, messages
        assert error["method"] == method
        assert torch.equal(seen["weights"][0], seen["weights"][-1])
    return error


CASES = [
    ("ddp", "cpd", "command"),
    ("fsdp2", "pd", "command"),
    ("zero2", "onebit", "command"),
    ("accelerate", "cpd", "key"),
    ("master_weights", "pd", "command"),
    ("zero0_unwrapped", "pd", "block"),
    ("ddp", "onebit", "command"),
    ("ddp", "cpd-paper", "command"),
    ("hsdp", "cpd", "command"),
    ("master_weights", "cpd", "command"),
    ("zero0", "cpd", "command"),
    ("zero1_unwrapped", "cpd", "command"),
    ("zero2", "cpd", "block"),
    ("zero3", "pd", "command"),
    ("accelerate", "pd", "command"),
]


@pytest.mark.parametrize(("kind", "method", "source"), quick(CASES[:6], CASES))
def test_a_loop_stops_until_it_has_the_lines_of_its_error(
    own_ranks: RankPool, tmp_path: Path, kind: str, method: str, source: str
) -> None:
    add_lines(tmp_path, refused(own_ranks, tmp_path, kind, method, source, hosts=2))
    (messages, first), _, (_, second), _ = own_ranks.run(run_script, 4, (tmp_path, kind, method, source, 2))
    assert " must " not in messages
    check_local_steps(first, second, method)


@pytest.mark.parametrize("kind", quick(["fsdp2"], ["ddp", "fsdp2", "zero2", "accelerate"]))
def test_the_same_lines_work_on_one_host(own_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    add_lines(tmp_path, refused(own_ranks, tmp_path, kind, "pd", "command", hosts=1))
    for messages, seen in own_ranks.run(run_script, 4, (tmp_path, kind, "pd", "command", 1)):
        assert " must " not in messages
        assert not torch.equal(seen["average"], seen["weights"][0])


@pytest.mark.parametrize("kind", quick(["zero2"], ["ddp", "fsdp2", "zero2", "accelerate"]))
def test_the_same_lines_work_with_sparse(own_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    add_lines(tmp_path, refused(own_ranks, tmp_path, kind, "pd", "command", hosts=2))
    (tmp_path / "average.py").unlink()
    (messages, seen), *_ = own_ranks.run(run_script, 4, (tmp_path, kind, "sparse", "command", 2))
    assert "sparse" in messages and " must " not in messages
    assert not torch.equal(*seen["weights"])


@pytest.mark.parametrize("layout", ['"host_size": 2', '"host_size": "auto"', '"shard_group_size": "host"'])
def test_the_same_lines_work_with_options_for_the_layout(own_ranks: RankPool, tmp_path: Path, layout: str) -> None:
    add_lines(tmp_path, refused(own_ranks, tmp_path, "fsdp2", "pd", "command", hosts=2))
    options = f'{{"algorithm": "pd", {layout}}}'
    (_, first), _, (_, second), _ = own_ranks.run(run_script, 4, (tmp_path, "fsdp2", options, "command", 2))
    check_local_steps(first, second, "pd")


HOOK = """
from decent_opt.integrations.ddp import GossipState, gossip_hook
state = GossipState(optimizer, ddp=model)
model.register_comm_hook(state, gossip_hook)
optimizer.rounds = state.rounds
"""
WRAPPER = """
class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner, self.param_groups, self.state = inner, inner.param_groups, inner.state
    def step(self, closure=None):
        return self.inner.step(closure)
"""
WRAPPED = """
from decent_opt import decentralize
optimizer = Wrapper(decentralize(model, optimizer))
optimizer.rounds = optimizer.inner.rounds
"""
ATTACH = """
from decent_opt.integrations.deepspeed import attach
exec(plain_call)
attach(engine)
"""


@pytest.mark.parametrize(
    ("kind", "source", "setup", "average"),
    [
        pytest.param("ddp", "command", HOOK, "state.rounds.consensus_()", id="gossip_hook"),
        pytest.param(
            "ddp",
            "command",
            f"{WRAPPER}optimizer = Wrapper(optimizer){HOOK}",
            "state.rounds.consensus_()",
            id="gossip_hook with a wrapper",
        ),
        pytest.param("ddp", "command", WRAPPER + WRAPPED, "optimizer.inner.consensus_()", id="wrapped decentralize"),
        pytest.param("zero0", "block", ATTACH, "engine.consensus_()", id="attach"),
        pytest.param("zero2", "command", ATTACH, "engine.consensus_()", id="attach with ZeRO"),
    ],
)
def test_other_ways_to_ask_are_not_refused(
    own_ranks: RankPool, tmp_path: Path, kind: str, source: str, setup: str, average: str
) -> None:
    (tmp_path / "setup.py").write_text(setup, "utf-8")
    (tmp_path / "average.py").write_text(average, "utf-8")
    (_, first), _, (_, second), _ = own_ranks.run(run_script, 4, (tmp_path, kind, "pd", source, 2))
    check_local_steps(first, second, "pd")


@pytest.mark.parametrize("kind", quick(["ddp"], ["ddp", "fsdp2", "zero2", "accelerate"]))
def test_a_single_process_is_not_refused(own_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    ((messages, seen),) = own_ranks.run(run_script, 1, (tmp_path, kind, "cpd", "command", 1))
    assert not ERROR.search(messages)
    assert not torch.equal(*seen["weights"])


@pytest.mark.long
def test_the_command(tmp_path: Path) -> None:
    torchrun = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    words = ["--config", "pd", "--", *torchrun, SCRIPT, ".", "ddp"]
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    variables = os.environ | {"PATH": path, "PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "decent_opt.cli", "run", *words]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=200)
    assert done.returncode != 0
    # Both ranks write to the same stream, and torch prefixes their lines.
    first_rank = "".join(re.findall(r"^\[rank0\]: ?(.*\n)", done.stderr, re.MULTILINE))
    add_lines(tmp_path, ERROR.search(first_rank))
    launch(tmp_path, *words)
    check_local_steps(*(torch.load(tmp_path / f"{rank}.pt") for rank in range(2)), "pd")
