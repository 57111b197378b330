"""A recipe resumes only its own job and its latest save, on hosts that each have their own folder."""

from __future__ import annotations

import json
import shutil
from contextlib import chdir
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file

from decent_opt.testing import RankPool
from tests.integrations.hugging_face.environment import on_hosts
from tests.recipes.sft_runs import ALPACA, last_log
from tests.recipes.toys import pairs, start, write_chat_model, write_lines

pytest.importorskip("trl", reason="trl is not installed")

JOB = """
    --model base --data chats.jsonl --output_dir out --resume_from_checkpoint auto --max_steps 2 --save_steps 1
    --learning_rate 0.01 --per_device_train_batch_size 2 --disable_tqdm true --decent_opt {"recovery":true}
"""


@pytest.fixture(scope="module")
def ranks():
    """The recipe calls `enable`, whose patches must not reach the ranks of other modules.

    A process joins the others only in its first call, so every test starts with both ranks.
    """
    with RankPool(timeout=100) as pool:
        yield pool


def on_own_disk(rank, folder, hosts, recipe, flags):
    cache = mock.patch("datasets.config.HF_DATASETS_CACHE", folder / hosts[rank] / "cache")
    is_first_of_host = mock.patch("transformers.TrainingArguments.local_process_index", 0)
    with on_hosts("ab"[: len(hosts)]), chdir(folder / hosts[rank]), cache, is_first_of_host:
        return start(rank, recipe, f"{JOB} {flags}".split())


@pytest.fixture
def run(ranks, tmp_path):
    """Return a function that launches a job on some of the hosts A, B and C, and returns what rank 0 printed."""
    inputs = tmp_path / "A"
    write_chat_model(inputs / "base")
    shutil.copytree(inputs / "base", inputs / "tuned")
    weights = load_file(inputs / "base/model.safetensors")
    weights["model.layers.0.mlp.up_proj.weight"] *= 1.02
    save_file(weights, inputs / "tuned/model.safetensors", {"format": "pt"})
    write_lines(inputs / "chats.jsonl", ALPACA)
    write_lines(inputs / "reversed.jsonl", ALPACA[::-1])
    write_lines(inputs / "pairs.jsonl", [{"prompt": a, "chosen": b, "rejected": "user"} for a, b in pairs(16, 1)])
    for host in "BC":
        shutil.copytree(inputs, tmp_path / host)

    def launch(hosts, flags="", recipe="sft"):
        printed = ranks.run(on_own_disk, len(hosts), (tmp_path, hosts, recipe, flags))
        assert len({text.startswith(f"{recipe}: ") for text in printed}) == 1, printed
        return printed[0]

    return launch


def files(folder, pattern="*/out/checkpoint-*/[!.]*"):
    return {path: path.read_bytes() for path in folder.glob(pattern) if path.is_file()}


def test_another_job_is_refused_and_the_same_one_continues(run, tmp_path):
    run("AB")
    before = files(tmp_path)
    for flags, cause in {
        "--model tuned": "the model's initial weights",
        "--data reversed.jsonl": "the training data",
        "--learning_rate 1e-4 --seed 1": "learning_rate (0.0001 instead of 0.01), seed (1 instead of 42)",
        "--lora 4": "the trained parameters",
        "--per_device_train_batch_size 1": "(2 instead of 4), which gradient_accumulation_steps=2 restores",
        "--max_steps 1": "the number of steps",
    }.items():
        error = run("AB", flags)
        assert cause in error and "--resume_from_checkpoint false" in error
    assert files(tmp_path) == before
    for host in "AB":
        for name in ("base", "chats.jsonl", "out"):
            (tmp_path / host / name).rename(tmp_path / host / f"new_{name}")
    moved = "--model new_base --data new_chats.jsonl --output_dir new_out"
    assert "Resuming after step 2 of 3" in run("BA", f"{moved} --max_steps 3 --logging_steps 2")


@pytest.mark.parametrize(
    ("recipe", "flags", "changed"),
    [
        ("sft", "--lora 4", "--lora_alpha 1"),
        pytest.param("dpo", "--data pairs.jsonl", "--beta 0.5", marks=pytest.mark.long),
    ],
)
def test_a_host_with_other_model_files_is_refused(run, tmp_path, recipe, flags, changed):
    run("AB", flags, recipe)
    assert changed.split()[0].lstrip("-") in run("AB", f"{flags} {changed}", recipe)
    assert "weights" in run("AB", f"{flags} --model tuned", recipe)
    base = tmp_path / "C/base"
    shutil.copy(tmp_path / "C/tuned/model.safetensors", base)
    (base / "chat_template.jinja").write_text("one " + (base / "chat_template.jinja").read_text())
    (base / "config.json").write_text(
        json.dumps(json.loads((base / "config.json").read_text()) | {"rms_norm_eps": 1.0})
    )
    error = run("CB", flags, recipe)
    assert all(text in error for text in ("rank 1 differs", "weights", "training data", "template", "rms_norm_eps"))


def test_a_returning_host_does_not_undo_a_rollback(run, tmp_path):
    run("AB", "--max_steps 3")
    abandoned = files(tmp_path, "B/out/checkpoint-[23]/*")
    assert "after step 1 of 2" in run("AC", "--data reversed.jsonl --resume_from_checkpoint out/checkpoint-1")
    assert "after step 2 of 2" in run("BA", "--data reversed.jsonl")
    assert len(set(files(tmp_path, "[AB]/out/model.safetensors").values())) == 1
    assert sorted(files(tmp_path, "B/out/_before_*/checkpoint-*/*").values()) == sorted(abandoned.values())


@pytest.mark.long
def test_a_run_keeps_its_history_on_a_single_host(run):
    run("AB")
    assert "gradient_accumulation_steps=2" in run("B", "--max_steps 3")
    assert "after step 2" in run("B", "--max_steps 3 --gradient_accumulation_steps 2")
    assert "after step 3" in run("BC", "--max_steps 4")
    assert "after step 4" in run("AB", "--max_steps 5")


def test_starting_over_sets_the_export_aside_also_on_a_returning_host(run, tmp_path):
    run("AB", "--max_steps 1 --save_on_each_node")
    (tmp_path / "A/out/notes.txt").touch()
    run("AC", "--max_steps 1 --lora 4 --resume_from_checkpoint false")
    run("BC", "--max_steps 1 --lora 4")
    for output in (tmp_path / "A/out", tmp_path / "B/out"):
        assert [path.name for path in output.glob("*.safetensors")] == ["adapter_model.safetensors"]
        assert not (output / "config.json").exists()
        assert {"config.json", "model.safetensors", "tokenizer.json"} <= {p.name for p in output.glob("_before_*/*")}
    assert (tmp_path / "A/out/notes.txt").exists()


def test_starting_over_from_a_checkpoint_in_the_output_folder_is_refused(run, tmp_path):
    run("AB")
    before = files(tmp_path)
    assert "Choose another output_dir" in run("A", "--model out/checkpoint-2 --resume_from_checkpoint false")
    assert files(tmp_path) == before


def test_packed_data_is_compared_although_the_template_has_the_date(run, tmp_path):
    for template in tmp_path.glob("*/base/chat_template.jinja"):
        template.write_text("{% set today = strftime_now('%d') %}" + template.read_text())
    flags = "--packing --packing_strategy wrapped --max_length 8"
    run("AB", flags)
    assert "the text of the training data" in run("AB", f"{flags} --data reversed.jsonl")


@pytest.mark.parametrize(
    ("recipe", "flags"),
    [
        ("sft", ""),
        pytest.param("sft", "--lora 4", marks=pytest.mark.long),
        pytest.param("dpo", "--data pairs.jsonl", marks=pytest.mark.long),
        pytest.param("dpo", "--data pairs.jsonl --lora 4", marks=pytest.mark.long),
    ],
)
def test_a_job_with_cpd_survives_a_lost_host(run, tmp_path, recipe, flags):
    def weights(folder):
        (path,) = (tmp_path / folder).glob("*model.safetensors")
        return torch.cat([tensor.flatten() for _, tensor in sorted(load_file(path).items())])

    flags += ' --decent_opt {"algorithm":"cpd","recovery":true}'
    run("AB", flags, recipe)
    assert (tmp_path / "B/out/checkpoint-2/decent_opt").is_dir()  # only with local steps
    saved = weights("A/out/checkpoint-2")
    assert "Resuming after step 2 of 2" in run("CB", flags, recipe)
    assert torch.equal(weights("C/out"), saved)
    assert "Resuming after step 2 of 4" in run("CB", f"{flags} --max_steps 4", recipe)
    assert not torch.equal(weights("C/out"), saved) and torch.equal(weights("C/out"), weights("C/out/checkpoint-4"))


@pytest.mark.long
def test_the_compression_ratio_after_a_lost_host_counts_only_the_new_steps(run, tmp_path):
    flags = '--decent_opt {"algorithm":"cpd-paper","period":2,"recovery":true} --save_steps 4 --logging_steps 4'
    run("AB", f"{flags} --max_steps 4")
    assert "Resuming after step 4 of 8" in run("CB", f"{flags} --max_steps 8")
    before, after = (last_log(tmp_path / host / "out", "decent/compression_ratio") for host in "AC")
    assert after == pytest.approx(before, rel=0.05)  # Both launches have two rounds, whose headers may differ.
