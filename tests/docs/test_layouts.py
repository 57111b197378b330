"""The manual's memory figures match the planner."""

from __future__ import annotations

import re

import pytest

from decent_opt.theory import memory
from decent_opt.theory.time import Job
from tests.integrations.hugging_face.environment import section


@pytest.mark.parametrize(("model", "gpus", "parameters"), [("7B", 8, 7e9), ("70B", 32, 70e9)])
def test_memory_is_what_the_planner_says(model: str, gpus: int, parameters: float) -> None:
    (line,) = re.findall(rf"^\| {model} \| {gpus} \| (.+) \|$", section("local-steps.md", "Memory"), re.MULTILINE)
    job = Job(2 * gpus, parameters, 1.0, gpus)
    held = job.nbytes / gpus
    exchanges = [memory.signs(held, 2), memory.parameters(held, 2, momentum=False)]
    wanted = [f"{memory.training(job, sharded=True) / 1e9:.1f}", *(f"+{size / 1e9:.1f}" for size in exchanges)]
    assert line.split(" | ") == wanted


def test_memory_with_the_state_in_shards() -> None:
    parameters = 1e9
    sharded, whole = (8 / gpus + memory.signs(4 * parameters / gpus, 1) / parameters for gpus in (8, 1))
    text = section("local-steps.md", "Sharded optimizer state")
    assert f"{sharded:.1f} bytes of state per parameter instead of {whole:.1f}" in text
