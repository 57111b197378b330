"""Job files: their headers, how flags override them, and their errors. `tests/gpu/test_jobs.py` trains them."""

from __future__ import annotations

import json
import os
import re
import runpy
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import yaml
from accelerate.state import AcceleratorState
from typer.testing import CliRunner

from decent_opt import ConfigError, DecentConfig
from decent_opt.cli import app
from decent_opt.recipes import dpo, sft
from decent_opt.recipes.support import job_model
from decent_opt.recipes.support.catalogue import HERE
from decent_opt.recipes.support.job_checks import check_training_options
from decent_opt.recipes.support.job_file import JobParser, parse_job
from tests.recipes.sft_runs import ALPACA
from tests.recipes.small_jobs import JOBS
from tests.recipes.toys import chat_tokenizer, write_chat_model, write_lines

RECIPES = {"sft": sft, "dpo": dpo}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    write_chat_model(tmp_path / "model")
    write_lines(tmp_path / "chats.jsonl", ALPACA)
    write_lines(tmp_path / "bad.jsonl", [*ALPACA, {"instruction": "one", "input": "", "output": ""}])
    messages = [{"role": "user", "content": "one"}, {"role": "assistant", "content": "two"}]
    write_lines(tmp_path / "whole.jsonl", [{"messages": messages, "id": 1}])
    write_lines(tmp_path / "other.jsonl", [{"messages": messages, "id": "a"}])
    (tmp_path / "windows.csv").write_text("prompt,completion\ncafé,two\n", "cp1252")
    with mock.patch.dict("os.environ"):
        yield
    AcceleratorState._reset_state(reset_partial_state=True)


def job_flags(text: str) -> list[str]:
    data = "" if text.startswith("data") else "data: chats.jsonl\n"
    Path("job.yaml").write_text(f"model_name_or_path: model\nuse_cpu: true\nbf16: false\n{data}{text}\n", "utf-8")
    return ["--config", "job.yaml"]


def parsed(text: str, *flags: str) -> tuple[Any, Any]:
    return parse_job("sft", sft.Arguments, [*job_flags(text), *flags])


def plan_of(*flags: str) -> dict[str, Any]:
    result = CliRunner().invoke(app, ["plan", *flags, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.parametrize("name", [name for name in JOBS if "laptop" not in name])
def test_the_planner_reads_a_job_file_as_its_header_describes_it(name: str) -> None:
    line = JOBS[name].commands[-1]
    cluster = re.findall(r"--(?:parameters|hosts|gpus-per-host|gpu|host-memory|bandwidth) \S+", line)
    from_file = plan_of("--job", str(HERE / JOBS[name].file), *" ".join(cluster).split())
    typed = plan_of(*shlex.split(line)[2:])
    assert f" {name[:3]}.py --config " in from_file["command"]
    for key in ("method", "layout", "hosts", "seconds_to_loss", "gpu_memory_bytes"):
        assert from_file["rows"][0][key] == typed["rows"][0][key]


@pytest.mark.parametrize(
    ("text", "flags", "expected"),
    [
        ("use_peft: true\nlora_r: 8\nmax_seq_length: 512", "", {"lora_rank": 8, "micro_batch_tokens": 4096}),
        ("optim: paged_adamw_8bit\nmax_steps: 50", "", {"eight_bit": True, "steps": 50, "precision": "bf16-mixed"}),
        ("optim: paged_adamw_8bit\nlora: 4", "--optimizer adamw --qlora 8", {"eight_bit": False, "lora_rank": 8}),
        ("beta: 0.1\ngradient_checkpointing: false", "", {"trl": "dpo", "gradient_checkpointing": False}),
        (f"deepspeed: {HERE}/configs/adamw_zero3_offload.json", "", {"engine": "zero3", "offload": True}),
        ("lora: 16\nload_in_4bit: true", "--parameters 8B", {"quantized": pytest.approx(7e9, rel=0.03)}),
        ("learning_rat: 1", "", "job.yaml: every key must be a flag of --help, got 'learning_rat'"),
        ("optim: adafactor", "", "--optimizer must be one of adamw, adamw8bit, sgd, muon, got 'adafactor'. job.yaml"),
        ("max_length: null", "", "--tokens must be given, because job.yaml sets no max_length"),
    ],
)
def test_the_planner_follows_a_job_file_unless_a_flag_overrides_it(text: str, flags: str, expected: Any) -> None:
    Path("job.yaml").write_text(f"model_name_or_path: model\n{text}\n", "utf-8")
    words = f"--job job.yaml --gpu h100 --hosts 1 {flags}".split()
    if isinstance(expected, str):
        assert expected in " ".join(CliRunner().invoke(app, ["plan", *words]).stderr.split())
    else:
        job = plan_of(*words)["job"]
        assert {key: job[key] for key in expected} == expected


def advice_for(name: str, flags: str) -> str:
    words = ["plan", "--job", str(HERE / JOBS[name].file), "--parameters", "8.2B", *flags.split()]
    return " ".join(CliRunner().invoke(app, words, catch_exceptions=False).stdout.split())


@pytest.mark.parametrize(
    ("name", "flags", "advice"),
    [
        ("sft_8b_lora", "--qlora 8", ".yaml --lora 8 --load_in_4bit"),
        ("sft_8b_lora", "--learning-rate 3e-5", ".yaml --learning_rate 3e-05"),
        ("sft_8b_lora", "--micro-batch 512", "edit the job file to match `--micro-batch 512`"),
        ("sft_8b_cpd", "--qlora 16", "edit the job file to remove `fsdp` and `fsdp_config`"),
        ("sft_8b_cpd", "--gpus-per-host 8 --bandwidth 1mbit", "--gradient_accumulation_steps 8"),
    ],
)
def test_the_planners_command_runs_what_it_has_planned(name: str, flags: str, advice: str) -> None:
    link = "" if "--bandwidth" in flags else "--bandwidth 1gbit"
    assert advice in advice_for(name, f"--gpu h100 --hosts 2 {link} {flags}")


def test_a_job_file_fits_the_hosts_that_the_planner_names() -> None:
    cluster = "--gpu a6000 --bandwidth 100mbit --hosts"
    hosts = re.search(r"It would fit with (\d+) hosts", advice_for("sft_8b_cpd", f"{cluster} 2"))[1]
    assert advice_for("sft_8b_cpd", f"{cluster} {hosts}").startswith("Use ")


@pytest.mark.parametrize("name", JOBS)
def test_the_header_plans_this_job_and_it_fits_and_beats_fewer_hosts(name: str) -> None:
    header = JOBS[name]
    JobParser(name, RECIPES[name[:3]].Arguments).flags_with_job(["--config", str(HERE / header.file)])
    job = yaml.safe_load((HERE / header.file).read_text("utf-8"))
    *starts, plan = header.commands
    assert all(line.endswith(f" {name[:3]}.py --config {header.file}") for line in starts)
    result = CliRunner().invoke(app, [*shlex.split(plan)[1:], "--json"])
    assert result.exit_code == 0, result.output
    planned = json.loads(result.stdout)
    assert f" --trl {name[:3]} " in plan

    is_sharded = "fsdp" in job or "deepspeed" in job
    assert job["decent_opt"].get("recovery") or job["use_cpu"]
    assert planned["job"]["learning_rate"] == job["learning_rate"]
    method = DecentConfig.load(job["decent_opt"]).algorithm
    if job.get("use_cpu"):
        row = next(row for row in planned["rows"] if row["method"] == method)
        assert row["fits"] and 2 * row["gpu_memory_bytes"] < 8e9  # half of the laptop's memory
        assert "cannot be faster" in (HERE / header.file).read_text("utf-8")
        return

    row = planned["rows"][0]
    layout = "host shards" if method == "cpd" else "fully sharded"
    assert row["fits"] and row["config"] == {"algorithm": job["decent_opt"]["algorithm"]}
    assert row["layout"] == (layout if is_sharded else "replicated")
    fitting = [other for other in planned["rows"] if other["fits"]]
    fewest = min(other["hosts"] for other in fitting)
    # A job that needs all of its hosts is compared with plain training there.
    rivals = [other for other in fitting if other["hosts"] == fewest and (fewest < row["hosts"] or not other["config"])]
    assert 1.2 * row["seconds_to_loss"] < min(other["seconds_to_loss"] for other in rivals)

    hosts, gpus, gpu_gb, rate, host_gb = map(int, re.findall(r"\d+", header.cluster))
    assert row["hosts"] == hosts and f"--host-memory {host_gb}gb " in plan
    by_hand, by_slurm = sorted(starts)
    assert f"--nodes {hosts} --gpus-per-node {gpus} " in by_slurm
    assert by_hand.startswith(f"decent-opt run --config {job['decent_opt']['algorithm']} -- torchrun --nnodes {hosts} ")
    assert f"--nproc-per-node {gpus} " in by_hand
    assert f"--hosts {hosts} --gpus-per-host {gpus} " in plan and re.search(f"--bandwidth {rate}[gm]bit", plan)
    copies = 2 if name.startswith("dpo") else 1  # of the sequences in a batch
    assert planned["job"]["micro_batch_tokens"] == copies * job["per_device_train_batch_size"] * job["max_length"]
    assert planned["job"]["accumulation"] == job["gradient_accumulation_steps"]
    assert row["gpu_memory_bytes"] < 0.85 * gpu_gb * 1e9  # The rest is for CUDA, NCCL and fragmentation.
    assert row["host_memory_bytes"] < 0.4 * host_gb * 1e9  # The cache may take half of what is free.


def test_flags_override_the_file_under_either_name() -> None:
    text = "datasets: [{path: other}]\nlearning_rate: 1e-3\nmax_steps: 7\npacking: true\nuse_peft: true\nlora_r: 8"
    settings, arguments = parsed(text, "--max_steps=9", "--packing=false", "--model=mine", "--data=a.jsonl", "--lora=4")
    assert (arguments.learning_rate, arguments.max_steps, arguments.packing) == (1e-3, 9, False)
    assert (settings.model, settings.data, settings.datasets) == ("mine", ["a.jsonl"], [])
    adapters = job_model.adapter_config(settings)
    assert (adapters.r, adapters.lora_alpha, adapters.lora_dropout, adapters.target_modules) == (4, 8, 0, "all-linear")


@pytest.mark.parametrize(
    ("text", "flag", "rank"),
    [("lora: 4", "--lora_r=16", 16), ("use_peft: true\nlora_r: 8", "--lora=0", None), ("", "--use_peft", 16)],
)
def test_only_a_rank_of_zero_turns_the_adapters_off(text: str, flag: str, rank: int | None) -> None:
    assert getattr(job_model.adapter_config(parsed(text, flag)[0]), "r", None) == rank


@pytest.mark.parametrize(("text", "targets"), [("all-linear", "all-linear"), ("q,v", {"q", "v"}), ("[q]", {"q"})])
def test_target_modules_take_the_usual_spellings(text: str, targets: object) -> None:
    assert job_model.adapter_config(parsed(f"lora: 4\ntarget_modules: {text}")[0]).target_modules == targets


@pytest.mark.parametrize(("text", "value"), [("true", True), ("false", False), ("full_shard", "full_shard")])
def test_fsdp_is_a_switch_although_its_type_is_text(text: str, value: object) -> None:
    parser = JobParser("sft", sft.Arguments)
    assert parser.parse_args(parser.flags_with_job(job_flags(f"fsdp: {text}"))).fsdp == value


def test_a_misspelled_fsdp_option_is_named() -> None:
    settings, arguments = parsed("")
    vars(arguments).update(fsdp=True, fsdp_config={"xla": False, "activation_checkpoint": True})  # as on a GPU
    with pytest.raises(ConfigError, match="did you mean activation_checkpointing"):
        check_training_options(settings, arguments)


def test_datasets_may_differ_in_the_types_of_their_columns() -> None:
    given = parsed("datasets: [{path: json, data_files: whole.jsonl}, {path: json, data_files: other.jsonl}]")
    assert len(sft.load_data(*given, chat_tokenizer())[0]) == 2


def test_yaml_words_keep_their_meaning() -> None:
    _, arguments = parsed("save_strategy: no\ndecent_opt: off\nmax_length: null")
    assert (arguments.save_strategy, arguments.decent_opt, arguments.max_length) == ("no", "off", None)
    _, arguments = parsed("output_dir: 2027-01-01", "--resume_from_checkpoint=false")
    assert (arguments.output_dir, arguments.resume_from_checkpoint) == ("2027-01-01", None)


@pytest.mark.parametrize("word", ["1.10", "1234e56", "1.000", "007", "0x1F", "1_000", "no", "2027-1-02 3:04:05"])
def test_unquoted_text_stays_as_written(word: str) -> None:
    settings, arguments = parsed(
        f"dataset_name: {word}\ndataset_config: {word}\ntest_datasets: [{{path: a, split: {word}, weight: 0.50}}]\n"
        f"run_name: {word}\nmodel_revision: {word}\nhub_model_revision: {word}\nlabel_names: [{word}]\n"
        f"env: {{A_TAG: {word}}}\nlearning_rate: 1.10"
    )
    texts = {settings.datasets[0].path, settings.datasets[0].name, settings.test_datasets[0].split, os.environ["A_TAG"]}
    texts |= {arguments.run_name, settings.model_revision, arguments.hub_revision, *arguments.label_names}
    assert (texts, arguments.learning_rate, settings.test_datasets[0].weight) == ({word}, 1.1, 0.5)


@pytest.mark.parametrize(("word", "meant"), [("1.10", "1.10"), ("007", "007"), ("yes", True), ("No", None), ("", None)])
def test_a_checkpoint_is_a_folder_or_a_switch(word: str, meant: object) -> None:
    assert parsed(f"resume_from_checkpoint: {word}")[1].resume_from_checkpoint == meant


def test_letter_case_and_quotes_do_not_change_a_value() -> None:
    clean = {
        "lr_scheduler_type": "cosine",
        "optim": "adamw_torch",
        "dtype": "bfloat16",
        "save_strategy": "no",
        "report_to": "none",
        "attn_implementation": "sdpa",
        "max_steps": 8,
        "lora": 0,
        "learning_rate": 1e-5,
        "use_flash_attention_2": False,
    }
    nested = (
        "\nlr_scheduler_kwargs: {{num_cycles: {0}2{0}}}\ngradient_checkpointing_kwargs: {{use_reentrant: {0}false{0}}}"
    )
    data = "datasets: [{{path: json, weight: {0}0.5{0}, seed: {0}3{0}}}]\n"
    settings, arguments = parsed(data.format("") + yaml.safe_dump(clean) + nested.format(""))
    typed = {key: str(value).upper() for key, value in clean.items()} | {"max_steps": 8.0}
    other_settings, others = parsed(data.format('"') + yaml.safe_dump(typed) + nested.format('"'))
    assert other_settings == settings
    assert others.to_dict() | {"logging_dir": ""} == arguments.to_dict() | {"logging_dir": ""}  # It may hold the time.
    assert parsed("run_name: '007'", "--lr_scheduler_type=COSINE")[1].run_name == "007"


@pytest.mark.parametrize(
    "text",
    [
        "lr_scheduler_type:",
        "remove_unused_columns:",
        "lora:",
        "optim: true",
        "max_length: true",
        "metric_for_best_model: {name: loss}",
        "accelerator_config: missing.json",
        "streaming: true",
        "model: other",
        "decent_opt: {bits: 99}",
        "gradient_accumulation_steps: 0",
        "eos_token: <stop>",
    ],
)
def test_a_refusal_names_the_job_file_and_the_key(text: str) -> None:
    with pytest.raises(ConfigError, match=rf"^job\.yaml: .*{text.partition(':')[0]}"):
        sft.load_inputs(*parsed(text), sft.load_data)


def test_a_quoted_false_in_a_mapping_is_false() -> None:
    _, arguments = parsed(
        'data: a.jsonl\naccelerator_config: {split_batches: "false"}\ndataset_kwargs: {skip_prepare_dataset: "False"}\n'
        'model_init_kwargs: {revision: "1", quantization_config: {load_in_4bit: "FALSE"}}'
    )
    assert arguments.accelerator_config.split_batches is False
    assert arguments.dataset_kwargs == {"skip_prepare_dataset": False}
    assert arguments.model_init_kwargs == {"revision": "1", "quantization_config": {"load_in_4bit": False}}


def test_an_empty_text_field_is_the_default() -> None:
    assert parsed("data: a.jsonl\ndataset_text_field: null")[1].dataset_text_field == "text"


def test_a_wrong_flag_is_not_blamed_on_the_job_file() -> None:
    with pytest.raises(ConfigError, match=r"^--streaming must"):
        parsed("streaming: false", "--streaming")


def test_model_options_reach_from_pretrained() -> None:
    text = "attn_implementation: eager\nlora: 4\nload_in_4bit: true\ndtype: bfloat16"
    with mock.patch.object(job_model, "AutoModelForCausalLM") as auto:
        job_model.load_model(*parsed(text, '--model_init_kwargs={"attention_dropout": 0.5}'))
    options = auto.from_pretrained.call_args.kwargs
    assert (options["attn_implementation"], options["attention_dropout"]) == ("eager", 0.5)
    quantization = options["quantization_config"]
    assert quantization.load_in_4bit and quantization.bnb_4bit_compute_dtype == torch.bfloat16


def test_a_mixture_takes_subsets_and_slices_and_always_holds_out_the_same_rows() -> None:
    Path("hub").mkdir()
    write_lines(Path("hub/b.jsonl"), [{"prompt": "one", "completion": str(number)} for number in range(50)])
    subsets = [{"config_name": name, "data_files": f"{name}.jsonl"} for name in "ba"]
    Path("hub/README.md").write_text(f"---\nconfigs: {json.dumps(subsets)}\n---\n", "utf-8")
    text = "datasets: [{path: hub, name: b, split: 'train[:16]'}, {path: json, data_files: bad.jsonl}]"
    given = parsed(text, "--test_split_size=0.25", "--skip_invalid_rows")
    with mock.patch("decent_opt.recipes.support.chats.logger") as logger:
        train, test, _ = sft.load_data(*given, chat_tokenizer())
    assert (len(train), len(test), logger.warning.call_args.args[1:3]) == (60, 20, (1, 81))
    assert list(sft.load_data(*given, chat_tokenizer())[1]) == list(test)


@pytest.mark.parametrize(("switch", "file"), [("skip_invalid_rows", "bad.jsonl"), ("truncate_long_rows", "long.jsonl")])
@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("data: FILE\nSWITCH: true", "--data=mine.jsonl"),
        ("data: FILE\nSWITCH: true", "--test=mine.jsonl"),
        ("datasets: [{path: json, data_files: FILE, SWITCH: true}]", "--data=mine.jsonl"),
        ("datasets: [{path: json, data_files: FILE, SWITCH: true}OTHER]", ""),
    ],
)
def test_a_job_files_switch_covers_only_its_own_data(text: str, flags: str, switch: str, file: str) -> None:
    write_lines(Path("long.jsonl"), [*ALPACA, {"instruction": "one " * 20, "output": "two"}])
    Path("mine.jsonl").write_bytes(Path(file).read_bytes())
    text = text.replace("FILE", file).replace("SWITCH", switch) + "\nmax_length: 16"
    assert len(sft.load_data(*parsed(text.replace("OTHER", "")), chat_tokenizer())[0]) == 64
    text = text.replace("OTHER", ", {path: json, data_files: mine.jsonl}")
    with pytest.raises(ConfigError, match=f"--{switch}, got .*1 (invalid )?of .* 65 of mine.jsonl"):
        sft.load_data(*parsed(text, *flags.split()), chat_tokenizer())
    sft.load_data(*parsed(text, *flags.split(), f"--{switch}"), chat_tokenizer())


@pytest.mark.parametrize(("gpus", "ranks", "uses_cpu"), [(0, 1, True), (1, 2, True), (1, 1, False), (8, 2, False)])
def test_the_laptop_job_uses_gpus_if_each_rank_has_one(gpus: int, ranks: int, uses_cpu: bool) -> None:
    os.environ["LOCAL_WORLD_SIZE"] = str(ranks)
    parser = JobParser("sft", sft.Arguments)
    with mock.patch.multiple(torch.cuda, is_available=lambda: gpus > 0, device_count=lambda: gpus):
        flags = parser.flags_with_job(["--config", str(HERE / JOBS["sft_135m_laptop"].file)])
    assert parser.parse_args(flags).use_cpu is uses_cpu


@pytest.mark.parametrize(
    ("recipe", "text", "message"),
    [
        ("sft", "learning_rat: 1", "job.yaml: every key must be .* got 'learning_rat' .did you mean learning_rate"),
        ("sft", "max_steps: 1.5", "job.yaml: .*max_steps.* '1.5'"),
        ("sft", "dtype: bf16", "dtype.*'bf16'.*bfloat16"),
        ("sft", "seed: 1\nseed: 2", "'seed' 2 times"),
        ("sft", "model: other", "Only one of --model and --model_name_or_path"),
        ("sft", "lora_r: 8", "--lora must be a positive rank with --lora_r"),
        ("sft", "lora: 8\nsave_dtype: float32", "--save_dtype must be omitted"),
        ("sft", "decent_opt: {bits: 99}", "bits must be"),
        ("sft", "streaming: true", "--streaming must be false"),
        ("sft", "fsdp: true", "need GPUs"),
        ("sft", "assistant_only_loss: true", "--assistant_only_loss must be false"),
        ("sft", "deepspeed: missing.json", "--deepspeed must be a readable file, got 'missing.json'"),
        ("sft", "chat_template_path: missing.jinja", "missing.jinja"),
        ("sft", "resume_from_checkpoint: true", "--resume_from_checkpoint must be a checkpoint"),
        ("sft", "data: missing.jsonl", "missing.jsonl cannot be read"),
        ("sft", "data: [bad.jsonl]", "line 65 of bad.jsonl: 'output' must be a non-empty text"),
        ("sft", "datasets: [{path: json, data_files: missing.jsonl}]", "datasets must be readable, got missing.jsonl"),
        ("sft", "datasets: [{path: json, data_files: bad.jsonl}]", "row 65 of bad.jsonl"),
        ("sft", "datasets: [{path: csv, data_files: windows.csv}]", "got windows.csv .* not UTF-8 under data"),
        ("sft", "datasets: [{path: json, subset: a}]", "one of path, name, .* got 'subset'"),
        ("sft", "datasets: [{path: json, skip_invalid_rows: 'false'}]", "skip_invalid_rows must be true or false"),
        ("sft", "lora_r: 16", "--lora must be a positive rank with --lora_r"),
        ("sft", "fsdp_config: {version: 2}", "--fsdp must be true"),
        ("sft", "fsdp_config: missing.yaml", "missing.yaml"),
        ("sft", "accelerator_config: missing.json", "missing.json"),
        ("sft", "chat_template_path: ./missing.txt", "missing.txt"),
        ("sft", "eval_strategy: steps", "--eval_strategy must be no without --test"),
        ("sft", "report_to: wandbb", "--report_to must be installed"),
        ("sft", "eos_token: <stop>", "--eos_token must be in"),
        ("sft", "output_dir: chats.jsonl", "--output_dir must be a folder"),
        ("sft", "output_dir:", "output_dir must be a name or a path"),
        ("sft", "packing: [false]", "--packing"),
        ("sft", "packing: true\nmax_length: null", "--max_length must be a number"),
        ("sft", "gradient_accumulation_steps: 0", "must be at least 1"),
        ("sft", "lr_scheduler_kwargs: {cycles: 2}", "--lr_scheduler_kwargs must suit"),
        ("sft", "data: whole.jsonl\ncompletion_only_loss: true", "--completion_only_loss must be unset"),
        ("dpo", "loss_type: sigmod", "--loss_type must be one of sigmoid, "),
        ("dpo", "packing: true", "got 'packing'"),
        ("dpo", "", "line 1 of chats.jsonl: a row must have 'chosen' and 'rejected'"),
        ("dpo", "skip_invalid_rows: true", "Most rows must be valid, got 64 invalid"),
    ],
)
def test_bad_input_gives_one_line_before_the_model_is_loaded(recipe: str, text: str, message: str) -> None:
    too_far = mock.patch.object(RECIPES[recipe], "enable", side_effect=AssertionError("The model is loaded next."))
    with too_far, pytest.raises(SystemExit, match=f"^{recipe}: .*{message}.*$"):
        RECIPES[recipe].main(job_flags(text))


def test_dpo_accepts_the_laptop_job() -> None:
    flags = ["--config", str(HERE / JOBS["sft_135m_laptop"].file), "--data=pairs.jsonl"]
    assert parse_job("dpo", dpo.Arguments, flags)[0].data == ["pairs.jsonl"]


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_recipe_without_trl_names_the_extra(recipe: str) -> None:
    with mock.patch.dict("sys.modules", trl=None), pytest.raises(ImportError, match=r"trl.*'decent-opt\[recipes\]'"):
        runpy.run_path(str(HERE / f"{recipe}.py"))


def test_a_missing_job_file_is_named() -> None:
    with pytest.raises(SystemExit, match=r"--config must be a readable file, got 'missing\.yaml'"):
        sft.main(["--config=missing.yaml"])


def test_the_manual_lists_every_job_and_its_own_job_files_parse() -> None:
    docs = Path(__file__).parents[2] / "docs"
    page = "".join((docs / name).read_text("utf-8") for name in ("fine-tune.md", "recipes.md"))
    assert set(re.findall(r"^\| `(.+)\.yaml` \|", page, re.MULTILINE)) == JOBS.keys()
    for text in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL):
        Path("job.yaml").write_text(text, "utf-8")
        JobParser("sft", sft.Arguments).flags_with_job(["--config=job.yaml"])
