"""TRL's metrics cost no blocking collective under `decent-opt run`, and keep their values."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any

import pytest

from tests.helpers.differential import Launch, launch

pytest.importorskip("trl", reason="trl is not installed")
pytestmark = pytest.mark.timeout(400)

HOSTS = (1, 1)
MICRO_BATCHES = 3
# The all-gathers of a micro-batch without decent-opt, and those that must remain.
GATHERS = {
    "sft": (4, 0),
    "dpo": (15, 0),
    "reward": (4, 0),
    "sft-experts": (5, 0),
    "dpo-experts": (16, 0),
    "subclass": (5, 1),
    "loss-function": (5, 1),
}


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Launch:
    return launch("trl_metrics.py", tmp_path_factory.mktemp("plain"), ["train", *GATHERS], None, HOSTS, fork=True)


@pytest.fixture(scope="module", params=["allreduce", pytest.param("cpd", marks=pytest.mark.long)])
def ours(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Launch:
    options = ["--config", request.param]
    return launch("trl_metrics.py", tmp_path_factory.mktemp("ours"), ["train", *GATHERS], options, HOSTS, fork=True)


def metrics_of(results: dict[str, Any]) -> list[tuple[str, float]]:
    """Return the logged values in their order, without times and those that depend on the method."""
    others = ("decent/", "grad_norm", "runtime", "per_second")
    return [item for log in results["logs"] for item in log.items() if not any(part in item[0] for part in others)]


@pytest.mark.parametrize("scenario", GATHERS)
def test_logged_and_read_values_equal_the_plain_runs(ours: Launch, plain: Launch, scenario: str) -> None:
    for own, expected in zip(ours.results[scenario], plain.results[scenario], strict=True):
        assert {"num_tokens", "eval_num_tokens"} < dict(metrics_of(expected)).keys()
        assert metrics_of(own) == metrics_of(expected)
        assert own["seen"] == expected["seen"]


@pytest.mark.parametrize("scenario", GATHERS)
def test_only_the_scripts_own_gathers_block(ours: Launch, plain: Launch, scenario: str) -> None:
    if version("trl").startswith("1.14.") and not scenario.startswith(("dpo", "reward")):
        pytest.skip("the SFTTrainer of TRL 1.14 has other gathers, which stay blocking")
    calls = [run.results[scenario][0]["calls"] for run in (plain, ours)]
    assert [one.get("all_gather", 0) for one in calls] == [MICRO_BATCHES * count for count in GATHERS[scenario]]
    others = {name: count for name, count in calls[1].items() if name != "all_gather"}
    assert "async all_gather" not in others
    if "cpd" in ours.output:  # Between rounds, a step only starts the vote on the flags of the script's callback.
        assert others == {"async all_reduce": 1}
