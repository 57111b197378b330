"""A job's data gives the tokens and labels of a plain TRL trainer, and the job reports what it leaves out."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterator
from copy import deepcopy
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from accelerate.state import AcceleratorState
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

from decent_opt import ConfigError
from decent_opt.recipes.support.chat_formats import to_chat
from decent_opt.recipes.support.job_data import load_data
from decent_opt.recipes.support.job_options import Settings
from decent_opt.recipes.support.preferences import to_preference
from tests.recipes.small_jobs import write_model
from tests.recipes.toys import chat_tokenizer, write_lines

ASK = {"role": "user", "content": "Hi"}
GOOD = {"role": "assistant", "content": "Hello"}
BAD = {"role": "assistant", "content": "No"}
REASONED = GOOD | {"reasoning_content": "Greet."}
CHAT = {"messages": [ASK, GOOD]}
SPLIT = {"prompt": [ASK], "completion": [GOOD]}
PAIR = {"prompt": [ASK], "chosen": [GOOD], "rejected": [BAD]}
ANSWERS = {"chosen": "Hello", "rejected": "No"}
CHATML = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"
HH = {"chosen": "\n\nHuman: Hi\n\nAssistant: Hello", "rejected": "\n\nHuman: Hi\n\nAssistant: No"}
TOOLS = [{"type": "function", "function": {"name": "up"}}]
EMPTY = "<think>\n\n</think>\n\n"
CPU = {"use_cpu": True, "bf16": False, "report_to": "none"}
OWN_FLAGS = ("skip_invalid_rows", "truncate_long_rows", "drop_unrendered", "map_columns")


class Model:
    """A tiny model with a real chat template, and the data that trainers prepare for it."""

    def __init__(self, name: str, folder: Path) -> None:
        write_model(name, folder)
        self.path = str(folder / name)
        self.tokenizer = AutoTokenizer.from_pretrained(self.path)
        self.weights = AutoModelForCausalLM.from_pretrained(self.path)

    def plain(self, rows: list[Any], **options: Any) -> list[Any]:
        return self.prepared(Dataset.from_list(rows, on_mixed_types="use_json"), options)

    def job(self, rows: list[Any], text_format: str = "auto", **options: Any) -> list[Any]:
        return self.prepared(loaded(rows, self.tokenizer, text_format, **options), options)

    def prepared(self, data: Any, options: dict[str, Any]) -> list[Any]:
        shared = {"model": deepcopy(self.weights), "train_dataset": data, "processing_class": deepcopy(self.tokenizer)}
        if "chosen" in data.column_names:
            pairs = DPOTrainer(
                ref_model=deepcopy(self.weights), args=DPOConfig(**CPU, **options), **shared
            ).train_dataset
            return list(pairs.select_columns(["prompt_ids", "chosen_ids", "rejected_ids"]))
        chats = SFTTrainer(args=SFTConfig(**CPU, **options), **shared).train_dataset
        return list(chats.select_columns(["input_ids", "labels"]))

    def trained_text(self, rows: list[Any]) -> str:
        return self.tokenizer.decode([label for row in rows for label in row["labels"] if label != -100])


@pytest.fixture(scope="module")
def qwen2(tmp_path_factory: pytest.TempPathFactory) -> Model:
    return Model("Qwen/Qwen2.5-72B-Instruct", tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def qwen3(tmp_path_factory: pytest.TempPathFactory) -> Model:
    return Model("Qwen/Qwen3-8B", tmp_path_factory.mktemp("model"))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)  # TRL's trainers send telemetry.
    with mock.patch.dict("os.environ"):
        yield
    AcceleratorState._reset_state(reset_partial_state=True)


def loaded(
    rows: list[Any], tokenizer: Any, text_format: str = "auto", file: str = "", meaning: str = "auto", **options: Any
) -> Any:
    own = {name: options.pop(name) for name in list(options) if name in OWN_FLAGS}
    data = [file or write_lines(Path("a.jsonl"), rows)]
    settings = Settings(data, text_format=text_format, label_meaning=meaning, **own)
    if rows[0].keys() & {"rejected", "rejected_response", "non_preferred_output"}:
        return load_data(settings, DPOConfig(**CPU, **options), tokenizer, to_preference)[0]
    return load_data(settings, SFTConfig(**CPU, **options), tokenizer)[0]


@pytest.mark.parametrize(
    ("row", "text_format", "options"),
    [
        ({"prompt": CHATML} | ANSWERS, "auto", {}),
        ({"prompt": CHATML, "completion": "Hello<|im_end|>"}, "auto", {}),
        (HH, "auto", {}),
        ({"chosen": "The sky is blue.", "rejected": "The sky is green."}, "raw", {}),
        ({"chosen": CHATML + "It is blue.", "rejected": CHATML + "It is green."}, "auto", {}),
        ({"text": "Hi"}, "auto", {}),
        ({"Body": "Hi\r\n", "text": "No"}, "auto", {"dataset_text_field": "Body"}),
        ({"messages": [ASK | {"content": "GET /\r\n"}, GOOD], "tools": TOOLS}, "auto", {}),
        (SPLIT | CHAT, "auto", {}),
        (PAIR | {"chosen": [BAD, ASK, GOOD], "rejected": [BAD, ASK, BAD]}, "auto", {}),
        ({"prompt": "The sky is", "completion": " blue.", "response": "No", "context": "a"}, "raw", {}),
        ({"prompt": "Hi"} | ANSWERS, "raw", {}),
        ({"instruction": "Hi", "output": "Hello", "text": "Q: Hi A: Hello"}, "raw", {}),
    ],
)
def test_tokens_and_labels_equal_those_of_plain_trl(row: Any, text_format: str, options: Any, qwen2: Model) -> None:
    assert qwen2.job([row], text_format, **options) == qwen2.plain([row], **options)


@pytest.mark.parametrize("row", [CHAT, PAIR])
def test_template_options_reach_the_template(row: Any, qwen2: Model, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(qwen2.tokenizer, "chat_template", "{{ myMood }}" + qwen2.tokenizer.chat_template)
    with_options = row | {"chat_template_kwargs": {"myMood": "calm"}}
    first, second = qwen2.job([row, with_options])
    assert [first] != [second] == qwen2.plain([with_options])


@pytest.mark.parametrize(
    "prompt",
    [
        "<s>[INST] Hi [/INST]",
        "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nHi<|eot_id|>",
        "<bos><start_of_turn>user\nHi<end_of_turn>\n<start_of_turn>model\n",
        "### Instruction:\nHi\n\n### Response:\n",
        "\n\nHuman: Hi\n\nAssistant:",
        "<pad> user Hi <end> assistant",  # Only this tokenizer's template begins so.
    ],
)
def test_a_formatted_prompt_gets_no_second_template(prompt: str, capsys: pytest.CaptureFixture[str]) -> None:
    tokenizer = chat_tokenizer()
    tokenizer.chat_template = "<pad> " + tokenizer.chat_template
    rows = loaded([{"instruction": prompt, "output": "Hello"}], tokenizer)
    assert list(rows) == [{"prompt": prompt, "completion": "Hello"}]
    assert "as raw text" in capsys.readouterr().out


def asking(question: str) -> dict[str, Any]:
    return SPLIT | {"prompt": [ASK | {"content": question}]}


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"question": "Hi", "answer": "Hello"}, SPLIT),
        ({"query": "Hi", "response": "Hello"}, SPLIT),
        ({"problem": "Hi", "solution": "Hello"}, SPLIT),
        *[({a: "Hi", b: "Hello"}, SPLIT) for a, b in (("input", "output"), ("User", "Assistant"), ("human", "gpt"))],
        ({"source": "Hi", "target": "Hello"}, SPLIT),
        ({"messages": [ASK], "response": "Hello"}, SPLIT),
        ({"prompt": "What is <|im_start|>?", "completion": "Hello"}, asking("What is <|im_start|>?")),
        (
            {"prompt": "Who won?", "context": "Ann won.", "response": "Ann"},
            asking("Who won?\n\nAnn won.") | {"completion": [GOOD | {"content": "Ann"}]},
        ),
        ({"question": "Hi", "input": "a", "context": ["b", "c"], "answer": "Hello"}, asking("Hi\n\na\n\nb\n\nc")),
        ({"prompt": "Hi", "history": [["Hi", "No"]], "completion": "Hello"}, SPLIT | {"prompt": [ASK, BAD, ASK]}),
        *[({key: "Hi"} | ANSWERS, PAIR) for key in ("question", "instruction", "input")],
        (
            {
                "conversations": [{"from": "human", "value": "Hi"}],
                "chosen": {"from": "gpt", "value": "Hello"},
                "rejected": {"from": "gpt", "value": "No"},
            },
            PAIR,
        ),
        ({"messages": [ASK], "chosen": GOOD, "rejected": BAD}, PAIR),
        ({"query": "Hi", "response": "Hello", "rejected_response": "No"}, PAIR),
        (
            {"input": {"messages": [ASK], "tools": TOOLS}, "preferred_output": [GOOD], "non_preferred_output": [BAD]},
            PAIR | {"tools": json.dumps(TOOLS)},
        ),
    ],
)
def test_common_formats_are_read_whole(row: Any, expected: Any, qwen2: Model, caplog: pytest.LogCaptureFixture) -> None:
    assert list(loaded([row], qwen2.tokenizer)) == [{"tools": None} | expected]
    assert "ignore" not in caplog.text.lower()


@pytest.mark.parametrize("row", [HH, {"prompt": "\n\nHuman: Hi\n\nAssistant:"} | ANSWERS])
def test_transcripts_become_messages_on_request(row: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert list(loaded([row], chat_tokenizer(), "chat")) == [PAIR | {"tools": None}]
    assert "chat template is applied to 1 row" in capsys.readouterr().out


def test_the_schemas_of_functions_become_tools() -> None:
    call = {"role": "assistant", "function_call": {"name": "up", "arguments": "{}"}}
    assert to_chat({"messages": [ASK, call], "functions": [{"name": "up"}]}).tools == TOOLS


@pytest.mark.parametrize("name", ["qwen2", "qwen3"])
def test_numbers_in_tool_calls_are_trained_as_written(name: str, request: pytest.FixtureRequest) -> None:
    model = request.getfixturevalue(name)
    numbers = '{"a": 0.3, "b": 1e-12, "c": 3.141592653589793}'
    call = {"role": "assistant", "function_call": {"name": "up", "arguments": numbers}}
    for _ in range(2):  # The second pass reads the cache.
        assert numbers in model.trained_text(model.job([{"messages": [ASK, call]}]))
        (pair,) = model.job([PAIR | {"rejected": [call]}])
        assert numbers in model.tokenizer.decode(pair["rejected_ids"])


def test_messages_may_have_timestamps() -> None:
    rows = [{"messages": [ASK | {"timestamp": None}, GOOD | {"timestamp": date(2024, 1, 2)}]}]
    Dataset.from_list(rows).to_parquet("a.parquet")
    (row,) = loaded(rows, chat_tokenizer(), file="a.parquet")
    assert row["messages"] == [ASK, GOOD | {"timestamp": "2024-01-02"}]


def test_raw_text_needs_no_chat_template() -> None:
    tokenizer = chat_tokenizer()
    tokenizer.chat_template = None
    assert list(loaded([{"text": "Hi"}], tokenizer)) == [{"text": "Hi"}]


@pytest.mark.parametrize(
    ("row", "delimiter"),
    [
        ({"Question": 'Say "a, b"\nnow', "Answer": "007", "": ""}, ";"),
        ({"prompt": "Hi"} | ANSWERS, ","),
        (PAIR, "\t"),
        ({"prompt": "Hi", "completion": '{"from": "USD", "value": 3}'}, ","),
    ],
)
def test_csv_reads_like_json(row: Any, delimiter: str) -> None:
    with Path("a.csv").open("w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([["A title"], row, row.values()])
    assert list(loaded([row], chat_tokenizer(), file="a.csv")) == list(loaded([row], chat_tokenizer()))


@pytest.mark.parametrize(
    ("row", "warning"),
    [
        (CHAT | {"id": 0, "context": "a", "notes": ""}, "columns of the data: 'context', 'id'."),
        (SPLIT | {"Prompt": "a"}, "columns of the data: 'Prompt'."),
        (PAIR | {"label": 0}, "columns of the data: 'label'."),
        ({"text": "Hi", "label": 0}, "columns of the data: 'label'."),
        ({"prompt": CHATML, "system": "a"} | ANSWERS, "columns of the data: 'system'."),
        ({"messages": [ASK | {"context": "a"}, GOOD]}, "template ignores the 'context' of user messages."),
    ],
)
def test_ignored_data_is_listed(row: Any, warning: str, caplog: pytest.LogCaptureFixture) -> None:
    loaded([row], chat_tokenizer())
    assert warning in caplog.text


@pytest.mark.parametrize(
    ("key", "good", "bad"),
    [("Correct", True, False), ("kto_tag", "TRUE", "FALSE"), ("is_correct", 1, 0.0), ("desirable", "yes", "no")],
)
def test_bad_answers_are_left_out_only_on_request(
    key: str, good: Any, bad: Any, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [{"messages": [ASK, BAD], key: bad}] * 2 + [CHAT | {key: good}]
    first = f"The first is line 1 of a.jsonl: {key.lower()!r} marks its answer as bad"
    with pytest.raises(ConfigError, match=f"--skip_invalid_rows, got 2 invalid of 3. {first}"):
        loaded(rows, chat_tokenizer())
    assert list(loaded(rows, chat_tokenizer(), skip_invalid_rows=True)) == [CHAT | {"tools": None}]
    assert f"Skipped 2 of 3 rows. {first}" in caplog.text


@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("label", [1, 0]),
        ("label", [1.0, 0.0, float("nan")]),
        ("label", [True, False]),
        ("Label", ["Yes", "No"]),
        ("label", ["good", "bad", "neutral"]),
        ("correct", [1, 0]),
        ("thumbs_up", [1, -1]),
    ],
)
def test_a_column_of_verdicts_or_classes_needs_a_flag(key: str, values: list[Any]) -> None:
    rows = [{"messages": [ASK, GOOD | {"content": str(number)}], key: value} for number, value in enumerate(values)]
    with pytest.raises(ConfigError, match=r"^line 2 of a.jsonl: .*--label_meaning verdict .*--label_meaning class"):
        loaded(rows, chat_tokenizer())
    chats = [row["messages"] for row in rows]
    assert list(loaded(rows, chat_tokenizer(), meaning="class")["messages"]) == chats
    assert list(loaded(rows, chat_tokenizer(), meaning="verdict")["messages"]) == chats[:1] + chats[2:]


@pytest.mark.parametrize(("key", "meaning"), [("label", "verdict"), ("is_correct", "auto"), ("is_correct", "class")])
def test_an_unrated_answer_does_not_turn_verdicts_into_classes(key: str, meaning: str) -> None:
    rows = [{"messages": [ASK, BAD], key: 0.0}, CHAT | {key: 1.0}, CHAT | {key: "unknown"}]
    assert list(loaded(rows, chat_tokenizer(), meaning=meaning, skip_invalid_rows=True)) == [CHAT | {"tools": None}] * 2


def test_a_label_of_classes_leaves_other_verdicts_in_force() -> None:
    rows = [{"messages": [ASK, BAD], "label": 1, "correct": False}, CHAT | {"label": 0, "correct": True}]
    kept = loaded(rows, chat_tokenizer(), meaning="class", skip_invalid_rows=True)
    assert list(kept["messages"]) == [CHAT["messages"]]


def test_class_zero_is_not_a_bad_answer() -> None:
    assert len(loaded([CHAT | {"label": label} for label in range(3)], chat_tokenizer())) == 3


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        ([CHAT | {"kto_tag": False}], {}, "'kto_tag' marks its answer as bad"),
        (
            [{"prompt": "Hi"} | ANSWERS, {"chosen": "I am sure it is.", "rejected": "I am sure it is not."}],
            {"text_format": "raw"},
            "line 2 of a.jsonl: the answers must come with a 'prompt', as they do in line 1",
        ),
        ([{"chosen": "It is blue.", "rejected": "It is green."}], {}, "beginning 'It is'; pass --text_format raw"),
        ([{"chosen": "这是猫", "rejected": "这是狗"}], {}, "line 1 of a.jsonl: the answers must come with a 'prompt'"),
        ([{"ask": "Sky?", "chosen": "It is blue.", "rejected": "It is red."}], {}, "must come with a 'prompt'"),
        ([{"messages": [ASK, BAD | {"train": False}]}], {}, "'train' must be 1, got False"),
        ([{"messages": [ASK, BAD | {"label": False}]}], {}, "'label' must be true"),
        ([CHAT, {"text": "Hi"}], {}, "got a chat in line 1 of a.jsonl and raw text in line 2"),
        ([asking(CHATML)], {}, "must not have a chat template of its own"),
        ([CHAT | ANSWERS], {}, "'messages' must end before the answer"),
        ([CHAT | {"chat_template_kwargs": [1]}], {}, "must be a JSON object"),
        ([{"text": "Hi", "answer": "Hello"}], {}, "a row must have 'messages'"),
        ([{"text": " "}], {}, "'text' must be a non-empty text"),
        ([{"text": "Hi"}], {"text_format": "chat"}, "must have a prompt and an answer"),
        ([{"text": "Hi"}], {"assistant_only_loss": True}, "must be false for raw text"),
        ([{"text": "Hi"}], {"completion_only_loss": True}, "must be unset for text"),
    ],
)
def test_data_without_a_faithful_reading_is_rejected(rows: Any, options: Any, message: str, qwen2: Model) -> None:
    with pytest.raises(ConfigError, match=message):
        loaded(rows, qwen2.tokenizer, **options)


@pytest.mark.parametrize(
    "change",
    [
        {"content": [{"type": "reasoning", "value": "Greet."}, {"type": "text", "value": "Hello"}]},
        {"content": [{"type": "thinking", "thinking": "Greet."}, {"type": "output_text", "text": "Hello"}]},
        {"reasoning": "Greet."},
        {"content": "<think>Greet.</think>Hello"},
    ],
)
def test_real_reasoning_is_trained(change: Any, qwen3: Model) -> None:
    rows = loaded([{"messages": [ASK, GOOD | change]}], qwen3.tokenizer, assistant_only_loss=True)
    assert qwen3.trained_text(rows) == "<think>\nGreet.\n</think>\n\nHello<|im_end|>\n"


@pytest.mark.parametrize(
    ("is_split", "options"),
    [
        (False, {}),
        (True, {}),
        (True, {"completion_only_loss": False}),
        (False, {"assistant_only_loss": True, "packing": True}),
        (True, {"assistant_only_loss": True, "packing": True, "packing_strategy": "wrapped", "max_length": 3}),
    ],
)
def test_sft_differs_from_trl_only_by_masking_empty_reasoning(is_split: bool, options: Any, qwen3: Model) -> None:
    prompt = [ASK | {"content": "Où? e\u0301 😀"}, BAD, ASK]
    rows = [{"prompt": prompt, "completion": [answer]} for answer in (GOOD, REASONED)]
    if not is_split:
        rows = [{"messages": row["prompt"] + row["completion"]} for row in rows]
    ours = qwen3.job(rows, **options)
    plain = qwen3.plain(rows, **options)
    assert [row["input_ids"] for row in ours] == [row["input_ids"] for row in plain]
    assert EMPTY in qwen3.trained_text(plain)
    assert qwen3.trained_text(ours) == qwen3.trained_text(plain).replace(EMPTY, "")


def test_an_empty_block_that_the_data_spells_out_is_trained(qwen3: Model) -> None:
    assert qwen3.job([SPLIT | {"completion": [GOOD | {"content": EMPTY + "Hello"}]}]) == qwen3.plain([SPLIT])


def test_empty_reasoning_is_masked_with_another_models_template_and_tokens(qwen2: Model, qwen3: Model) -> None:
    source = deepcopy(qwen3.tokenizer)
    source.add_tokens(["Hello"])
    source.save_pretrained("source")
    (ours,) = qwen2.job([SPLIT], chat_template_path="source")
    (plain,) = qwen2.plain([SPLIT], chat_template_path="source")
    assert ours["input_ids"] == plain["input_ids"]
    assert ours["labels"].count(-100) == plain["labels"].count(-100) + len(source.encode(EMPTY))


def test_the_test_set_is_masked_like_the_training_set(qwen3: Model) -> None:
    files = [write_lines(Path("a.jsonl"), [SPLIT])]
    _, test_set, _ = load_data(Settings(files, files), SFTConfig(**CPU), qwen3.tokenizer)
    assert qwen3.trained_text(test_set) == "Hello<|im_end|>\n"


def test_dpo_moves_empty_reasoning_to_the_prompt_unless_an_answer_reasons(qwen3: Model) -> None:
    reasoned = PAIR | {"chosen": [REASONED]}
    first, second = qwen3.job([PAIR, reasoned])
    assert [qwen3.tokenizer.decode(ids) for ids in first.values()] == [
        CHATML + EMPTY,
        "Hello<|im_end|>\n",
        "No<|im_end|>\n",
    ]
    assert [second] == qwen3.plain([reasoned])


def test_open_orca_keeps_its_system_prompt(qwen2: Model) -> None:
    (row,) = loaded([{"system_prompt": "Be brief.", "question": "Hi", "response": "Hello"}], qwen2.tokenizer)
    assert row["prompt"] == [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hi"}]


LONG = "Hi " * 60


@pytest.mark.parametrize(
    ("short", "long", "options"),
    [
        (SPLIT, asking(LONG), {}),
        (SPLIT, SPLIT | {"completion": [GOOD | {"content": LONG}]}, {}),
        (CHAT, {"messages": [ASK, GOOD, ASK | {"content": LONG}, GOOD]}, {"assistant_only_loss": True}),
        (PAIR, PAIR | {"rejected": [BAD | {"content": LONG}]}, {}),
        ({"text": "Hi"}, {"text": LONG}, {}),
        ({"prompt": CHATML} | ANSWERS, {"prompt": CHATML + LONG} | ANSWERS, {}),
    ],
)
@pytest.mark.parametrize("name", ["qwen2", "qwen3"])
def test_a_job_stops_exactly_if_trl_would_cut_a_row(
    short: Any, long: Any, options: Any, name: str, request: pytest.FixtureRequest
) -> None:
    model = request.getfixturevalue(name)
    (row,) = model.job([long], max_length=None, **options)
    needed = len(row["input_ids"]) if "labels" in row else len(row["prompt_ids"]) + max(map(len, [*row.values()][1:]))
    rows = [short, long, long]
    message = (
        f"at least {needed} without --truncate_long_rows, got {needed - 1}, .* 2 of 3 rows. The first is line 2 of"
    )
    with pytest.raises(ConfigError, match=message):
        loaded(rows, model.tokenizer, max_length=needed - 1, **options)
    assert len(loaded(rows, model.tokenizer, max_length=needed, **options)) == 3


@pytest.mark.parametrize(
    ("short", "options"),
    [(SPLIT, {}), (CHAT, {}), (CHAT, {"assistant_only_loss": True}), (CHAT, {"packing": True}), (PAIR, {})],
)
def test_truncation_skips_and_counts_rows_without_an_answer(
    short: Any, options: Any, qwen2: Model, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [json.loads(json.dumps(short).replace(word, LONG)) for word in ("Hi", "Hello", "nothing")]
    kept = loaded(rows, qwen2.tokenizer, truncate_long_rows=True, max_length=64, **options)
    assert [{name: row[name] for name in short} for row in kept] == rows[1:]
    assert "Cut 2 of 3 rows to 64 tokens, and skipped 1 of those" in caplog.text


@pytest.mark.parametrize(
    "options", [{"truncation_mode": "keep_end"}, {"packing": True, "packing_strategy": "wrapped"}, {"max_length": None}]
)
def test_options_that_keep_every_answer_need_no_flag(options: Any, qwen2: Model) -> None:
    assert len(loaded([asking(LONG)], qwen2.tokenizer, **{"max_length": 64} | options)) == 1


def test_skipping_a_long_row_moves_no_other_into_the_test_set(qwen2: Model) -> None:
    files = [write_lines(Path("a.jsonl"), [asking(LONG), *(asking(str(number)) for number in range(11))])]
    settings = Settings(files, test_split_size=0.5, truncate_long_rows=True)
    whole, cut = (load_data(settings, SFTConfig(**CPU, max_length=n), qwen2.tokenizer)[:2] for n in (None, 64))
    for before, after in zip(whole, cut, strict=True):
        assert [row for row in before if row["prompt"][0]["content"] != LONG] == list(after)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("qwen2", {}),
        ("qwen3", {}),
        ("qwen2", {"assistant_only_loss": True}),
        ("qwen2", {"completion_only_loss": False}),
    ],
)
def test_a_row_has_the_same_labels_beside_other_formats(
    name: str, options: Any, request: pytest.FixtureRequest
) -> None:
    model = request.getfixturevalue(name)
    split = [SPLIT | {"prompt": [ASK, BAD, ASK]}, {"instruction": "Hi", "output": "Hello"}]
    assert model.job([CHAT, *split], **options) == model.job([CHAT], **options) + model.job(split, **options)


def test_empty_reasoning_is_masked_without_offsets(qwen3: Model) -> None:
    with mock.patch.object(type(qwen3.tokenizer), "is_fast", False):
        assert qwen3.trained_text(loaded([SPLIT], qwen3.tokenizer)) == "Hello<|im_end|>\n"


@pytest.mark.parametrize(
    ("row", "part"),
    [
        (CHAT | {"tools": TOOLS}, "the schemas of the tools"),
        ({"messages": [ASK, REASONED]}, "the reasoning of assistant messages"),
        (CHAT | {"system": "Be brief."}, "the 'content' of system messages"),
    ],
)
def test_a_template_may_drop_content_only_on_request(row: Any, part: str) -> None:
    tokenizer = chat_tokenizer()
    tokenizer.chat_template = "{% for m in messages if m.role != 'system' %}{{ m.content }} {% endfor %}"
    with pytest.raises(ConfigError, match=f"ignores {part} in 2 of 3 rows. The first is line 2 .*--drop_unrendered"):
        loaded([CHAT, row, row], tokenizer)
    assert len(loaded([CHAT, row, row], tokenizer, drop_unrendered=True)) == 3


@pytest.mark.parametrize(
    ("row", "words", "expected"),
    [
        ({"Frage": "Hi", "Antwort": "Hello"}, "prompt=frage completion=Antwort", SPLIT),
        ({"question": "Hi", "response": "No", "gold": "Hello"}, "completion=gold", SPLIT),
        ({"prompt": "Hello", "completion": "Hi"}, "prompt=completion completion=prompt", SPLIT),
        ({"id": 1, "dialog": [ASK, GOOD]}, "messages=dialog", CHAT),
        ({"q": "Hi", "good": "Hello", "rejected": "No"}, "prompt=q chosen=good", PAIR),
    ],
)
def test_any_columns_can_be_mapped(row: Any, words: str, expected: Any) -> None:
    with Path("a.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=";").writerows([row, row.values()])
    for file_name in ("a.csv", ""):
        rows = loaded([row], chat_tokenizer(), file=file_name, map_columns=words.split())
        assert list(rows) == [expected | {"tools": None}]


def test_a_column_that_a_mapping_replaces_is_reported(caplog: Any) -> None:
    row = {"instruction": "Translate", "input": "Hi", "output": "Salut"}
    loaded([row], chat_tokenizer(), map_columns=["prompt=input", "completion=output"])
    assert "Ignored these columns of the data: 'instruction (replaced)'" in caplog.text


@pytest.mark.parametrize("words", ["prompt", "promt=question", "prompt=question prompt=answer", "prompt=qestion"])
def test_a_wrong_mapping_is_named(words: str) -> None:
    with pytest.raises(ConfigError, match=r"^--map_columns must "):
        loaded([{"question": "Hi", "answer": "Hello"}], chat_tokenizer(), map_columns=words.split())
