"""One pool of real ranks for the whole session: starting a rank costs seconds, a call milliseconds."""

from __future__ import annotations

import os
from collections.abc import Iterator
from importlib.metadata import version
from unittest import mock

import pytest
import torch
from hypothesis import settings

from decent_opt.monitoring import report
from decent_opt.testing import RankPool

# What ranks import sooner or later. Imported once, before they are forked: it would take each of them 1.4 s of CPU time
# at its first step, and 2 s more under DeepSpeed, which takes torch's compiler along.
STEPS = ["torch._dynamo"]
FRAMEWORKS = [
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.trainer",
    "deepspeed",
    "torch._inductor.compile_fx",
]


@pytest.fixture(autouse=True)
def restore_environment() -> Iterator[None]:
    """Undo a test's changes to the environment, which the subprocesses of later tests would inherit.

    `monkeypatch` only undoes what the test sets itself, but the launcher and the frameworks also export variables.
    """
    with mock.patch.dict(os.environ):
        yield


@pytest.fixture(scope="session")
def preload(request: pytest.FixtureRequest) -> list[str]:
    folders = {folder for item in request.session.items for folder in item.path.parts}
    return STEPS + (FRAMEWORKS if folders & {"integrations", "recipes"} else [])


@pytest.fixture(scope="session")
def ranks(preload: list[str]) -> Iterator[RankPool]:
    # A test's ranks have next to nothing to finish when one of them has failed.
    with RankPool(timeout=100, preload=preload, patience=5) as pool:
        yield pool


@pytest.fixture(scope="module")
def deepspeed_ranks(preload: list[str]) -> Iterator[RankPool]:
    """A pool of their own for DeepSpeed, which keeps much in globals.

    For a module only: each engine leaves process groups behind, whose threads poll for ever and slow down later tests.
    """
    with RankPool(timeout=150, preload=preload) as pool:
        yield pool


def pytest_configure(config: pytest.Config) -> None:
    # How many examples hypothesis draws; a test that needs more or fewer takes a multiple.
    settings.register_profile("quick", max_examples=20)
    settings.register_profile("long", max_examples=100)
    settings.load_profile("quick" if config.option.markexpr == "not long" else "long")
    # Models that are not there are asked for in tests; the hub would be tried six times, which takes 47 s.
    os.environ["HF_HUB_OFFLINE"] = "1"
    # Two cores are shared by up to eight ranks; and sums keep one order, whatever the machine.
    torch.set_num_threads(1)
    # Triton asks for this when it is imported.
    if not torch.cuda.is_available():
        os.environ.setdefault("TRITON_INTERPRET", "1")


def pytest_sessionfinish() -> None:
    report._process.leader = None  # A run that some test has left open must not print after pytest's summary.


def pytest_runtest_setup(item: pytest.Item) -> None:
    cell = item.callspec.params.get("cell") if hasattr(item, "callspec") else None
    is_stage_0_in_bf16 = (getattr(cell, "stage", None), getattr(cell, "dtype", None)) == (0, "bf16")
    is_stage_0_in_bf16 |= item.get_closest_marker("stage_0_in_bf16") is not None
    if is_stage_0_in_bf16 and version("deepspeed").startswith("0.18."):
        pytest.skip("DeepSpeed 0.18 neither scales nor zeroes gradients correctly in stage 0 with bf16")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if not torch.cuda.is_available():
        for item in items:
            if item.get_closest_marker("gpu"):
                item.add_marker(pytest.mark.skip(reason="needs a CUDA device"))
