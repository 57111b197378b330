"""The manual's examples run for each method, and a hook, a config flag and the launcher give the same weights."""

import re
from functools import cache

import pytest
import torch
import yaml

from decent_opt.testing import RankPool
from tests.docs.examples import examples_of, outcome_of, printed_losses
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.hugging_face.environment import launched
from tests.recipes.launching import run

METHODS = ["allreduce", "cpd", "sparse", "pd", "blocks"]


def example_of(engine, method):
    return examples_of(engine)[method].with_fixed_period()


@pytest.fixture(scope="module")
def own_ranks():
    """Reverting the launcher's patches would also remove those on which other tests rely."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


@pytest.fixture(scope="module")
def with_hook(own_ranks):
    return cache(lambda method: own_ranks.run(outcome_of, 2, (example_of("ddp", method).script,)))


def test_each_hook_trains_in_its_own_way(with_hook):
    losses = {with_hook(method)[0][0] for method in METHODS}
    assert len(losses) == len(METHODS) and max(losses) < 0.5  # It starts at 1.


def under_launcher(rank, engine, method):
    example = example_of(engine, method)
    if engine == "ddp":
        options = {"algorithm": method} | ({"period": 4} if method == "cpd" else {})
        script = re.sub(r".*hook.*\n", "", example.script)
        if method in ("cpd", "pd"):
            asking = "Parallel(model)\nfrom decent_opt import decentralize\noptimizer = decentralize(ddp, optimizer)\n"
            script = script.replace("Parallel(model)\n", asking)
        return outcome_of(rank, script, options)
    if engine == "deepspeed":
        small_deepspeed.ready()
        return outcome_of(rank, example.script, {})
    with launched():  # Only the real command, in the test below, reads the file itself.
        options = yaml.safe_load(example.files["accelerate.yaml"])["decent_opt"]
        return outcome_of(rank, example.script, options if method == "cpd" else {"algorithm": options})


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("engine", ["ddp", "accelerate", "deepspeed"])
def test_the_launcher_and_the_flags_give_the_weights_of_the_hook(own_ranks, with_hook, engine, method):
    torch.testing.assert_close(own_ranks.run(under_launcher, 2, (engine, method)), with_hook(method), atol=1e-5, rtol=0)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("engine", ["ddp", "accelerate", "deepspeed"])
def test_an_example_runs_as_it_stands(with_hook, engine, method, tmp_path):
    example = example_of(engine, method)
    example.write(tmp_path)
    expected = sorted(loss for loss, _ in with_hook(method))
    assert printed_losses(run(example.command, tmp_path)) == pytest.approx(expected, abs=2e-5)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("engine", ["ddp", "accelerate", "deepspeed"])
def test_an_example_trains_with_a_fitted_period(engine, tmp_path):
    example = examples_of(engine)["cpd"]
    example.write(tmp_path)
    assert max(printed_losses(run(example.command, tmp_path))) < 0.5
