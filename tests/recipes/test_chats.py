"""Chat files in four formats become the same messages, and a bad row is named with its line and the cause."""

from __future__ import annotations

import gzip
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from decent_opt import ConfigError
from decent_opt.recipes.support import chats
from decent_opt.recipes.support.chat_formats import Chat, to_chat
from decent_opt.recipes.support.chat_tables import rows_in
from decent_opt.recipes.support.chat_templates import Template
from decent_opt.recipes.support.text import read_text
from tests.recipes.toys import chat_tokenizer, write_lines

datasets = pytest.importorskip("datasets", reason="datasets is not installed")

QUESTION = "Où est Lima?\n\nOne word."
ANSWER = "Peru"
SYSTEM = {"role": "system", "content": "Be brief."}
USER = {"role": "user", "content": QUESTION}
ASSISTANT = {"role": "assistant", "content": ANSWER}
FORMATS: dict[str, dict[str, Any]] = {
    "messages": {"messages": [USER, ASSISTANT]},
    "conversations": {
        "id": 7,
        "conversations": [{"from": "human", "value": QUESTION}, {"from": "gpt", "value": ANSWER}],
    },
    "instruction": {"instruction": "Où est Lima?", "input": "One word.", "output": ANSWER},
    "prompt": {"prompt": QUESTION, "completion": ANSWER},
}
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1, "b": 2.5}}}
TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {"minProperties": 2}}}]


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")


def chats_of(*names: object) -> list[Chat]:
    report = chats._Report()
    read = partial(rows_in, list(map(str, names)))
    readings = chats._readings(read, to_chat, Template(None), "chat", lambda _: False, "auto", report)
    found = [chat for _, chat, _ in readings]
    report.check()
    return found


def load_chats(data: list[str], tokenizer: Any = None) -> tuple[Any, str]:
    return chats.chat_dataset(lambda: rows_in(data), tokenizer)[:2]


@pytest.mark.parametrize(
    ("row", "messages", "prompt_length"),
    [
        (FORMATS["messages"], [USER, ASSISTANT], None),
        (FORMATS["conversations"] | {"system": "Be brief.", "tools": "[]"}, [SYSTEM, USER, ASSISTANT], None),
        (FORMATS["instruction"], [USER, ASSISTANT], 1),
        (FORMATS["instruction"] | {"history": [[QUESTION, ANSWER]]}, [USER, ASSISTANT] * 2, 3),
        (FORMATS["prompt"] | {"system": "Be brief.", "messages": None}, [SYSTEM, USER, ASSISTANT], 2),
        ({"prompt": [SYSTEM, USER], "completion": [ASSISTANT]}, [SYSTEM, USER, ASSISTANT], 2),
        ({"Instruction": QUESTION.replace("\n", "\r\n"), "Input": None, "Response": ANSWER}, [USER, ASSISTANT], 1),
        ({"instruction": "", "input": QUESTION, "output": ANSWER, "input_ids": [1]}, [USER, ASSISTANT], 1),
        (FORMATS["prompt"] | {"input": "One word.", "text": "a"}, [USER, ASSISTANT], 1),
        ({"prompt": QUESTION, "completion": 0}, [USER, ASSISTANT | {"content": "0"}], 1),
        (
            {"messages": [USER | {"content": [{"value": QUESTION}], "loss_weight": 0}, ASSISTANT]},
            [USER, ASSISTANT],
            None,
        ),
        ({"messages": json.dumps([USER, ASSISTANT])}, [USER, ASSISTANT], None),
        (
            {"messages": [USER, {"role": "Assistant", "content": [{"type": "text", "text": ANSWER}]}]},
            [USER, ASSISTANT],
            None,
        ),
    ],
)
def test_formats_become_messages(row: dict[str, Any], messages: list[Any], prompt_length: int | None) -> None:
    assert to_chat(row) == Chat(messages, prompt_length, None)


@pytest.mark.parametrize(
    "call",
    [
        {"role": "assistant", "content": None, "tool_calls": [CALL]},
        {"role": "assistant", "tool_calls": [{"function": {"name": "add", "arguments": '{"a": 1, "b": 2.5}'}}]},
        {"role": "assistant", "function_call": CALL["function"]},
        {"from": "function_call", "value": json.dumps(CALL["function"])},
    ],
)
def test_tool_calls_keep_their_numbers(call: dict[str, Any], tmp_path: Path) -> None:
    row = {"messages": [USER, call, {"from": "observation", "value": "3.5"}, ASSISTANT], "tools": TOOLS}
    dataset, _ = load_chats([write_lines(tmp_path / "a.jsonl", [row])])
    called = {"role": "assistant", "content": "", "tool_calls": [CALL]}
    assert dataset[0]["messages"] == [USER, called, {"role": "tool", "content": "3.5"}, ASSISTANT]
    assert json.loads(dataset[0]["tools"]) == TOOLS


@pytest.mark.parametrize("name", FORMATS)
def test_common_file_variants(name: str, tmp_path: Path) -> None:
    row = FORMATS[name]
    line = json.dumps(row, ensure_ascii=False)
    contents = {
        "list.json": json.dumps([row, row], indent=2).encode(),
        "lines.json": f"{line}\n{line}".encode(),
        "windows.jsonl": f"{line}\r\n\r\n{line}\r\n".encode("utf-8-sig"),
        "powershell.txt": f"{line}\r\n{line}\r\n".encode("utf-16"),
        "packed.jsonl.gz": gzip.compress(f"{line}\n{line}\n".encode()),
        "old.jl:cp1252": f"{line}\n{line}\n".encode("cp1252"),
    }
    for file, content in contents.items():
        (tmp_path / file.partition(":")[0]).write_bytes(content)
    table = datasets.Dataset.from_list([row, row])
    table.to_parquet(tmp_path / "table.parquet")
    table.save_to_disk(tmp_path / "saved")
    for file in [*contents, "table.parquet", "saved"]:
        assert chats_of(tmp_path / file) == [to_chat(row)] * 2, file
    assert len(chats_of(tmp_path / "*.json", tmp_path / "windows.jsonl")) == 6


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"q": "a", "a": "b"}, r"a row must have 'messages' .*, got the keys \['q', 'a'\]"),
        ({"messages": []}, r"'messages' must be a non-empty list, got \[\]"),
        ({"messages": "Hello"}, "'messages' must be JSON, got the text 'Hello'"),
        ({"messages": ["Hello"]}, "message 1 of 'messages': expected a JSON object, got 'Hello'"),
        ({"messages": [SYSTEM, USER]}, r"must contain an answer of the assistant, got the roles \['system', 'user'\]"),
        ({"messages": [USER, {"role": "asistant", "content": "a"}]}, "message 2 of .* must be one of .*'asistant'"),
        ({"messages": [USER, {"role": "assistant", "content": " "}]}, "message 2 of .*'value' must be a non-empty"),
        ({"messages": [USER, ASSISTANT | {"weight": 0}]}, "'weight' must be 1, got 0"),
        ({"messages": [USER | {"content": [{"type": "image_url"}]}]}, "only text, got a part of type 'image_url'"),
        ({"messages": [USER, ASSISTANT | {"tool_calls": [{"id": "1"}]}]}, "a tool call must have a 'name'"),
        (FORMATS["messages"] | {"images": ["a.png"]}, "only text, got 'images'"),
        ({"instruction": None, "output": "b"}, "'instruction' must be a text"),
        ({"instruction": "", "output": "b"}, "'instruction' must be a non-empty text"),
        ({"instruction": None, "input": "a", "output": "b"}, "'instruction' must be a text"),
        ({"instructions": "c", "input": "a", "output": "b"}, "must be spelled 'instruction', got 'instructions'"),
        ({"user": "a", "assistant": None}, "'assistant' must be a non-empty text, got None"),
        ({"instruction": None, "context": "a", "output": "b"}, "'instruction' must be a text"),
        ({"task": "c", "input": "a", "output": "b"}, "must be spelled 'instruction', got 'task'"),
        ({"instruction": "a", "inputs": "c", "output": "b"}, "the key must be spelled 'input', got 'inputs'"),
        (FORMATS["instruction"] | {"histroy": [["a", "b"]]}, "must be spelled 'history', got 'histroy'"),
        (FORMATS["messages"] | {"sytem": "a"}, "must be spelled 'system', got 'sytem'"),
        ({"messages": [USER, ASSISTANT | {"tool_call": CALL}]}, "must be spelled 'tool_calls', got 'tool_call'"),
        (FORMATS["prompt"] | {"sytsem": "a"}, "must be spelled 'system', got 'sytsem'"),
        (
            {"messages": [USER, ASSISTANT | {"tool_calls": [{"name": "add", "args": {"a": 1}}]}]},
            "a tool call must have its arguments in 'arguments', got 'args'",
        ),
        ({"prompt": None, "completion": "b"}, "'prompt' must be a non-empty text, got None"),
        ({"instruction": "a", "output": ""}, "'output' must be a non-empty text, got ''"),
        ({"instruction": "a", "output": "b", "history": ["c"]}, r"'history' must be a list of \[question, answer\]"),
        ({"prompt": "a", "chosen": "b"}, r"'completion' must be .*, got None; the keys are \['prompt', 'chosen'\]"),
        ({"prompt": "a", "completion": {"text": "b"}}, "must have a string as its completion, got a dict"),
        ({"prompt": "a", "completion": "\ud83d"}, "an unpaired Unicode surrogate"),
    ],
)
def test_a_bad_row_is_named(row: dict[str, Any], message: str, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "a.jsonl", [FORMATS["messages"], row])
    with pytest.raises(
        ConfigError, match=rf"--skip_invalid_rows, got 1 invalid of 2. The first is line 2 of .*a\.jsonl: .*{message}"
    ):
        chats_of(file)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", "", "has no rows"),
        ("a.jsonl", json.dumps(FORMATS["prompt"]) + '\n{"prompt": "cut', "line 2 is not valid JSON"),
        ("a.csv", "prompt,completion\n", "has no rows"),
        ("a.csv", "", "must begin with a header"),
        ("a.csv", "prompt,completion\na,b,c\n", "line 2 must have 2 cells"),
        ("a.tsv", "prompt\tcompletion\n[{'role': 'user', 'content': 'a'} {}]\tb", "messages in 'prompt' as JSON"),
        ("missing.csv", None, "missing.csv cannot be read"),
        ("a.xlsx", "prompt,completion\na,b\n", "must be JSON, JSON Lines, Parquet or Arrow, got a spreadsheet"),
        ("missing.jsonl", None, "missing.jsonl cannot be read"),
    ],
)
def test_a_bad_file_is_named(name: str, content: str | None, message: str, tmp_path: Path) -> None:
    if content is not None:
        (tmp_path / name).write_text(content, "utf-8")
    with pytest.raises(ConfigError, match=message):
        chats_of(tmp_path / name)


def test_the_dataset_follows_the_content_of_the_file(tmp_path: Path) -> None:
    file = write_lines(tmp_path / "a.jsonl", [FORMATS["instruction"], FORMATS["prompt"]])
    dataset, first_digest = load_chats([file])
    assert list(dataset) == [{"prompt": [USER], "completion": [ASSISTANT], "tools": None}] * 2

    write_lines(tmp_path / "a.jsonl", FORMATS.values())  # The cache must not return the old rows.
    dataset, second_digest = load_chats([file])
    assert list(dataset) == [{"messages": [USER, ASSISTANT], "tools": None, "prompt_length": n} for n in (0, 0, 1, 1)]
    assert first_digest != second_digest


@pytest.mark.parametrize(
    ("messages", "message"),
    [
        ([SYSTEM, USER, ASSISTANT], r"the chat template rejects it \(System role not supported\)"),
        ([USER, ASSISTANT | {"tool_calls": [CALL]}], "the chat template would drop its tool calls"),
    ],
)
def test_a_row_that_the_template_cannot_render_is_named(messages: list[Any], message: str, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "a.jsonl", [FORMATS["messages"], {"messages": messages}])
    with pytest.raises(ConfigError, match=rf"line 2 of .*a\.jsonl: {message}"):
        load_chats([file], chat_tokenizer())


@pytest.mark.parametrize("ending", ["jsonl", "jsonlines", "jl"])
@pytest.mark.parametrize("name", FORMATS)
def test_recipes_for_plain_text_point_to_sft(name: str, ending: str, tmp_path: Path) -> None:
    file = write_lines(tmp_path / f"chats.{ending}", [FORMATS[name]] * 3)
    with pytest.raises(ConfigError, match=rf"line 1 has no text, only the keys .*'{name}'.*use the sft recipe"):
        read_text([file])


@pytest.mark.parametrize("key", ["story", "stem", "subsystem", "system_id", "toolset", "input_ids"])
@pytest.mark.parametrize("kind", ["instruction", "messages"])
def test_a_column_that_only_resembles_a_key_is_ignored(kind: str, key: str) -> None:
    assert to_chat(FORMATS[kind] | {key: "a"}) == to_chat(FORMATS[kind])


def test_a_tool_call_needs_no_arguments() -> None:
    answer = ASSISTANT | {"tool_calls": [{"name": "now", "call_id": "1"}], "tool_call_ids": ["1"]}
    (call,) = to_chat({"messages": [USER, answer]}).messages[1]["tool_calls"]
    assert call["function"] == {"name": "now", "arguments": {}}


MESSAGES = '[{"role": "user", "content": "Price?"}, {"role": "assistant", "content": VALUE}]'


@pytest.mark.parametrize("value", ["1.50", "1e3", "0.12345678901234567890", "12", "true", "false"])
def test_numbers_and_booleans_stay_as_typed(tmp_path: Path, value: str) -> None:
    files = {
        "prompt.jsonl": '{"prompt": "Price?", "completion": VALUE}\n' * 2,
        "list.json": '[{"instruction": "Price?", "output": VALUE}]',
        "messages.jsonl": f'{{"messages": {MESSAGES}}}',
        "encoded.jsonl": json.dumps({"messages": MESSAGES}),
        "messages.csv": 'messages\n"' + MESSAGES.replace('"', '""') + '"',
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text.replace("VALUE", value), "utf-8")
        assert chats_of(tmp_path / name)[0].messages[-1]["content"] == value, name


@pytest.mark.parametrize("extra", [{"score": 0.5, "final": True}, {"tool_calls": [CALL]}])
def test_numbers_outside_of_texts_stay_numbers(tmp_path: Path, extra: dict[str, Any]) -> None:
    file = write_lines(tmp_path / "a.jsonl", [{"messages": [USER, ASSISTANT | extra]}])
    assert load_chats([str(file)])[0][0]["messages"][-1] == ASSISTANT | extra


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("LIST\nLIST\n", "line 1"),
        ("\r\nLIST \r\n\r\nLIST", "line 2"),
        ('LIST\n{"messages": LIST}', "line 1"),
        ('{"messages": LIST}\nLIST', "line 2"),
        ("[LIST,\nLIST]", "entry 1"),
    ],
)
def test_a_bare_list_of_messages_is_told_its_key(tmp_path: Path, text: str, place: str) -> None:
    (tmp_path / "a.jsonl").write_text(text.replace("LIST", json.dumps([USER, ASSISTANT])), "utf-8")
    with pytest.raises(ConfigError, match=f'{place} must be a JSON object, got a list. Wrap each chat as ."messages"'):
        chats_of(tmp_path / "a.jsonl")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", 'prompt,completion\na,"b\nc"\nd,e'),
        ("a.csv.gz", '\ufeffprompt;completion\r\na;"b\r\nc"\r\nd;e'),
        ("a.tsv", 'prompt\tcompletion\na\t"b\nc"\nd\te'),
        ("a.jsonl", '\n{"prompt": "a", "completion": "b\\nc"}\n\n {"prompt": "d", "completion": "e"}'),
    ],
)
def test_chat_files_are_streamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, text: str) -> None:
    monkeypatch.setattr("decent_opt.recipes.support.files.LARGEST", 1)  # No file may be read whole.
    (tmp_path / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    assert [chat.messages[-1]["content"] for chat in chats_of(tmp_path / name)] == ["b\nc", "e"]


@pytest.mark.parametrize(
    "text",
    [
        "text,from,to\nHi,user,assistant\nHello,assistant,user",
        "text;author;editor\nAn essay;human;gpt\nA poem;human;bot",
        "Source,our support desk\nuser,assistant\nHi,Hello\nWhat is it?,question",
    ],
)
def test_cells_that_name_speakers_are_no_header(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.csv").write_text(text, "utf-8")
    assert [next(iter(row)) in ("text", "user") for _, row in rows_in([str(tmp_path / "a.csv")])] == [True, True]
