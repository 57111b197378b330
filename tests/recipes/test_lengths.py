"""The example recipes read all of a user's table, under its own column names, and cut texts only on request."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from transformers import ByT5Tokenizer

from decent_opt import ConfigError
from decent_opt.recipes.api import load_texts, read_columns, sequence_length
from tests.recipes.toys import write_csv

SHORT = ("a", "b")
LONG = "a" * 99  # and the end of the text


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def length_of(rows, tested, length=0, positions=512):
    data, test = (write_csv(Path(name), ("en", "fr"), part) for name, part in (("a.csv", rows), ("b.csv", tested)))
    settings = SimpleNamespace(data=data, test=test, length=length, map_columns=["source=en", "target=fr"])
    model = SimpleNamespace(config=SimpleNamespace(max_position_embeddings=positions))
    return sequence_length(settings, ("source", "target"), ByT5Tokenizer(), model, default=48)


@pytest.mark.parametrize(
    ("rows", "tested", "first"),
    [
        ([SHORT, (LONG, "b")], [SHORT], "line 3 of a.csv"),
        ([("a", LONG), SHORT], [SHORT], "line 2 of a.csv"),
        ([SHORT, SHORT], [("a", LONG)], "line 2 of b.csv"),
    ],
)
def test_texts_are_cut_only_on_request(rows, tested, first, capsys):
    assert length_of(rows, tested) == 100
    with pytest.raises(ConfigError, match=f"got 1 longer of 3. The first is {first}. Pass --length 99 "):
        length_of(rows, tested, positions=99)
    assert length_of(rows, tested, length=8) == 8
    assert "Cut 1 of 3 rows to --length 8" in capsys.readouterr().out


def test_a_mapped_label_is_still_a_label():
    file = write_csv(Path("a.csv"), ("Review", "Stars"), [("007", "1 "), ("NA", "2")])
    with pytest.raises(ConfigError, match=r"no column 'text'.*--map_columns"):
        load_texts(file, file)
    train, _ = load_texts(file, file, ["text=review", "label=stars"])
    assert (train.inputs, train.names) == (["007", "NA"], ("1", "2"))


def test_invalid_rows_are_counted():
    file = write_csv(Path("a.csv"), ("text", "label"), [SHORT, ("a", ""), ("#N/A", "b")])
    with pytest.raises(ConfigError, match=r"line 3 has no label.* 2 of 3"):
        read_columns(file, ("text", "label"))
