"""A Slurm task gets torchrun's variables if it needs them, but not if it only tests for them."""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import _patching
from decent_opt.integrations._internal.launcher import slurm
from decent_opt.integrations._internal.launcher.slurm import variables_of_torchrun
from decent_opt.monitoring.activity import ENABLED
from decent_opt.recipes.support.workers import device_of

pytestmark = pytest.mark.timeout(120)

SRUN = {"SLURM_PROCID": "5", "SLURM_LOCALID": "1", "SLURM_NODEID": "1", "SLURM_JOB_ID": "123456"}
WRAPPED = {slurm.WRAPS_SRUN: "1"}
TESTS = [
    "NAME in os.environ",
    "NAME in os.environ.keys()",
    "os.environ.get(NAME, -1)",
    "os.getenv(NAME)",
    "int(os.getenv('RANK')) if 'RANK' in os.environ else 0",
    "try: int(os.environ.get('RANK'))\nexcept TypeError: pass",
    "(int(os.getenv('RANK'))\n if os.getenv('RANK') else 0)",
    "int(os.getenv('RANK') or 0), int(os.getenv('LOCAL_RANK', default=0))",
    "os.getenv(NAME)  # not int(os.getenv('RANK'))",
    "os.environ.pop(NAME, None)",
    "os.path.expandvars('$' + NAME)",
    "try: os.environ[NAME]\nexcept KeyError: pass",
    "try: os.environ[NAME]\nexcept (ValueError, KeyError): pass",
    "try: os.environ[NAME]\nexcept: pass",
    "with suppress(SystemExit):\n try: os.environ[NAME]\n except KeyError: raise SystemExit",
    "with suppress(KeyError): os.environ[NAME]",
    "def read(): os.environ[NAME]\ntry: read()\nexcept KeyError: pass",
]
READS = [
    "int(os.getenv('LOCAL_RANK'))",
    "LOCAL_RANK = int(os.getenv('LOCAL_RANK'))",
    "rank = int(os.environ.get('LOCAL_RANK'))  # LOCAL_RANK selects the GPU",
    "rank = int(\n    os.getenv(\n        'LOCAL_RANK',\n    )\n)",
    "ranks = {'RANK': int(os.getenv('RANK', None)), 'LOCAL_RANK': int(os.getenv('LOCAL_RANK'))}",
    "assert int(os.getenv('RANK')) in range(4)",
    "import sys\ntry: os.environ[NAME]\nexcept KeyError: sys.exit('use torchrun')",
    "os.environ[NAME]",
    "try: os.environ[NAME]\nfinally: pass",
    "try: os.environ[NAME]\nexcept KeyboardInterrupt: pass",
    "try: os.environ[NAME]\nexcept KeyError: raise RuntimeError('use torchrun')",
    "try: os.environ['OTHER']\nexcept KeyError: os.environ[NAME]",
    "def main(): os.environ[NAME]\ntry: main()\nexcept Exception: pass",
]


@contextmanager
def first_task(per_node: int = 1, nodes: int = 2, **variables: str) -> Iterator[list[str]]:
    """Activate the variables as in a step's first task, and yield the sentences that it prints."""
    step = dict.fromkeys(SRUN, "0") | {"SLURM_STEP_NODELIST": "127.0.0.1", "CUDA_VISIBLE_DEVICES": "0"}
    step |= {"SLURM_STEP_NUM_TASKS": str(nodes * per_node), "SLURM_STEP_TASKS_PER_NODE": f"{per_node}(x{nodes})"}
    said: list[str] = []
    with (
        mock.patch.dict(os.environ, step | variables, clear=True),
        mock.patch.multiple(slurm, _task=slurm._Task(), say_once=lambda sentence, _: said.append(sentence)),
        ExitStack() as undo,
        mock.patch.multiple(_patching, _undo=undo, _installed=set()),
    ):
        slurm.offer_variables()
        yield said


def run(folder: Path, code: str, name: str) -> None:
    (folder / "script.py").write_text(f"import os\nfrom contextlib import suppress\n{code}\n", "utf-8")
    runpy.run_path(str(folder / "script.py"), {"NAME": name})


@pytest.mark.parametrize("code", TESTS)
def test_testing_for_a_variable_sets_nothing(tmp_path: Path, code: str) -> None:
    with first_task() as said:
        for name in variables_of_torchrun(os.environ):
            run(tmp_path, code, name)
            assert name not in dict(os.environ)
    assert "tests for RANK, which srun does not set" in said[0]


@pytest.mark.parametrize("code", READS)
def test_a_read_that_would_fail_sets_all_variables(tmp_path: Path, code: str) -> None:
    for name in ("LOCAL_RANK", "RANK", "WORLD_SIZE"):
        with first_task():
            run(tmp_path, code, name)
            assert variables_of_torchrun(os.environ).items() <= dict(os.environ).items()


def test_a_handler_in_a_command_line_script_is_found() -> None:
    code = "try: os.environ['RANK']\nexcept KeyError: pass"
    with first_task(), mock.patch.multiple(sys, argv=["-c"], orig_argv=["python", "-c", code]):
        exec(code, {"os": os})
        assert "RANK" not in os.environ


def test_a_task_with_spare_gpus_takes_its_callers_branch(tmp_path: Path) -> None:
    with first_task(SLURM_GPUS_ON_NODE="4"):
        run(tmp_path, "def rank(): os.environ[NAME]\ntry: rank()\nexcept Exception: pass", "RANK")
        assert "RANK" not in os.environ


def test_a_default_address_gives_way_if_the_tasks_are_the_ranks(tmp_path: Path) -> None:
    with first_task(SLURM_STEP_NODELIST="node[1-2]"):
        run(tmp_path, "os.environ.setdefault('MASTER_ADDR', 'localhost'); os.environ[NAME]", "RANK")
        assert os.environ["MASTER_ADDR"] == "node1"


def test_a_recipe_selects_the_gpu_of_its_task() -> None:
    with first_task(4, SLURM_PROCID="3", SLURM_LOCALID="3"):
        assert device_of("cuda").index == 3


def test_reading_the_address_does_not_make_the_task_a_rank() -> None:
    with first_task(MASTER_PORT="7"):
        assert (os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]) == ("127.0.0.1", "7")
        assert "LOCAL_RANK" not in os.environ


def test_a_rank_that_the_task_started_does_not_get_the_tasks_numbers() -> None:
    with first_task(RANK="0", WORLD_SIZE="4"), pytest.raises(KeyError):
        os.environ["LOCAL_RANK"]


def test_a_default_that_the_script_took_earlier_is_reported() -> None:
    with first_task() as said:
        assert (os.getenv("RANK"), os.environ["WORLD_SIZE"]) == (None, "2")
    assert "has already looked for RANK" in said[-1]


@pytest.mark.parametrize(
    ("per_node", "variables", "is_set"),
    [
        (1, {"SLURM_GPUS_ON_NODE": "1"}, True),
        (1, {"CUDA_VISIBLE_DEVICES": ""}, True),
        (4, {"SLURM_GPUS_ON_NODE": "4"}, True),
        (1, {"SLURM_GPUS_ON_NODE": "4"}, False),
        (1, {"CUDA_VISIBLE_DEVICES": "0,1"}, False),
    ],
)
def test_wrapping_srun_sets_variables_unless_gpus_are_spare(
    per_node: int, variables: dict[str, str], is_set: bool
) -> None:
    with first_task(per_node, **WRAPPED, **variables) as said:
        assert ("LOCAL_RANK" in dict(os.environ)) == is_set
        assert os.environ["LOCAL_RANK"] == "0"
    (sentence,) = said
    assert sentence.startswith("set RANK, WORLD_SIZE, LOCAL_RANK")
    assert ("This node has one rank for" in sentence) != is_set


@pytest.mark.parametrize(("nodes", "expected"), [(1, False), (2, True)])
def test_accelerate_keeps_all_gpus_of_a_single_task(nodes: int, expected: bool) -> None:
    with first_task(nodes=nodes, SLURM_GPUS_ON_NODE="4"):
        assert eval("'LOCAL_RANK' in os.environ", {"os": os, "__name__": "accelerate.state"}) == expected


@pytest.mark.parametrize("needs", ["everything", "address", "nothing"])
def test_init_process_group_gets_what_it_needs(needs: str) -> None:
    ranks = {} if needs == "everything" else {"rank": 0, "world_size": 1}
    with first_task(nodes=1, MASTER_PORT="0", GLOO_SOCKET_IFNAME="lo"):
        dist.init_process_group("gloo", store=dist.HashStore() if needs == "nothing" else None, **ranks)
        try:
            slurm.complete_variables()
        finally:
            dist.destroy_process_group()
        assert ("LOCAL_RANK" in os.environ) == (needs != "nothing")
        assert os.getenv("LOCAL_WORLD_SIZE") == "1"


@pytest.mark.long
def test_compiled_code_can_read_the_environment() -> None:
    @torch.compile(backend="eager", fullgraph=True)
    def shifted(x: torch.Tensor) -> torch.Tensor:
        return x + int(os.environ.get("RANK", "5")) + int(os.environ["SLURM_STEP_NUM_TASKS"])

    with first_task():
        assert shifted(torch.zeros(())) == 7


@pytest.mark.parametrize(
    ("hosts", "tasks", "first", "here"),
    [
        ("gpu[03-07,11],login", "4(x2),3", "gpu03", "4"),
        ("a,b[1-2]", "2,3", "a", "3"),
        ("n[1-2]-ib", "4(x2)", "n1-ib", "4"),
        ("rack[2,4]-gpu[08-11].lan,x", "4(x9)", "rack2-gpu08.lan", "4"),
    ],
)
def test_srun_variables_map_to_torchrun_variables(hosts: str, tasks: str, first: str, here: str) -> None:
    step = {"SLURM_STEP_NUM_TASKS": "8", "SLURM_STEP_NODELIST": hosts, "SLURM_STEP_TASKS_PER_NODE": tasks}
    assert variables_of_torchrun({**SRUN, **step}) == {
        "RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": here, "MASTER_ADDR": first,
        "MASTER_PORT": "23456",
    }  # fmt: skip
    assert variables_of_torchrun(SRUN) == {}  # a batch script, outside of any step


@pytest.mark.parametrize(
    ("tasks", "variable", "is_rank"),
    [
        ("1", ENABLED, False),
        ("1", "SLURM_PTY_PORT", False),
        ("1", "OTHER", True),
        ("2", ENABLED, True),
        ("2", "SLURM_PTY_PORT", True),
    ],
)
def test_a_shell_or_a_notebook_under_srun_is_not_a_rank(tasks: str, variable: str, is_rank: bool) -> None:
    with first_task(int(tasks), 1, **WRAPPED, **{variable: "0"}):
        assert ("LOCAL_RANK" in os.environ) == is_rank
