"""The manual's memory figures match the planner."""

from __future__ import annotations

import re

import pytest

from decent_opt.planner import host_memory, memory
from decent_opt.planner.job import Job
from tests.integrations.hugging_face.environment import section

PAGE = "../decent_opt/local_steps/README.md"


@pytest.mark.parametrize(("billions", "gpus"), [(1.7, 1), (8, 8), (70, 32)])
def test_memory_is_what_the_planner_says(billions: float, gpus: int) -> None:
    (line,) = re.findall(rf"^\| {billions}B \| {gpus} \| (.+) \|$", section(PAGE, "Memory"), re.MULTILINE)
    job = Job(2 * gpus, billions * 1e9, 1.0, gpus, trainer=True, precision="bf16-mixed")
    sizes = memory.training(job, gpus > 1), memory.with_cpd(job, gpus > 1), host_memory.with_cpd(job, gpus)
    assert line.split(" | ") == [f"{size / 1e9:.1f}" for size in sizes]


def test_memory_with_the_state_in_shards() -> None:
    parameters = 1e9
    job = Job(16, parameters, 1.0, 8)
    sharded, whole = (8 / gpus + memory.cpd_state(job, parameters / gpus) / parameters for gpus in (8, 1))
    text = section(PAGE, "Sharded optimizer state")
    assert f"{sharded:.1f} bytes of state per parameter instead of {whole:.1f}" in text
