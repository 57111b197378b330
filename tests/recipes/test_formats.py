"""Formats other than plain text and CSV are read correctly, or rejected with the cause."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import sys
import tracemalloc
import zipfile
from pathlib import Path
from typing import Any

import openpyxl
import pytest

from decent_opt import ConfigError
from decent_opt.recipes.support import files
from decent_opt.recipes.support.labelled import class_names
from decent_opt.recipes.support.tables import read_columns
from decent_opt.recipes.support.text import PIECE, load_corpus, pieces_of, read_text
from tests.recipes.toys import write_text

ROWS = [("Good, cheap", "1"), ("Très bon", "12")]
COLUMNS = ("text", "label")
CSV = 'text,label\n"Good, cheap",1\nTrès bon,12\n'


def packed(path: Path, content: str) -> Path:
    data = content.encode()
    if path.suffix == ".zip":
        with zipfile.ZipFile(path, "w") as parts:
            parts.writestr(path.stem, data)
            parts.writestr(f"__MACOSX/._{path.stem}", b"of the Finder")
    else:
        path.write_bytes({".gz": gzip, ".bz2": bz2, ".xz": lzma}[path.suffix].compress(data))
    return path


@pytest.mark.parametrize("name", ["a.csv.gz", "a.csv.bz2", "a.csv.xz", "a.csv.zip", "a::[*].csv.gz"])
def test_packed_tables(name: str, tmp_path: Path) -> None:
    file = packed(tmp_path / name, CSV)
    assert read_columns(str(file), COLUMNS) == ROWS
    assert read_text([str(file)]) == "Good, cheap\nTrès bon"  # of a table the text, not its commas


def test_tables_of_datasets_and_pandas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    datasets: Any = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    table = datasets.Dataset.from_dict({"Text": ["Good, cheap", "Très bon"], "label": [1, 12]})
    table.to_parquet(tmp_path / "a.parquet")
    table.to_pandas().to_feather(tmp_path / "a.feather")
    table.save_to_disk(tmp_path / "saved")
    for name in ("a.parquet", "a.feather", "saved", "saved/data-00000-of-00001.arrow"):
        assert read_columns(str(tmp_path / name), COLUMNS) == ROWS
        assert read_text([str(tmp_path / name)]) == "Good, cheap\nTrès bon"
    with pytest.raises(ConfigError, match="there is no column 'source', only Text, label"):
        read_columns(str(tmp_path / "a.parquet"), ("source",))
    with pytest.raises(ConfigError, match=r"this is a folder\. Specify a split, as in .*:train"):
        read_columns(str(tmp_path), COLUMNS)
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(ConfigError, match="pip install datasets"):
        read_columns(str(tmp_path / "saved"), COLUMNS)


@pytest.mark.parametrize(("name", "content"), [
    ("a.jsonl", '{"text": "one"}\n{"text": "two"}\n'),
    ("a.json", '[{"text": "one"}, {"text": "two"}]'),
    ("a.tsv", "id\ttext\n1\tone\n2\ttwo\n"),
    ("a.txt", "one\r\ntwo"),
    ("joined.txt", "\ufeffone\n\ufefftwo"),
])  # fmt: skip
def test_a_corpus_is_the_text_of_a_file(name: str, content: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(content, "utf-8", newline="")
    assert read_text([str(tmp_path / name)]) == "one\ntwo"


@pytest.mark.parametrize(
    ("name", "content", "sentence"),
    [
        ("a.json", json.dumps({"text": {"0": "a"}, "label": {"0": "b"}}), r'With pandas, use orient="records"'),
        ("a.json", json.dumps({"data": [{"text": "a", "label": "b"}]}, indent=1), "per row, .* got a single object"),
        ("a.xls", b"\xd0\xcf\x11\xe0\xa1\xb1", r"byte 0xD0 in line 1\. .* Convert other formats, such as \.xls"),
        ("a.txt", b"%PDF-1.7\n%\xe2\xe3\xcf\xd3", r"byte 0xE2 in line 2\. .* or PDF"),
        ("a.txt", "Привет".encode("cp1251"), r"a.txt:cp1252 .*cp1251 for Cyrillic"),
        ("a.txt", "こんにちは".encode("iso2022_jp"), "must be UTF-8 text, got the byte 0x1B in line 1"),
        ("a.csv", CSV.encode("utf-16-le"), "Without a byte order mark, text is read as UTF-8 unless you name"),
        ("a.csv", CSV.encode("utf-16")[:-1], "must be UTF-16 text"),
        ("a.csv", gzip.compress(CSV.encode(), mtime=0), "give compressed files their extension"),
        ("a.csv.gz", CSV, "not compressed as its extension says"),
        ("a.csv.gz", gzip.compress(CSV.encode(), mtime=0)[:-12], "is corrupt"),
        ("a.txt.gz", gzip.compress(b"", mtime=0)[:10] + b"\xff" * 20, "is corrupt"),
        ("a.txt", "In the beginning it was so\0\n", "the byte 0x00 in line 1"),
        ("a.csv", CSV + CSV, "line 4 repeats the header"),
    ],
)
def test_the_cause_is_named(name: str, content: str | bytes, sentence: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigError, match=sentence):
        read_columns(str(tmp_path / name), COLUMNS)
    with pytest.raises(ConfigError, match=sentence):
        read_text([str(tmp_path / name)])


def test_zip_archive_is_unpacked(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "archive.zip", "w") as parts:
        parts.writestr("folder/", "")
        parts.writestr("folder/a.jsonl", '{"text": "one"}\n{"text": "two"}\n')
    assert read_text([str(tmp_path / "archive.zip")]) == "one\ntwo"
    with zipfile.ZipFile(tmp_path / "archive.zip", "a") as parts:
        parts.writestr("b.jsonl", '{"text": "three"}')
    with pytest.raises(ConfigError, match="exactly one file, got 2"):
        read_text([str(tmp_path / "archive.zip")])


@pytest.mark.parametrize("name", ["a.txt.gz", pytest.param("a.jsonl.gz", marks=pytest.mark.long)])
def test_a_corpus_is_not_in_memory(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent_opt.recipes.support.text.PIECE", 10_000)
    texts = [f"{number} " * 500 for number in range(4000)]  # 9 MB
    (tmp_path / "a.txt").write_text("\n".join(texts), "utf-8")
    file = packed(tmp_path / name, "\n".join(json.dumps({"text": text}) if "json" in name else text for text in texts))
    tracemalloc.start()
    try:
        pairs = zip(pieces_of([str(file)]), pieces_of([str(tmp_path / "a.txt")]), strict=True)
        assert all(one == other for one, other in pairs)
        assert tracemalloc.get_traced_memory()[1] < 4e6
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("name", "mark"), [("a.csv.gz", ","), pytest.param("a.tsv.gz", "\t", marks=pytest.mark.long)])
def test_a_corpus_in_csv_is_not_in_memory(name: str, mark: str, tmp_path: Path) -> None:
    file = packed(tmp_path / name, f"id{mark}text\n" + f"1{mark}{'word ' * 1000}\n" * 5000)  # 25 MB
    tracemalloc.start()
    try:
        assert sum(map(len, pieces_of([str(file)]))) == 5001 * 5000 - 1
        assert tracemalloc.get_traced_memory()[1] < 20e6  # less than one copy
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("content", "text"), [
    ('\ufeffsep=:\r\nid:text\r\n1:"a\r\nb"\r\n\ufeff2:c', "a\nb\nc"),
    ('id\ttext\r\n1\t"a"\r\n2\tb\r\n', "a\nb"),
    ('id\ttext\r1\t"a"\r2\t5" b\r', '"a"\n5" b'),  # the last line says how to read the first
])  # fmt: skip
def test_a_corpus_is_a_table_of_any_size(
    content: str, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "a.csv").write_bytes(content.encode())
    assert "\n".join(cell for (cell,) in read_columns(str(file), ("text",))) == text
    monkeypatch.setattr(files, "LARGEST", 10)
    assert read_text([str(file)]) == text


def test_an_object_on_several_lines_is_a_row(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps({"text": "a", "label": "b"}, indent=2), "utf-8")
    assert read_columns(str(tmp_path / "a.json"), COLUMNS) == [("a", "b")]


def test_workbook_yields_displayed_values(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    for row in (["text", "label"], [7, 0.5], [12, 0.125, None, "a remark"]):
        book.active.append(row)
    for cell, form in (("A2", "000"), ("B2", "0%"), ("B3", "0.0%")):
        book.active[cell].number_format = form
    book.save(tmp_path / "a.xlsx")
    assert read_columns(str(tmp_path / "a.xlsx"), COLUMNS) == [("007", "50%"), ("12", "12.5%")]


def test_numbers_are_classes_in_their_order() -> None:
    labels = [(str(number), "") for number in range(12)]
    assert class_names(labels, []) == tuple(str(number) for number in range(12))
    for other in ("1.0", "\uff11"):  # as pandas writes it beside a gap, and as a Japanese keyboard does
        with pytest.raises(ConfigError, match="differ only in spelling"):
            class_names([*labels, (other, "")], [])


def test_empty_corpus_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "a.txt").touch()
    with pytest.raises(ConfigError, match=r"--data must contain text, got none in .*a\.txt"):
        load_corpus([str(tmp_path / "a.txt")], cache=tmp_path / "cache")


def test_tokens_are_those_that_the_tokenizer_gives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Llama's puts a space before a text: before all of it, not before each line."""
    from transformers import LlamaTokenizer

    file = write_text(tmp_path)
    text = read_text([file])
    words = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", *sorted(set(text) - set(" \n"))]
    tokenizer = LlamaTokenizer(vocab={word: number for number, word in enumerate(words)}, merges=[])
    whole = tokenizer(text, add_special_tokens=False)["input_ids"]
    for size in (PIECE, 1000):
        monkeypatch.setattr("decent_opt.recipes.support.text.PIECE", size)
        corpus = load_corpus([file], tokenizer=tokenizer, cache=tmp_path / str(size))
        ids = [*corpus.train.tolist(), *corpus.validation.tolist()]
        assert corpus.train.tolist() == whole[: len(corpus.train)]
        assert len(ids) == len(whole) + 1  # the validation text starts a new sequence
