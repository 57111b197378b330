"""CUDA scripts train behind `decent-opt run` on two emulated hosts as without it, and have no race."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from functools import cache, partial

import pytest
import torch
import yaml
from emulated_gpu.activation import is_active

from benchmarks.sft.job import Job, trl_config, write_model_and_data
from tests.helpers import differential
from tests.helpers.differential import assert_resumed_exactly, assert_same_training, compared
from tests.recipes.launching import ROOT

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]
long = pytest.mark.long
launch = partial(differential.launch, gpu=True)

# Real NCCL on loopback may be so fast that the default method would pause, unless it is named.
DEFAULT = [] if is_active() else ["--config", "allreduce"]
HELD = ["--config", '{"algorithm": "allreduce", "micro_batches": 2}']
TORCH = ["ddp", "fsdp2", "hsdp", "fsdp1", "fsdp1-hybrid"]
ZERO = ["zero0", "zero1", "zero2", "zero3"]
# Each is one launch: the ranks on each host, the options, and the scenarios of cuda_loops.py.
LAUNCHES = [
    pytest.param((1, 1), HELD, ["fsdp2"], id="quick"),
    pytest.param((2, 2), DEFAULT, TORCH, id="torch", marks=long),
    pytest.param((2, 2), HELD, ["fsdp2-prefetch", "fsdp2-muon", "hsdp-muon"], id="held", marks=long),
    pytest.param((2, 2), DEFAULT, ["fsdp2-offload", "fsdp1-offload"], id="offload", marks=long),
    pytest.param((2, 2), DEFAULT, ZERO, id="zero", marks=long),
    pytest.param(
        (2, 1), DEFAULT, ["zero2-offload", "zero3-offload", "zero3-no-overlap"], id="unequal hosts", marks=long
    ),
]
# The quantizer's relative error is 0.1, which Adam amplifies for small gradients. The gradients of one host alone would
# be off by more than 0.5.
TOLERANCE = 0.3


@pytest.fixture(scope="session")
def plain_run(tmp_path_factory):
    """Return a function that trains scenarios without decent-opt, once for all methods."""

    @cache
    def train(hosts, *scenarios):
        return launch("cuda_loops.py", tmp_path_factory.mktemp("plain"), ["train", *scenarios], None, hosts)

    return train


@pytest.mark.parametrize(("hosts", "options", "scenarios"), LAUNCHES)
def test_the_default_method_matches_the_plain_run(tmp_path, plain_run, hosts, options, scenarios):
    plain = plain_run(hosts, *scenarios)
    ours = launch("cuda_loops.py", tmp_path, ["train", *scenarios], options, hosts)
    assert ours.output.count("with the 4-bit all-reduce") == len(scenarios)
    for scenario in scenarios:
        assert_same_training(ours, plain, scenario, TOLERANCE)
        for own, expected in zip(ours.results[scenario], plain.results[scenario], strict=True):
            assert own["losses"][0] == expected["losses"][0]


@long
@pytest.mark.parametrize("scenarios", [TORCH, ZERO], ids=["torch", "zero"])
def test_sparse_follows_the_plain_run(tmp_path, plain_run, scenarios):
    options = ["--config", '{"algorithm": "sparse", "tau": 0.5, "micro_batches": 2}']
    ours = launch("cuda_loops.py", tmp_path, ["train", *scenarios], options, (2, 2))
    for scenario in scenarios:
        # Delayed gradients and updates raise the error to between 0.16 and 0.24 on the emulated GPU.
        assert_same_training(ours, plain_run((2, 2), *scenarios), scenario, tolerance=0.4)


@long
def test_every_engine_pauses_and_resumes_under_compare_without_a_race(tmp_path, monkeypatch):
    monkeypatch.setenv("STEPS", "9")
    scenarios = ["ddp", "fsdp2-prefetch", "fsdp2-muon", "fsdp1", "zero1", "zero2", "zero3"]
    plain = launch("cuda_loops.py", tmp_path, ["train", *scenarios], None, (1, 1))
    ours = compared("cuda_loops.py", tmp_path, scenarios, hosts=(1, 1), gpu=True)
    for scenario in scenarios:
        assert_same_training(ours, plain, scenario, TOLERANCE)


@long
@pytest.mark.parametrize(
    ("config", "scenario"),
    [
        ({"algorithm": "onebit"}, "ddp"),
        ({"algorithm": "onebit"}, "ddp-sgd"),
        ({"algorithm": "pd", "period": 2}, "ddp-sgd"),
        ({"algorithm": "cpd-paper", "period": 2}, "ddp-sgd"),
        ({"algorithm": "blocks"}, "ddp-sgd"),
    ],
    ids=str,
)
def test_the_other_methods_learn_as_much_as_plain_ddp(tmp_path, plain_run, config, scenario):
    ours = launch("cuda_loops.py", tmp_path, ["train", scenario], ["--config", json.dumps(config)], (1, 1))
    first, second = ours.results[scenario]
    plain = plain_run((1, 1), "ddp", "ddp-sgd").results[scenario][0]
    assert torch.equal(first["weights"], second["weights"]) and not torch.equal(first["weights"], plain["weights"])
    # These methods take other steps, so only the progress can be compared. It is 0 without learning.
    progress = (first["losses"][0] - first["losses"][-1]) / (plain["losses"][0] - plain["losses"][-1])
    assert progress == pytest.approx(1, abs=0.15)


@long
def test_the_trainer_evaluates_saves_and_resumes(tmp_path):
    scenarios = ["ddp", "fsdp2", "fsdp1", "zero3"]
    plain = launch("cuda_trainer.py", tmp_path / "plain", ["train", *scenarios], None, (1, 1))
    ours = launch("cuda_trainer.py", tmp_path / "ours", ["train", *scenarios], DEFAULT, (1, 1))
    resumed = launch("cuda_trainer.py", tmp_path / "ours", ["resume", *scenarios], DEFAULT, (1, 1))
    if is_active():
        assert "reached 1 Gbit/s per GPU; compression stays on" in ours.output
    for scenario in scenarios:
        assert ours.results[scenario][0]["losses"][0] == plain.results[scenario][0]["losses"][0]
        assert_same_training(ours, plain, scenario, TOLERANCE)
        assert_resumed_exactly(resumed, ours, scenario)


@pytest.mark.emulated
@long
@pytest.mark.parametrize("layout", ["ZeRO-3", "FSDP2"])
def test_the_benchmarks_trl_script_fine_tunes_smollm2(tmp_path, layout):
    job = Job(layout, ranks_per_host=1, micro_batches=2, tokens=8, fast_steps=1)  # TRL's kernels are interpreted.
    download = f"import transformers as t; t.AutoTokenizer.from_pretrained({job.model!r}); "
    download += f"t.AutoModelForCausalLM.from_pretrained({job.model!r})"
    if subprocess.run([sys.executable, "-c", download], env=os.environ | {"HF_HUB_OFFLINE": "0"}).returncode:
        pytest.skip(f"{job.model} could not be downloaded")
    write_model_and_data(job, tmp_path)

    def losses(options):
        config = trl_config(job) | {
            "report_to": "tensorboard",
            "output_dir": str(options),
            "dataloader_pin_memory": True,
        }
        (tmp_path / "sft.yaml").write_text(yaml.safe_dump(config), "utf-8")
        run = launch(ROOT / "benchmarks/sft/train.py", tmp_path, ["--config", "sft.yaml"], options, (1, 1))
        assert ("with the 4-bit all-reduce" in run.output) == (options is not None)
        return logged_losses(tmp_path / str(options))

    plain = losses(None)
    ours = losses([])
    assert len(ours) == job.steps and ours[0] == plain[0]
    assert ours == pytest.approx(plain, rel=0.01)  # bf16 has three digits, and the updates are small.


def logged_losses(folder):
    """Return the exact losses, which the console's log rounds."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (file,) = folder.rglob("events.*")
    return [event.value for event in EventAccumulator(str(file)).Reload().Scalars("train/loss")]
