"""The manual's complete examples train as they stand. test_examples.py runs those that have a table of methods."""

import shlex

import pytest

from tests.docs.blocks import COMMANDS, PROGRAMS
from tests.docs.examples import printed_losses
from tests.helpers.ports import reserve_port
from tests.recipes.launching import run

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

WITH_TABLE = ("ddp.md", "deepspeed.md", "accelerate.md", "horovod.md")
LINES = {place: line for place, line in COMMANDS if line.endswith("_example.py") and not place.startswith(WITH_TABLE)}


def output_of(place, folder):
    """Run a command on the script that it names, preferably from its own page."""
    line = LINES[place].replace("torchrun", f"torchrun --master-port {reserve_port()}")
    name = shlex.split(line)[-1]
    scripts = [block for block in PROGRAMS if block.text.startswith(f"# {name}\n")]
    (folder / name).write_text(max(scripts, key=lambda block: place.startswith(block.page)).text, "utf-8")
    return run(["sh", "-c", f"{line} 2>&1"], folder)


@pytest.mark.parametrize("place", LINES)
def test_an_example_trains_with_decent_opt(place, tmp_path):
    output = output_of(place, tmp_path)
    assert max(printed_losses(output)) < 0.5, output  # All start at 1 or more.
    assert "steps in total" in output


def test_the_checkpoint_example_resumes(tmp_path):
    (place,) = (place for place in LINES if place.startswith("local-steps.md"))
    first, second = (output_of(place, tmp_path) for _ in range(2))
    assert "step 40: loss" in second
    assert max(printed_losses(second)) < min(printed_losses(first))
