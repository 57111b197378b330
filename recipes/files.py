"""The files that a user names as data, and the text in them."""

import bz2
import glob
import gzip
import lzma
import os
import re
import zipfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from decent_opt.config.unicode import decode
from decent_opt.errors import ConfigError

LARGEST = 2**31  # bytes of a file that has to be in memory as a whole
# By Windows and by network storage in their folders; other systems hide theirs behind a dot.
LEFT_BEHIND = {"desktop.ini", "thumbs.db", "@eadir"}
PACKED: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ\0": lzma.open}  # by their first bytes
PACKED_ENDINGS = {".gz", ".bz2", ".xz", ".zip"}
# What else users have, by its first bytes; behind it what to do.
OTHERS = {
    b"\xd0\xcf\x11\xe0": "a legacy Office file (.xls or .doc). Save it as .xlsx, CSV or text.",
    b"%PDF": "a PDF file. Save its text as UTF-8.",
    b"\x28\xb5\x2f\xfd": "a zstd archive. Extract it first.",
    b"7z\xbc\xaf": "a 7-Zip archive. Extract it first.",
    b"SQLite format 3": "an SQLite database. Export the table as CSV.",
}
OLDER = (
    "cp1252 is for Western Europe, cp1250 for Central Europe, cp1251 for Cyrillic, cp1253 for Greek, cp1254 for "
    "Turkish, cp1255 for Hebrew, cp1256 for Arabic, shift_jis for Japanese, gb18030 for Chinese, cp949 for Korean"
)
# ISO 2022, as in old mail, switches alphabets by these and has no byte above 127.
_SWITCHES = re.compile(rb"\x1b\$[@B]|\x1b\$\)C|\x1b\([IJ]")
_DAMAGED = (EOFError, lzma.LZMAError, gzip.BadGzipFile, zipfile.BadZipFile, zlib.error)


def find(name: str) -> tuple[list[Path], str]:
    """The files of a name or pattern, and what it says behind a colon: their encoding, or a workbook's sheet.

    There are none where the name is that of a data set on the hub, which has a colon as well.
    """
    for pattern, detail in ((name, ""), (name.rpartition(":")[0], name.rpartition(":")[2])):
        found = [Path(path) for path in sorted(glob.glob(pattern, recursive=True)) if os.path.isfile(path)]
        if files := [Path(pattern)] if os.path.isfile(pattern) else [file for file in found if is_data(file)]:
            return files, detail
    return [], ""


def is_data(file: Path) -> bool:
    """Whether it was put there by a person, and not by the system for itself."""
    return not file.name.startswith(".") and file.name.lower() not in LEFT_BEHIND


def ending(file: Path) -> str:
    """What the name says of the content: `.csv` for `a.CSV.gz`, and for a zip with `a.csv` in it."""
    if file.suffix.lower() == ".zip":
        with suppress(zipfile.BadZipFile), zipfile.ZipFile(file) as parts:  # `unpacked` says what is wrong
            if len(names := _names(parts)) == 1 and (inner := Path(names[0]).suffix):
                return inner.lower()
    name = Path(file.stem) if file.suffix.lower() in PACKED_ENDINGS else file
    return name.suffix.lower()


def first_bytes(file: Path) -> bytes:
    """Enough of a file to know its kind."""
    with file.open("rb") as stream:
        return stream.read(16)


def check_size(file: Path, size: int) -> None:
    """Refuse what is larger than a user's data ever is, before it is read.

    Raises:
        ConfigError: it is.
    """
    if size > LARGEST:
        raise ConfigError(f"{file} must be at most {LARGEST >> 30} GB, got {size / 2**30:.1f} GB. Split it into parts.")


def unpacked(file: Path) -> bytes:
    """The content of a file, which may be packed by gzip, bzip2 or xz, or alone in a zip.

    Raises:
        ConfigError: it is too large, or packed in a way that cannot be read.
        OSError: it cannot be read.
    """
    check_size(file, file.stat().st_size)
    opening = _opening(file)
    try:
        if opening is not None:
            with opening(file) as stream:
                content: bytes = stream.read(LARGEST + 1)
        elif zipfile.is_zipfile(file):
            content = _only_one(file)
        else:
            return file.read_bytes()
    except _DAMAGED as error:
        raise ConfigError(f"{file} is corrupt ({error}). Compress it again.") from None
    check_size(file, len(content))
    return content


def _opening(file: Path) -> Any:
    begin = first_bytes(file)
    return next((opening for mark, opening in PACKED.items() if begin.startswith(mark)), None)


def _names(parts: zipfile.ZipFile) -> list[str]:
    files = (part.filename for part in parts.infolist() if not part.is_dir())
    return [name for name in files if is_data(Path(name)) and not name.startswith("__MACOSX/")]


def _only_one(file: Path) -> bytes:
    with zipfile.ZipFile(file) as parts:
        names = _names(parts)
        if len(names) != 1:
            raise ConfigError(
                f"{file} must contain exactly one file, got {len(names)}. Extract it and pass one of them."
            )
        with parts.open(names[0]) as stream:
            return stream.read(LARGEST + 1)


def open_plain(file: Path) -> TextIO:
    """A file that `is_plain`, with Unix line breaks."""
    stream: TextIO = (_opening(file) or open)(file, "rt", encoding="utf-8-sig")
    return stream


def is_plain(file: Path) -> bool:
    """Whether it is UTF-8 text all through, packed or not, and so can be read in pieces; others are for `text_of`."""
    try:
        with open_plain(file) as stream:
            for number, piece in enumerate(iter(lambda: stream.read(2**18).encode(), b"")):
                if b"\0" in piece or _SWITCHES.search(piece) or (number == 0 and piece.startswith(tuple(OTHERS))):
                    return False
    except (UnicodeDecodeError, *_DAMAGED):
        return False
    return True


def text_of(file: Path, encoding: str = "") -> str:
    """The text of a file; line breaks stay as they are.

    Args:
        file: in any Unicode encoding, unless one is given; it may be packed.
        encoding: as Python names it, for older ones: the same bytes are another text in each of them.

    Raises:
        ConfigError: it is too large, or no text in this encoding.
        OSError: it cannot be read.
    """
    data = unpacked(file)
    if kind := next((kind for mark, kind in OTHERS.items() if data.startswith(mark)), ""):
        raise ConfigError(f"{file} must be a text file, got {kind}")
    try:
        if not encoding and _SWITCHES.search(data):
            raise ValueError("it contains the escape sequences of an encoding such as ISO-2022-JP")
        text = data.decode(encoding) if encoding else decode(data)
        return text.replace("\ufeff", "")  # one stands in the middle where files were joined
    except LookupError:
        raise ConfigError(
            f"The suffix after {file} must be an encoding such as cp1252 or shift_jis, got {encoding!r}."
        ) from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{file} is not valid {encoding} text ({error.reason} at byte {error.start})") from None
    except ValueError as error:
        raise ConfigError(
            f"{file} is not Unicode text ({error}). Save it as UTF-8, or specify its encoding, as in {file}:cp1252 "
            f"({OLDER})"
        ) from None
