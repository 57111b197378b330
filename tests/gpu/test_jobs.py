"""Every job file trains, saves, resumes and exports on two emulated hosts that share no output folder."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from decent_opt import ConfigError, DecentConfig
from tests.gpu.backends import two_hosts
from tests.helpers.differential import launch
from tests.packaging.extras import readme_block
from tests.recipes.launching import ROOT
from tests.recipes.sft_runs import last_log
from tests.recipes.small_jobs import JOBS, SAVED_STEP, STEPS, copy_small_job

pytestmark = [pytest.mark.gpu, pytest.mark.long, pytest.mark.timeout(900)]
emulated = pytest.mark.emulated

WITH_LOCAL_PEERS = (
    "sft_8b_sparse",
    "sft_8b_cpd",
    "sft_72b_zero3",
)  # one job per layout; the others have one rank per host
IN_GPU_SUITE = ("sft_8b_sparse", "sft_8b_lora", "sft_1.7b_cpd", "sft_8b_cpd")


@pytest.fixture(autouse=True)
def offline_checkout(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # Adapters name their base model, which is a folder here.
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)


def run_job(name, folder, *flags, hosts=(1, 1), launcher=None):
    command = [f"{name.partition('_')[0]}.py", "--config", JOBS[name].file, "--use_cpu=false", *flags]
    script = Path(__file__).with_name("observed_job.py")
    return launch(script, folder, command, launcher, hosts, gpu=True).results["job"]


def weights_in(folder):
    """Load a model with `from_pretrained`, and check that it is complete and stored in bfloat16, like the source."""
    model, problems = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(problems.values())
    assert model.dtype == torch.bfloat16
    if not (folder / "adapter_config.json").exists():
        assert all(tensor.dtype == torch.bfloat16 for tensor in load_file(folder / "model.safetensors").values())
    assert AutoTokenizer.from_pretrained(folder).eos_token == "<|im_end|>"
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().float()


def losses_in(folder):
    history = json.loads((folder / "trainer_state.json").read_text("utf-8"))["log_history"]
    return [entry["loss"] for entry in history if "loss" in entry]


def check_learned(folder):
    losses = losses_in(folder)
    assert losses[-1] < 0.9 * losses[0]
    assert last_log(folder, "decent/compression_ratio") > 2


def check_only_rank_0_holds_the_model(ranks):
    first, *others = (rank["copies"] for rank in ranks)
    assert first.keys() == {"sharding", "loaded", "saving"}
    assert max(map(max, first.values())) == 1
    assert all(max(map(max, copies.values())) == 0 for copies in others)


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in IN_GPU_SUITE else emulated) for name in JOBS])
def test_a_job_trains_saves_resumes_and_loads(name, tmp_path):
    job = copy_small_job(name, tmp_path)
    output = tmp_path / "host0"
    hosts = two_hosts() if name in WITH_LOCAL_PEERS else (1, 1)
    # It starts under the launcher, as in the guide, and resumes without it, as under Slurm.
    trained = run_job(name, tmp_path, hosts=hosts, launcher=["--config", job["decent_opt"]["algorithm"]])
    check_learned(output)
    losses = losses_in(output)
    expected = weights_in(output)
    assert not torch.equal(expected, weights_in(tmp_path / job["model_name_or_path"]))

    (output / ("adapter_model.safetensors" if "lora" in job else "model.safetensors")).unlink()
    for last in tmp_path.glob(f"host*/checkpoint-{STEPS}"):
        shutil.rmtree(last)
    resumed = run_job(name, tmp_path, "--resume_from_checkpoint=true", hosts=hosts)
    for rank, earlier in zip(resumed, trained, strict=True):
        assert list(rank["moments"]) == list(range(SAVED_STEP, STEPS))
        assert rank["moments"][SAVED_STEP] == earlier["moments"][SAVED_STEP]
    assert losses_in(output)[SAVED_STEP] == losses[SAVED_STEP]
    check_learned(output)
    # Checkpoints lack sparse's carry and residual, so its later steps may differ.
    assert torch.equal(weights_in(output), expected) or job["decent_opt"]["algorithm"] == "sparse"

    method = DecentConfig.load(job["decent_opt"]).model_dump(exclude_unset=True)
    for rank in trained + resumed:
        assert rank["device"] == "cuda"
        assert method and rank["options"].items() >= method.items()
        assert rank["moment_dtypes"] == {"torch.float32"}  # They have the dtype of the master weights.
        assert rank["recomputes"] == (name != "sft_135m_laptop")
        # TRL's loss would gather a sharded output layer itself, uncompressed and in every micro-batch.
        assert not any(module.startswith("trl.") for module in rank["gatherers"])
        assert rank.get("caches_reference", False) == name.startswith("dpo")
    if "fsdp" in job or "deepspeed" in job:
        if hosts != (1, 1) or job["decent_opt"]["algorithm"] != "cpd":  # Otherwise each shard is the whole model.
            check_only_rank_0_holds_the_model(trained)
            check_only_rank_0_holds_the_model(resumed)
        assert list(tmp_path.glob(f"host1/checkpoint-{SAVED_STEP}/*/*")), "The second host has no shards."


@emulated
@pytest.mark.parametrize("config", ["zero2", "zero3_offload"])
def test_the_other_deepspeed_files_train(config, tmp_path):
    copy_small_job("sft_8b_zero3", tmp_path)
    run_job("sft_8b_zero3", tmp_path, f"--deepspeed=configs/adamw_{config}.json")
    check_learned(tmp_path / "host0")
    weights_in(tmp_path / "host0")


@emulated
def test_dpo_with_fsdp2_and_the_default_dtype_loads_no_copy_per_rank(tmp_path):
    copy_small_job("dpo_8b_zero3", tmp_path)
    full_state_dict = tmp_path / "full_state_dict.json"
    shipped = json.loads((ROOT / "recipes/configs/sft_fsdp2.json").read_text("utf-8"))
    full_state_dict.write_text(json.dumps(shipped | {"state_dict_type": "FULL_STATE_DICT"}), "utf-8")
    fsdp = ["--fsdp", f"--fsdp_config={full_state_dict}"]
    ranks = run_job("dpo_8b_zero3", tmp_path, "--deepspeed=", "--dtype=float32", *fsdp)
    assert [rank["copies"]["loaded"] for rank in ranks] == [[0], [0]]
    check_learned(tmp_path / "host0")
    weights_in(tmp_path / "host0")


@emulated
def test_lora_on_a_job_with_sharded_checkpoints_exports_adapters_that_load(tmp_path):
    copy_small_job("sft_8b_sparse", tmp_path)
    run_job("sft_8b_sparse", tmp_path, "--lora=4", "--max_steps=3")
    model = AutoModelForCausalLM.from_pretrained("host0")
    trained = [matrix for name, matrix in model.named_parameters() if "lora_B" in name]
    assert trained and all(matrix.any() for matrix in trained)  # They start at zero.


@emulated
def test_the_readmes_deepspeed_file_trains_and_exports(tmp_path):
    copy_small_job("sft_8b_zero3", tmp_path)
    job = tmp_path / JOBS["sft_8b_zero3"].file
    job.write_text(job.read_text("utf-8").replace("  algorithm: allreduce\n", ""), "utf-8")
    # The default method would also train if the file's key were ignored.
    (tmp_path / "readme.json").write_text(readme_block("json").replace('"allreduce"', '"sparse"'), "utf-8")
    ranks = run_job("sft_8b_zero3", tmp_path, "--deepspeed=readme.json")
    assert all(rank["options"]["estimator"] == "cyclic" for rank in ranks)
    check_learned(tmp_path / "host0")
    weights_in(tmp_path / "host0")


@emulated
def test_a_missing_compiler_is_reported_before_the_model_loads():
    from decent_opt.recipes.support.job_kernels import check_kernels

    settings = SimpleNamespace(attn_implementation=None)
    arguments = SimpleNamespace(device=torch.device("cuda", 0), model_init_kwargs=None)
    check_kernels(settings, arguments)
    broken = mock.patch("decent_opt.native.probe_triton._store_one.run", side_effect=RuntimeError("no C compiler"))
    with broken, pytest.raises(ConfigError, match=r"got RuntimeError: no C compiler.*apt install gcc python3-dev"):
        check_kernels(settings, arguments)
