"""Find, decompress and decode the data files that a user specifies."""

import glob
import gzip
import io
import json
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO

import fsspec

from decent_opt.errors import ConfigError

LARGEST = 2**31  # size limit in bytes for files that are loaded into memory at once
# Metadata files of Windows and of network storage. Other systems start theirs with a dot.
LEFT_BEHIND = {"desktop.ini", "thumbs.db", "@eadir"}
_MARKED = ("utf-8-sig", "utf-16", "utf-32")  # what `json.detect_encoding` returns for a byte order mark
# A zero byte, one that could not be decoded, or the switch to another character set in ISO 2022, which is valid UTF-8.
_NOT_TEXT = re.compile(r"[\0\udc80-\udcff]|\x1b(?=\$[@B]|\$\)C)")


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
        with suppress(zipfile.BadZipFile), zipfile.ZipFile(file) as parts:  # `stream_text` reports the error
            if len(names := _names(parts)) == 1 and (inner := Path(names[0]).suffix):
                return inner.lower()
    name = Path(file.stem) if is_compressed(file) else file
    return name.suffix.lower()


def is_compressed(file: Path) -> bool:
    """Return whether a file has an extension such as .gz or .zip."""
    return fsspec.utils.infer_compression(file.name) is not None


def check_size(file: Path, size: int) -> None:
    """Check a file's size before it is read into memory.

    Raises:
        ConfigError: If the size exceeds `LARGEST`.
    """
    if size > LARGEST:
        raise ConfigError(f"{file} must be at most {LARGEST >> 30} GB, got {size / 2**30:.1f} GB. Split it into parts.")


def text_of(file: Path, encoding: str = "") -> str:
    """Return the whole text of `stream_text`, or raise `ConfigError` if it is too large."""
    check_size(file, file.stat().st_size)
    text = io.StringIO()
    for piece in stream_text(file, encoding):
        text.write(piece)
        check_size(file, text.tell())
    return text.getvalue()


def stream_text(file: Path, encoding: str = "", cut: Callable[[TextIO], Iterable[str]] = iter) -> Iterator[str]:
    """Yield the text of a file with Unix line endings.

    Args:
        file: A file, which may be compressed if its extension says so.
        encoding: Python's name of the encoding, by default UTF-8. A byte order mark takes precedence.
        cut: Reads the pieces to yield, by default lines.

    Raises:
        ConfigError: If the file cannot be decompressed, or is not text in its encoding.
        OSError: If the file cannot be read.
    """
    try:
        with _decompressed(file) as data:
            marked = json.detect_encoding(data.peek(4))
            codec = marked if marked in _MARKED else encoding or "utf-8"
            line = 1
            for piece in cut(io.TextIOWrapper(data, codec, "surrogateescape")):
                if found := _NOT_TEXT.search(piece):
                    line += piece.count("\n", 0, found.start())
                    raise _not_text(file, codec, f"the byte 0x{ord(found[0]) & 0xFF:02X} in line {line}")
                line += piece.count("\n")
                yield piece.replace("\ufeff", "")  # Concatenated files also have byte order marks in the middle.
    except LookupError:
        raise ConfigError(
            f"The suffix after {file} must be an encoding such as cp1252 or shift_jis, got {encoding!r}."
        ) from None
    except UnicodeError as error:
        raise _not_text(file, codec, f"an error ({error})") from None
    except (EOFError, lzma.LZMAError, gzip.BadGzipFile, zipfile.BadZipFile, zlib.error) as error:
        raise ConfigError(f"{file} is corrupt, or not compressed as its extension says ({error}).") from None


def _not_text(file: Path, codec: str, found: str) -> ConfigError:
    encoding = codec.upper().removesuffix("-SIG")
    return ConfigError(
        f"{file} must be {encoding} text, got {found}. Without a byte order mark, text is read as UTF-8 unless you "
        f"name its encoding, as in {file}:cp1252 for Western Europe or :cp1251 for Cyrillic. Convert other formats, "
        "such as .xls or PDF, and give compressed files their extension."
    )


@contextmanager
def _decompressed(file: Path) -> Iterator[Any]:
    if file.suffix.lower() != ".zip":
        # `fsspec.open` would take a name with * or :: for a pattern or a chain of URLs.
        with fsspec.core.OpenFile(fsspec.filesystem("file"), str(file.absolute()), compression="infer") as stream:
            yield io.BufferedReader(stream)
        return
    with zipfile.ZipFile(file) as parts:  # fsspec would silently read only the first member.
        names = _names(parts)
        if len(names) != 1:
            raise ConfigError(
                f"{file} must contain exactly one file, got {len(names)}. Extract it and pass one of them."
            )
        with parts.open(names[0]) as stream:
            yield stream


def _names(parts: zipfile.ZipFile) -> list[str]:
    files = (part.filename for part in parts.infolist() if not part.is_dir())
    return [name for name in files if is_data(Path(name)) and not name.startswith("__MACOSX/")]
