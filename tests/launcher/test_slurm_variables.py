"""A Slurm task gets torchrun's variables at once, unless it may start a rank for each of several GPUs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import _patching
from decent_opt.errors import ConfigError
from decent_opt.launcher import slurm
from decent_opt.launcher.slurm import variables_of_torchrun
from decent_opt.monitoring.activity import ENABLED
from decent_opt.recipes.support.workers import device_of

pytestmark = pytest.mark.timeout(120)

SRUN = {"SLURM_PROCID": "5", "SLURM_LOCALID": "1", "SLURM_NODEID": "1", "SLURM_JOB_ID": "123456"}
SPARE = {"SLURM_GPUS_ON_NODE": "4"}
LOOKUPS = [
    "found = os.getenv(NAME)",
    "found = os.environ.get(NAME, None)",
    "found = dict(os.environ).get(NAME)",
    "found = os.environ[NAME] if NAME in os.environ else None",
    "try: found = os.environ[NAME]\nexcept KeyError: found = None",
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


def look_up(name: str, module: str = "__main__", code: str = LOOKUPS[0]) -> object:
    scope = {"os": os, "NAME": name, "__name__": module}
    exec(code, scope)
    return scope["found"]


@pytest.mark.parametrize("code", LOOKUPS)
@pytest.mark.parametrize(("per_node", "gpus"), [(1, "0"), (1, "1"), (4, "4")])
def test_a_task_without_spare_gpus_has_the_variables_however_it_reads_them(code: str, per_node: int, gpus: str) -> None:
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_PORT"):
        with first_task(per_node, SLURM_GPUS_ON_NODE=gpus) as said:
            assert look_up(name, code=code) == variables_of_torchrun(os.environ)[name]
        (sentence,) = said
        assert sentence.startswith("set RANK, WORLD_SIZE, LOCAL_RANK")


@pytest.mark.parametrize("code", LOOKUPS)
@pytest.mark.parametrize("gpus", [SPARE, {"CUDA_VISIBLE_DEVICES": "0,1"}], ids=str)
def test_a_task_with_spare_gpus_finds_only_the_address(code: str, gpus: dict[str, str]) -> None:
    with first_task(SLURM_STEP_NODELIST="node[1-2]", **gpus) as said:
        assert [look_up(name, code=code) for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK")] == [None] * 3
        assert look_up("MASTER_ADDR", code=code) == "node1"
    assert "dict(" in code or "__main__ tests for RANK, which is not set" in said[1]


def test_a_recipe_selects_the_gpu_of_its_task() -> None:
    with first_task(4, SLURM_PROCID="3", SLURM_LOCALID="3"):
        assert device_of("cuda").index == 3


@pytest.mark.parametrize(
    "own", [{"RANK": "0", "WORLD_SIZE": "4"}, {"RANK": "1"}, {"OMPI_COMM_WORLD_SIZE": "3"}], ids=str
)
def test_a_rank_that_the_task_started_does_not_get_the_tasks_numbers(own: dict[str, str]) -> None:
    with first_task(**own):
        assert look_up("LOCAL_RANK", "accelerate.state") is None


@pytest.mark.parametrize("size", ["OMPI_COMM_WORLD_SIZE", "PMI_SIZE"])
def test_a_rank_of_mpirun_keeps_its_own_numbers_and_port(size: str) -> None:
    with first_task(**{size: "8"}):
        assert [look_up(name) for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")] == [None] * 4
    with first_task(**{size: "2"}):  # as under `srun --mpi`
        assert look_up("RANK") == "0"


@pytest.mark.parametrize("module", ["torch.distributed.rendezvous", "accelerate.state", "deepspeed.comm.comm"])
@pytest.mark.parametrize("name", ["RANK", "WORLD_SIZE"])
def test_tasks_do_not_connect_after_the_script_has_taken_a_default_rank(name: str, module: str) -> None:
    with first_task(**SPARE):
        look_up(name)
        with pytest.raises(ConfigError, match=f"{name} must be set before __main__ reads it"):
            look_up("RANK", module)


def test_tasks_with_spare_gpus_connect_if_the_script_has_no_wrong_default() -> None:
    with first_task(**SPARE) as said:
        assert look_up("LOCAL_RANK") is look_up("RANK") is None
        os.environ["RANK"] = os.environ["SLURM_PROCID"]
        assert look_up("WORLD_SIZE", "torch.distributed.rendezvous") == "2"
    assert "This node has one rank for 4 GPUs" in said[-1]


@pytest.mark.parametrize(("nodes", "expected"), [(1, False), (2, True)])
def test_accelerate_keeps_all_gpus_of_a_single_task(nodes: int, expected: bool) -> None:
    with first_task(nodes=nodes, SLURM_GPUS_ON_NODE="4"):
        assert eval("'LOCAL_RANK' in os.environ", {"os": os, "__name__": "accelerate.state"}) == expected


@pytest.mark.parametrize("needs", ["everything", "address", "nothing"])
def test_init_process_group_gets_what_it_needs(needs: str) -> None:
    ranks = {} if needs == "everything" else {"rank": 0, "world_size": 1}
    with first_task(nodes=1, MASTER_PORT="0", GLOO_SOCKET_IFNAME="lo", **SPARE):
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

    with first_task(**SPARE):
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
    with first_task(int(tasks), 1, **{variable: "0"}):
        assert ("LOCAL_RANK" in os.environ) == is_rank
