"""The pytest plugin behind `make test-gpu`: require a GPU, order the tests, and list those that are left out."""

from __future__ import annotations

from collections import Counter, defaultdict
from importlib.util import find_spec

import pytest
import torch

# Tests whose IDs begin like these run first, in this order. The short tests follow, and then the remaining long ones.
FIRST = (
    "test_doctor.py::test_the_command_passes[alone]",
    "test_scripts.py::test_the_default_method_matches_the_plain_run[torch]",
    "test_scripts.py::test_the_default_method_matches_the_plain_run[zero]",
    "test_scripts.py::test_sparse_follows_the_plain_run",
    "test_jobs.py::test_a_job_trains_saves_resumes_and_loads[sft_1.7b_cpd]",
    "test_jobs.py::test_a_job_trains_saves_resumes_and_loads[sft_8b_cpd]",
    "test_inserted_averages.py::test_compressed_averages_in_own_loops[cpd]",
    "test_scripts.py::test_the_other_methods_learn_as_much_as_plain_ddp",
    "test_megatron.py::test_training_past_the_strict_steps_matches_the_plain_run",
    "test_large_tensors.py::test_a_checksum_above_2_gib_matches_the_reference",
    "test_scripts.py::test_the_trainer_evaluates_saves_and_resumes",
    "test_pretrained.py::test_each_engine_starts_from_its_own_files",
    "test_lost_host.py::test_a_sharded_job_continues_from_one_disk",
    "test_jobs.py::test_a_job_trains_saves_resumes_and_loads[sft_8b_sparse]",
    "test_jobs.py::test_a_job_trains_saves_resumes_and_loads[sft_8b_lora]",
    "test_large_model.py::test_a_large_model_trains_saves_and_resumes",
)
_SHORT = len(FIRST)
_LONG = _SHORT + 1


class Suite:
    """Select the same tests on a real GPU and on the emulated one."""

    def __init__(self, runs_all: bool) -> None:
        if not torch.cuda.is_available():
            raise pytest.UsageError(
                f"The GPU suite needs CUDA, but torch {torch.__version__} finds no GPU; "
                "if the driver is too old for this build, select another with GPU_INDEX or GPU_TORCH."
            )
        if find_spec("triton") is None:
            raise pytest.UsageError("The GPU suite needs Triton, which is not installed.")
        self._runs_all = runs_all
        self._left_out: dict[str, Counter[str]] = defaultdict(Counter)

    def pytest_report_header(self) -> str:
        return f"GPU suite: {torch.cuda.get_device_name()}, torch {torch.__version__}"

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        selected = []
        for item in items:
            if reason := self._why_left_out(item):
                self._left_out[reason][item.path.name] += 1
                config.hook.pytest_deselected(items=[item])
            else:
                selected.append(item)
        items[:] = sorted(selected, key=_position)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("left out")
        for reason, files in self._left_out.items():
            terminalreporter.line(f"{files.total()} {reason}:")
            for name, count in files.items():
                terminalreporter.line(f"{count:6} in {name}")
        terminalreporter.line("Not tested on one GPU: NVLink, NCCL's shared memory, RDMA and Horovod.")

    def _why_left_out(self, item: pytest.Item) -> str | None:
        if item.get_closest_marker("emulated"):
            return "tests that need the emulator (make test-emulated)"
        if _position(item) == _LONG and not self._runs_all:
            return "long cases (GPU_SUITE=all)"
        return None


def _position(item: pytest.Item) -> int:
    for position, start in enumerate(FIRST):
        if f"{item.path.name}::{item.name}".startswith(start):
            return position
    return _LONG if item.get_closest_marker("long") else _SHORT
