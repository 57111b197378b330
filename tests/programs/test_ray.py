"""Real Ray actors train compressed, through the setup hook or below the launcher, in a job that sets PYTHONPATH."""

from __future__ import annotations

import json
import os
import sys

import pytest

from tests.programs.loopback import Output, run_driver
from tests.programs.two_hosts import HERE, TIMEOUT, installed
from tests.recipes.launching import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT + 100)]

CONFIG = '{"host_size": 1, "bits": 3}'


@pytest.fixture(scope="module", params=["hook", "launcher"])
def job(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Output:
    variables = {"PYTHONPATH": os.pathsep.join(map(str, [installed("verl"), ROOT]))}
    if request.param == "hook":
        variables["DECENT_OPT_CONFIG"] = CONFIG
        runtime_env = {"worker_process_setup_hook": "decent_opt.enable", "env_vars": variables}
        launcher = []
    else:
        runtime_env = {"env_vars": variables}
        launcher = [sys.executable, "-m", "decent_opt.cli", "run", "--config", CONFIG, "--"]
    arguments = [str(HERE / "ray_script.py"), json.dumps(runtime_env)]
    return run_driver(tmp_path_factory.mktemp(request.param), arguments, launcher)


def test_the_actors_compress_with_the_options_of_the_job(job: Output) -> None:
    assert len(job.having("2 ranks average their gradients with the 3-bit all-reduce")) == 1, job.lines


def test_an_actor_prints_its_summary_although_it_is_killed(job: Output) -> None:
    assert len(job.having(": 5 steps so far")) == 1, job.lines
    assert len(job.having(": 10 steps so far")) == 1, job.lines


def test_workers_that_never_train_say_nothing(job: Output) -> None:
    assert not job.having("(InferenceEngine pid=") and not job.having("never became active"), job.lines


def test_the_living_actors_of_a_host_share_one_budget(job: Output) -> None:
    assert job.result == [True, False, True]
    assert len(job.having("GB for all processes")) == 1, job.lines
