"""The planner charges the latency of the Trainer's and TRL's small all-gathers to every method."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.theory.methods import SIGN_CODEC, methods
from decent_opt.theory.plan import row_of
from decent_opt.theory.time import CPU_COPIES, GPU_COPIES, Job, Link, Processor

LATENCY = 0.05
LINK = Link.nominal(1e9, LATENCY, inside=1e11)
GPU = Processor(GPU_COPIES, memory=80e9)
JOB = Job(workers=2, parameters=1e9, step=10.0, accumulation=16, trainer=True)
LORA = "plan --parameters 8.2B --lora 16 --tokens 49152 --micro-batch 1536 --hosts 2 --gpu rtx4090 --bandwidth 100mbit"


@pytest.mark.parametrize(("trl", "per_micro_batch"), [("sft", 4), ("dpo", 15)])
@pytest.mark.parametrize(
    ("cluster", "processor", "hops"),
    [
        ({}, GPU, 1),
        ({"workers": 32, "gpus_per_host": 8, "engine": "zero3"}, GPU, 4),
        ({"workers": 4}, Processor(CPU_COPIES), 6),
    ],
    ids=["two GPUs", "four hosts", "gloo"],
)
def test_every_method_waits_for_trls_metrics(trl, per_micro_batch, cluster, processor, hops):
    job = replace(JOB, **cluster)
    for method in methods(job, SIGN_CODEC):
        without, with_trl = (row_of(one, LINK, processor, method) for one in (job, replace(job, trl=trl)))
        gathers = 16 * per_micro_batch - (trl == "dpo" and not method.local_steps)  # DPO has no labels to count.
        assert with_trl.seconds - without.seconds == pytest.approx(gathers * hops * LATENCY), method.name


def test_the_trainer_gathers_once_per_step():
    ddp = next(method for method in methods(JOB, SIGN_CODEC) if method.key == "ddp")
    without, with_trainer = (row_of(replace(JOB, trainer=used), LINK, GPU, ddp).seconds for used in (False, True))
    assert with_trainer - without == pytest.approx(LATENCY)


def test_the_option_implies_the_trainer_and_names_its_choices():
    job = json.loads(CliRunner().invoke(app, f"{LORA} --trl DPOTrainer --json").stdout)["job"]
    assert (job["trl"], job["trainer"]) == ("dpo", True)
    result = CliRunner().invoke(app, f"{LORA} --trl grpo")
    assert result.exit_code == 2 and "--trl must be one of sft, dpo, got 'grpo'" in result.output
