"""The scenarios of the default method, under `sparse` and `cpd`, on two hosts with one and with two ranks each.

These methods change how a model trains, so each run is compared with the plain one after some tens of steps.
"""

from importlib.metadata import version
from statistics import mean

import pytest

from decent_opt import Decentralized, decentralize
from decent_opt.exchange.attachment import attachment_of
from decent_opt.testing import RankPool
from tests.helpers.differential import launch
from tests.integrations.engine_scripts import TRAINING, WINDOWS, launched, play
from tests.integrations.engines import CountingFsdp1, Fsdp1, Fsdp2, Megatron, Zero

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(version("transformers").startswith("4."), reason="transformers 4 cannot shard on CPUs"),
    pytest.mark.skipif(version("deepspeed").startswith("0.18."), reason="DeepSpeed 0.18 does not wait for gloo"),
]

# `engine_scripts.py` explains the letters.
SCRIPTS = {
    "accumulation": TRAINING * 8,
    "reads and idle layers": WINDOWS * 3 + "l ",
    "skipped steps": ("l " * 8 + "ld") * 2,
    "a discarded pass in every step": "ldl " * 16,
    "passes between two stages": "l " * 8 + "lrd" * 4 + "l " * 8,
}
MAX_DISTANCE = 0.5  # In so few steps, the look-ahead's lead or the local steps' lag is about a third of the update.
SPARSE = [Fsdp1(), CountingFsdp1(), Megatron(), *(Zero(stage=stage) for stage in (1, 2, 3))]


@pytest.fixture(scope="module")
def own_ranks():
    with RankPool(timeout=300, patience=5) as pool:
        yield pool


def update_of(run, script):
    """Train so slowly that the gradients hardly depend on delays, and deliver what is still delayed in a last step."""
    run.set_lr(1e-3)
    start = run.weights()
    play(run, script)
    if (attachment := attachment_of(run.model)) is not None:
        attachment.drain()
    play(run, "l ", batch=100)
    if isinstance(run.optimizer, Decentralized):
        run.optimizer.consensus_()
    weights = run.weights()
    run.destroy()
    return weights - start


def errors_of(rank, driver, method):
    errors = {}
    # With a period of 1, the message thread may post a round while `play` watches for gradients' messages.
    options = {"period": 8} if method == "cpd" else {"tau": 0.5}
    for name, script in SCRIPTS.items():
        expected = update_of(driver.start(), script)
        with launched(driver, algorithm=method, **options) as (run, _):
            if method == "cpd":
                run.optimizer = decentralize(run.model, run.optimizer)
            errors[name] = float((update_of(run, script) - expected).norm() / expected.norm())
    return errors


@pytest.mark.parametrize("host_size", [1, 2])
@pytest.mark.parametrize(("driver", "method"), [*((one, "sparse") for one in SPARSE), (Fsdp2(), "cpd")], ids=str)
def test_an_engines_scenarios_give_the_plain_update(own_ranks, driver, method, host_size):
    first, *others = own_ranks.run(
        errors_of, 2 * host_size, (driver.but(host_size=host_size, shape=(2 * host_size,)), method)
    )
    assert all(errors == first for errors in others)
    # Two bits cause an error of 0.07 in these steps, and each skip loses a quarter of a step. A discarded gradient that
    # arrived in every step, or a slice that never did, would cause over 0.25.
    assert 0 < min(first.values()) <= max(first.values()) < 0.15, first


def distance(own, plain):
    """Return the distance between two runs' final weights, relative to the plain run's update."""
    return float((own["weights"] - plain["weights"]).norm() / (plain["weights"] - plain["initial"]).norm())


FINE_TUNING = {
    "cpd": ["accelerate-fsdp2", "dpo-fsdp2"],
    "sparse": ["accelerate-zero1", "trainer-zero2", "dpo-zero3", "lora-zero3"],
}


@pytest.mark.parametrize("hosts", [(1, 1), (2, 2)], ids=str)
@pytest.mark.parametrize("method", FINE_TUNING)
def test_fine_tuning_scripts_reach_the_plain_loss(method, hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("STEPS", "16")
    arguments = ["train", *FINE_TUNING[method]]
    plain = launch("post_training.py", tmp_path / "plain", arguments, None, hosts, fork=True)
    ours = launch("post_training.py", tmp_path / "ours", arguments, ["--config", method], hosts, fork=True)
    for scenario in FINE_TUNING[method]:
        own = ours.results[scenario][0]
        expected = plain.results[scenario][0]
        assert 0 < distance(own, expected) < MAX_DISTANCE, scenario
        final = mean(expected["losses"][-4:])
        assert mean(own["losses"][-4:]) == pytest.approx(final, abs=0.25 * abs(expected["losses"][0] - final)), scenario


RESUMING = {
    "cpd": ["trainer-fsdp2"],
    "sparse": ["zero3", "trainer-zero3"],
}


@pytest.mark.parametrize("method", RESUMING)
def test_scripts_resume_in_a_new_job_and_end_near_the_plain_run(method, tmp_path, monkeypatch):
    monkeypatch.setenv("STEPS", "32")
    scenarios = RESUMING[method]
    plain = launch("resume.py", tmp_path / "plain", ["train", *scenarios], None, fork=True)
    for mode, steps in (("train", 32), ("resume", 16)):
        ours = launch("resume.py", tmp_path / "ours", [mode, *scenarios], ["--config", method], fork=mode == "train")
        for scenario in scenarios:
            for own in ours.results[scenario]:
                assert own["steps"] == steps
                assert 0 < distance(own, plain.results[scenario][0]) < MAX_DISTANCE, (mode, scenario)
