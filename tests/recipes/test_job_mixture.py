"""The `datasets` of a job file have TRL's rows, and the texts in their CSV and JSON files stay as written."""

from pathlib import Path

import pytest
from trl import DatasetMixtureConfig, get_dataset

from decent_opt import ConfigError
from decent_opt.recipes.support.job_mixture import mixture_reader
from decent_opt.recipes.support.job_options import DatasetEntry
from decent_opt.recipes.support.tables import each_object
from tests.recipes.toys import write_lines

ROWS = [{"prompt": "007", "completion": "NA"}, {"prompt": "1.50", "completion": "None"}]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    Path("own").mkdir()
    for split, count in (("train", 23), ("test", 7)):
        Path(f"own/{split}.csv").write_text("text,id\n" + "".join(f"{split} {n},a\n" for n in range(count)), "utf-8")
    write_lines(Path("a.jsonl"), [{"text": f"line {number}"} for number in range(11)])


def rows_of(*entries):
    return [row for _, row in mixture_reader(list(entries))()]


@pytest.mark.parametrize(
    "text",
    [
        "prompt,completion\n007,NA\n1.50,None\n",
        "prompt;completion\n007;NA\n;\n1.50;None\n",
        "Answers of 2027\n\nprompt\tcompletion\r\n007\tNA\r\n1.50\tNone\r\n",
    ],
)
def test_cells_stay_as_written(text):
    Path("own/train.csv").write_text(text, "utf-8")
    assert rows_of(DatasetEntry("csv", data_files="own/train.csv")) == rows_of(DatasetEntry("own")) == ROWS


def test_cells_of_a_dataset_with_a_split_stay_as_written():
    for split in ("train", "test"):
        Path(f"own/{split}.csv").write_text("prompt,completion\n007,NA\n1.50,None\n", "utf-8")
    assert [row for _, row in each_object("own:train")] == ROWS


def test_json_values_of_a_mapped_column_stay_as_written():
    Path("b.jsonl").write_text('{"price": 1.10}\n{"price": 2}\n', "utf-8")
    rows = mixture_reader([DatasetEntry("json", data_files="b.jsonl")], {"price"})()
    assert [str(row["price"]) for _, row in rows] == ["1.10", "2"]


@pytest.mark.parametrize("values", [["1.50", "7"], ['"007"', "8", '"null"'], ['"2027-01-01"'], ["1" * 23]])
@pytest.mark.parametrize("row", ['{"completion": %s}', '{"completion": [{"content": %s}]}'])
def test_json_values_stay_as_written(values, row):
    Path("b.jsonl").write_text("".join(f"{row % value}\n" for value in values), "utf-8")
    cells = [one["completion"] for one in rows_of(DatasetEntry("json", data_files="b.jsonl", columns=["completion"]))]
    texts = [str(cell[0]["content"] if isinstance(cell, list) else cell) for cell in cells]
    assert texts == [value.strip('"') for value in values]


@pytest.mark.parametrize("split", ["train", "test[2:-1]", "train[:30%]+test", "all"])
@pytest.mark.parametrize("fractions", [(None, None), (3, 1)])
def test_splits_columns_and_fractions_are_those_of_trl(split, fractions):
    entries = [
        DatasetEntry("own", split=split, columns=["text"], fraction=fractions[0]),
        DatasetEntry("csv", data_files=["own/test.csv"], columns=["text"], fraction=fractions[1]),
    ]
    assert rows_of(*entries) == list(get_dataset(DatasetMixtureConfig(entries))["train"])


@pytest.mark.parametrize("source", [{"path": "own"}, {"path": "json", "data_files": "a.jsonl"}])
def test_a_weight_keeps_the_first_shuffled_rows(source):
    whole = get_dataset(DatasetMixtureConfig([DatasetEntry(**source)]))["train"]
    assert rows_of(DatasetEntry(**source, weight=0.5, seed=3)) == list(whole.shuffle(seed=3))[: len(whole) // 2]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"split": "tran"}, 'got own .Unknown split "tran"'),
        ({"columns": ["txt"]}, r"got own .columns must be among \['text', 'id'\]"),
        ({"fraction": 0.5}, r"its fraction, or none, got \[0.5, None\]"),
    ],
)
def test_an_invalid_entry_is_named(options, message):
    with pytest.raises(ConfigError, match=message):
        rows_of(DatasetEntry("own", **options), DatasetEntry("own"))
