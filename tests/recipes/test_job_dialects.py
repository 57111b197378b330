"""Job files in the styles of the alignment-handbook and TRL's CLI, and the kernels that are tried before a job."""

import warnings
from pathlib import Path

import pytest
import torch
from accelerate.state import AcceleratorState
from datasets import load_dataset
from transformers import CONFIG_MAPPING, AttentionInterface
from transformers.integrations.sdpa_attention import sdpa_attention_forward

from decent_opt import ConfigError
from decent_opt.recipes import sft
from decent_opt.recipes.support.job_data import load_data, load_inputs
from decent_opt.recipes.support.job_file import parse_job
from decent_opt.recipes.support.job_kernels import check_kernels
from tests.recipes.toys import write_chat_model, write_lines

HANDBOOK = """
torch_dtype: bfloat16
chat_template: "{% for m in messages %}{{ m['content'] }} 100% {% endfor %}"
dataset_mixture:
  datasets:
    - {id: hub, config: default, split: train, columns: [messages], weight: 0.25}
    - {id: hub, config: default, split: test, columns: [messages], weight: 1.0}
  test_split_size: 3
  seed: 5
do_eval: true
eval_strategy: epoch
gradient_checkpointing: true
gradient_checkpointing_kwargs: {use_reentrant: False}
hub_model_revision: v1.0
max_seq_length: 2048
overwrite_output_dir: true
packing_strategy: ffd
warmup_ratio: 0.1
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    write_chat_model(tmp_path / "model")
    Path("hub").mkdir()
    for split, count in (("train", 40), ("test", 6)):
        answers = ({"role": "assistant", "content": f"{split} {number}"} for number in range(count))
        rows = [{"messages": [{"role": "user", "content": "one"}, answer]} for answer in answers]
        write_lines(Path(f"hub/{split}.jsonl"), rows)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def parsed(text, *flags):
    Path("job.yaml").write_text(f"model_name_or_path: model\nuse_cpu: true\nbf16: false\n{text}\n", "utf-8")
    return parse_job("sft", sft.Arguments, ["--config=job.yaml", *flags])


def answers(*datasets):
    return sorted(row["messages"][-1]["content"] for dataset in datasets for row in dataset)


def test_a_handbook_file_selects_the_handbooks_options_and_rows():
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*gradient_checkpointing")
        settings, arguments = parsed(HANDBOOK)
    assert (settings.dtype, arguments.max_length, arguments.get_warmup_steps(200)) == ("bfloat16", 2048, 20)
    assert (arguments.hub_revision, arguments.packing_strategy) == ("v1.0", "bfd")
    assert arguments.gradient_checkpointing and arguments.gradient_checkpointing_kwargs == {"use_reentrant": False}
    tokenizer, train, test = load_inputs(settings, arguments, load_data)
    assert tokenizer.apply_chat_template([{"role": "user", "content": "a"}], tokenize=False) == "a 100% "
    source = load_dataset("hub")
    assert answers(train, test) == answers(source["train"].shuffle(seed=5).select(range(10)), source["test"])
    assert len(test) == 3


@pytest.mark.parametrize(
    ("text", "flags", "sizes"),
    [
        ("dataset_name: hub", [], (40, 0)),
        ("dataset_name: hub\ndataset_test_split: missing", [], (40, 0)),
        ("dataset_name: hub\ndataset_config: default\neval_strategy: steps", [], (40, 6)),
        ("dataset_name: hub\ndataset_train_split: test\ndataset_test_split: train", ["--eval_strategy=epoch"], (6, 40)),
        ("dataset_name: missing\ndo_eval: true", ["--data=hub/test.jsonl", "--test_split_size=2"], (4, 2)),
        ("dataset_mixer: {hub: 0.5}\ndataset_splits: [train, test]\nevaluation_strategy: epoch", [], (20, 6)),
    ],
)
def test_named_datasets_give_the_training_and_test_splits(text, flags, sizes):
    _, train, test = load_inputs(*parsed(text, *flags), load_data)
    assert (len(train), len(test or ())) == sizes


def test_one_error_lists_all_unknown_keys_with_their_replacements():
    text = "torch_dtype: auto\nmax_prompt_length: 5\nnum_processes: 4\nlearning_rat: 1\ndataset_owner: me\n"
    with pytest.raises(ConfigError) as error:
        parsed(text + "dataset_mixture: {datasets: [{id: hub, subset: a}], order: 1}")
    assert str(error.value).startswith(
        "job.yaml: every key must be a flag of --help, got 'max_prompt_length' (remove it; TRL now truncates only to "
        "max_length), 'num_processes' (set it in the launch command), 'learning_rat' (did you mean learning_rate?), "
        "'dataset_owner', 'dataset_mixture.order'; "
    )
    assert str(error.value).endswith("in datasets, got 'subset'.")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("dataset_name: hub\ntorch_dtype: float16\ndtype: bfloat16", "torch_dtype and dtype must agree"),
        ("dataset_name: hub\ndata: a.jsonl", "only one of data and dataset_name"),
        ("dataset_name: hub\nwarmup_ratio: 10", "warmup_ratio must"),
        ("dataset_mixture: [hub]", "dataset_mixture must"),
        ("dataset_mixture: {datasets: [{id: hub, weight: 2}]}", "^job.yaml: weight must be .* 0 to 1, got 2"),
        ("dataset_mixer: {hub: 1}\ndataset_splits: [dev]", "dataset_splits must"),
        ("dataset_name: hub\ntest_split_size: 40", "--test_split_size must"),
        ("dataset_name: hub\nchat_template: chatml", "--chat_template must"),
        ("dataset_name: hub\nattn_implementation: flash", "--attn_implementation must work on cpu.*got 'flash'"),
    ],
)
def test_invalid_values_are_named(text, message):
    with pytest.raises(ConfigError, match=message):
        load_inputs(*parsed(text), load_data)


def test_removed_keys_that_change_nothing_are_accepted():
    text = "data: a.jsonl\ndataset_config: null\nsave_safetensors: true\ngroup_by_length: false\n"
    _, arguments = parsed(text + "gradient_checkpointing_use_reentrant: true")
    assert arguments.gradient_checkpointing_kwargs == {"use_reentrant": True}


@pytest.mark.skipif("gemma4_text" not in CONFIG_MAPPING, reason="needs a newer transformers")
def test_a_model_whose_layers_differ_passes_the_kernel_check():
    CONFIG_MAPPING["gemma4_text"]().save_pretrained("model")
    check_kernels(*parsed("dataset_name: hub\nattn_implementation: sdpa"))


def crash(gradient):
    raise RuntimeError("illegal memory access")


@pytest.mark.parametrize(("fault", "message"), [(crash, "illegal memory access"), (torch.neg, "its gradients differ")])
def test_a_broken_backward_pass_of_the_attention_is_found_before_the_model_loads(fault, message, monkeypatch):
    job = parsed("dataset_name: hub\nattn_implementation: sdpa")
    state = torch.get_rng_state()
    load_inputs(*job, load_data)
    assert torch.equal(torch.get_rng_state(), state)

    def broken(module, query, key, *args, **kwargs):
        key.register_hook(fault)
        return sdpa_attention_forward(module, query, key, *args, **kwargs)

    monkeypatch.setitem(AttentionInterface._global_mapping, "sdpa", broken)
    with pytest.raises(ConfigError, match=f"--attn_implementation must work.*{message}"):
        load_inputs(*job, load_data)
