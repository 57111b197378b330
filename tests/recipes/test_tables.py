"""Common table variants parse to the same rows, and errors name the row and the cause."""

from __future__ import annotations

from pathlib import Path

import openpyxl
import pytest

from decent_opt import ConfigError
from decent_opt.recipes.support import files
from decent_opt.recipes.support.tables import read_columns

CLEAN = [("Rain, then sun", "weather"), ('He said "no"', "talk")]
QUOTED = '"Rain, then sun",weather\n"He said ""no""",talk\n'

READ = {
    "as pandas writes": f"text,label\n{QUOTED}",
    "old Mac line ends": f"text,label\n{QUOTED}".replace("\n", "\r"),
    "a title and notes": f"Week 51,\n,\n# Source: desk\nTEXT ,Label\n{QUOTED}",
    "another first column": 'no,text,label\n1,"Rain, then sun",weather\n2,"He said ""no""",talk\n',
    "empty rows and columns": f"text,label,,\n{QUOTED}".replace("weather", "weather,,\n,,,\n   \n"),
    "spaces after separators": 'label, text\nweather, "Rain, then sun"\ntalk , "He said ""no"""\n',
    "what Excel is told": 'sep=;\r\ntext;label\r\nRain, then sun;weather\r\n"He said ""no""";talk\r\n',
    "a separator of one's own": 'sep=^\ntext^label\nRain, then sun^weather\n"He said ""no"""^talk\n',
    "tabs without quoting": 'text\tlabel\nRain, then sun\tweather\nHe said "no"\ttalk\n',
    "tabs with quoting": 'text\tlabel\n"Rain, then sun"\tweather\n"He said ""no"""\ttalk\n',
}


@pytest.mark.parametrize("content", READ.values(), ids=READ)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_common_table_variants(content: str, encoding: str, tmp_path: Path) -> None:
    (tmp_path / "table.CSV").write_bytes(f"\ufeff{content}".encode(encoding))
    assert read_columns(str(tmp_path / "table.CSV"), ("text", "label")) == CLEAN


def test_quotation_marks_of_a_table_without_quoting_stay_in_the_text(tmp_path: Path) -> None:
    (tmp_path / "a.tsv").write_text('text\tlabel\n"Go\ttalk\naway"\ttalk\n"Now"\ttalk\n', "utf-8")
    assert [text for text, _ in read_columns(str(tmp_path / "a.tsv"), ("text", "label"))] == ['"Go', 'away"', '"Now"']


def test_numeric_and_missing_looking_values_stay_text(tmp_path: Path) -> None:
    cells = ["007", "1.50", "NA", "nan", "None", "1e5", "=A1", " two  spaces "]
    (tmp_path / "a.csv").write_text("label,text\n" + "".join(f"x,{cell}\n" for cell in cells), "utf-8")
    assert [text for (text,) in read_columns(str(tmp_path / "a.csv"), ("text",))] == cells
    (tmp_path / "a.ndjson").write_text('{"Text ": 1.50}\n{"text": 12345678901234567890}\n{"TEXT": " a"}', "utf-8")
    assert read_columns(str(tmp_path / "a.ndjson"), ("text",)) == [("1.50",), ("12345678901234567890",), (" a",)]


REFUSED = {
    "a comma without quotes": (
        "a.csv",
        "text,label\na,b\nSo, what now,b\n",
        r"line 3 must have 2 cells like the header, got 3\. Put quotes",
    ),
    "a comma in a row that is short": (
        "a.csv",
        "text,label,note\nSo, what\n",
        "line 2 must have 3 cells like the header, got 2",
    ),
    "a quote in front": ("a.csv", 'text,label\n"No" he said,b\n', "line 2 has a quotation mark that does not enclose"),
    "a quote without end": ("a.csv", 'text,label\na,b\n"No,b\nx,b\n', "line 3 has a quotation mark that does not"),
    "a column twice": ("a.csv", "text,Label,LABEL\na,b,c\n", "the column 'label' must appear once, got it 2 times"),
    "Markdown": (
        "a.csv",
        "| text | label |\n|---|---|\n| a | b |\n",
        "Markdown tables are not supported. Save the table as CSV",
    ),
    "no label": ("a.csv", "text,label\na,b\nc, \n", "line 3 has no label"),
    "a formula that failed": ("a.csv", "text,label\na,#N/A\n", "line 2 must have a string as its label, got #N/A"),
    "null": ("a.jsonl", '{"text": "a", "label": null}', "line 1 has no label"),
    "NaN in a list": ("a.json", '[{"text": "a", "label": "b"}, {"text": NaN, "label": "b"}]', "entry 2 has no text"),
    "a text that was cut": (
        "a.jsonl",
        '{"text": "so \\ud83d", "label": "b"}',
        "line 1 has an unpaired Unicode surrogate in its",
    ),
    "an old encoding": ("a.csv", "text,label\na,b\ncafé,b\n".encode("cp1250"), "the byte 0xE9 in line 3"),
    "no text at all": ("a.xls", b"\xd0\xcf\x11\xe0\0\0", "a.xls must be UTF-8 text, .* such as .xls"),
}


@pytest.mark.parametrize(("name", "content", "sentence"), REFUSED.values(), ids=REFUSED)
def test_the_row_and_the_cause_are_named(name: str, content: str | bytes, sentence: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigError, match=sentence):
        read_columns(str(tmp_path / name), ("text", "label"))


def test_an_old_encoding_is_read_where_it_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes("text,label\nżółw,zwierzę\n".encode("cp1250"))
    assert read_columns(f"{tmp_path}/a.csv:cp1250", ("text", "label")) == [("żółw", "zwierzę")]
    with pytest.raises(ConfigError, match=r"suffix after .* must be an encoding .*, got 'cp125O'"):
        read_columns(f"{tmp_path}/a.csv:cp125O", ("text", "label"))


def test_a_workbook(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    book.active.append(["Read me"])
    for title in ("first", "second"):
        sheet = book.create_sheet(title)
        for row in ([], ["", "Week 51"], [None, "Label", "Text "], [None, 7.0, f"007, {title}"], [], [None, True, 0.1]):
            sheet.append(row)
    file = tmp_path / "book.xlsx"
    book.save(file)
    assert read_columns(f"{file}:second", ("text", "label")) == [("007, second", "7"), ("0.1", "TRUE")]
    with pytest.raises(ConfigError, match=r"several sheets have these columns\. Select one, as in .*book.xlsx:first"):
        read_columns(str(file), ("text", "label"))
    with pytest.raises(ConfigError, match="the sheet must be one of Sheet, first, second, got 'third'"):
        read_columns(f"{file}:third", ("text", "label"))
    del book["second"]
    book["first"].append([None, "=B4", "a formula that nobody computed"])
    book.save(file)
    with pytest.raises(ConfigError, match="row 7 has a formula without a saved result in the column label"):
        read_columns(str(file), ("text", "label"))
    book["first"]["B7"] = None
    book.save(file)
    with pytest.raises(ConfigError, match="row 7 has no label"):
        read_columns(str(file), ("text", "label"))


def test_workbook_that_is_damaged_is_rejected(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    for number in range(200):
        book.active.append(["text", "label", number])
    book.save(tmp_path / "a.xlsx")
    content = bytearray((tmp_path / "a.xlsx").read_bytes())
    place = content.index(b"xl/worksheets/sheet1.xml") + 200
    content[place : place + 50] = bytes(50)
    (tmp_path / "a.xlsx").write_bytes(content)
    with pytest.raises(ConfigError, match=r"a.xlsx: not a readable workbook \("):
        read_columns(str(tmp_path / "a.xlsx"), ("text", "label"))


def test_file_past_limit_is_rejected_before_reading(tmp_path: Path) -> None:
    with (tmp_path / "a.json").open("wb") as file:
        file.write(b"[" + b" " * 2000)
        file.truncate(files.LARGEST + 1)  # takes no room on the disk
    with pytest.raises(ConfigError, match=r"a.json must be at most 2 GB, got 2.0 GB. Split it into parts"):
        read_columns(str(tmp_path / "a.json"), ("text", "label"))
