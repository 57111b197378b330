"""Find, decompress and decode the data files that a user specifies."""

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

LARGEST = 2**31  # size limit in bytes for files that are loaded into memory at once
# Metadata files of Windows and of network storage. Other systems start theirs with a dot.
LEFT_BEHIND = {"desktop.ini", "thumbs.db", "@eadir"}
PACKED: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ\0": lzma.open}  # by magic number
PACKED_ENDINGS = {".gz", ".bz2", ".xz", ".zip"}
# Unsupported formats by magic number, each with a description and advice.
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
# The escape sequences of ISO 2022, used in old email. Such text has no byte above 127, so it would pass as UTF-8.
_SWITCHES = re.compile(rb"\x1b\$[@B]|\x1b\$\)C|\x1b\([IJ]")
_DAMAGED = (EOFError, lzma.LZMAError, gzip.BadGzipFile, zipfile.BadZipFile, zlib.error)


def find(name: str) -> tuple[list[Path], str]:
    """Return the files that match a name or pattern, and the suffix after a colon: an encoding or a sheet name.

    The list is empty for a dataset on the Hub, whose name also contains a colon.
    """
    for pattern, detail in ((name, ""), (name.rpartition(":")[0], name.rpartition(":")[2])):
        found = [Path(path) for path in sorted(glob.glob(pattern, recursive=True)) if os.path.isfile(path)]
        if files := [Path(pattern)] if os.path.isfile(pattern) else [file for file in found if is_data(file)]:
            return files, detail
    return [], ""


def is_data(file: Path) -> bool:
    """Return whether a file is user data rather than a hidden or system file."""
    return not file.name.startswith(".") and file.name.lower() not in LEFT_BEHIND


def ending(file: Path) -> str:
    """Return the extension of a file's content: `.csv` for `a.CSV.gz`, and for a zip that contains `a.csv`."""
    if file.suffix.lower() == ".zip":
        with suppress(zipfile.BadZipFile), zipfile.ZipFile(file) as parts:  # `unpacked` reports the error
            if len(names := _names(parts)) == 1 and (inner := Path(names[0]).suffix):
                return inner.lower()
    name = Path(file.stem) if file.suffix.lower() in PACKED_ENDINGS else file
    return name.suffix.lower()


def first_bytes(file: Path) -> bytes:
    """Read enough of a file to identify its format."""
    with file.open("rb") as stream:
        return stream.read(16)


def check_size(file: Path, size: int) -> None:
    """Check a file's size before it is read into memory.

    Raises:
        ConfigError: If the size exceeds `LARGEST`.
    """
    if size > LARGEST:
        raise ConfigError(f"{file} must be at most {LARGEST >> 30} GB, got {size / 2**30:.1f} GB. Split it into parts.")


def unpacked(file: Path) -> bytes:
    """Return a file's content, decompressing gzip, bzip2, xz, or a zip with a single member.

    Raises:
        ConfigError: If the file is too large or cannot be decompressed.
        OSError: If the file cannot be read.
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
    """Open a file for which `is_plain` is true as a text stream with Unix line endings."""
    stream: TextIO = (_opening(file) or open)(file, "rt", encoding="utf-8-sig")
    return stream


def is_plain(file: Path) -> bool:
    """Return whether a file, after decompression, is all UTF-8 text and can be streamed. Others need `text_of`."""
    try:
        with open_plain(file) as stream:
            for number, piece in enumerate(iter(lambda: stream.read(2**18).encode(), b"")):
                if b"\0" in piece or _SWITCHES.search(piece) or (number == 0 and piece.startswith(tuple(OTHERS))):
                    return False
    except (UnicodeDecodeError, *_DAMAGED):
        return False
    return True


def text_of(file: Path, encoding: str = "") -> str:
    """Return the text of a file, with its line endings unchanged.

    Args:
        file: A file, possibly compressed, in any Unicode encoding unless `encoding` is given.
        encoding: Python's name of a legacy encoding. These are ambiguous, so they are never guessed.

    Raises:
        ConfigError: If the file is too large or is not text in this encoding.
        OSError: If the file cannot be read.
    """
    data = unpacked(file)
    if kind := next((kind for mark, kind in OTHERS.items() if data.startswith(mark)), ""):
        raise ConfigError(f"{file} must be a text file, got {kind}")
    try:
        if not encoding and _SWITCHES.search(data):
            raise ValueError("it contains the escape sequences of an encoding such as ISO-2022-JP")
        text = data.decode(encoding) if encoding else decode(data)
        return text.replace("\ufeff", "")  # concatenated files have byte-order marks in the middle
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
