"""Decode text files in any Unicode encoding, with or without a byte order mark."""

from __future__ import annotations

import codecs

# UTF-32 first: its little-endian mark begins with that of UTF-16.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def decode(data: bytes) -> str:
    """Decode bytes and remove the byte order mark. Line endings are preserved.

    Raises:
        ValueError: If the bytes are not Unicode text. The message gives the reason and the line.
    """
    for mark, encoding in _MARKS.items():
        if data.startswith(mark):
            return _checked(data[len(mark) :], encoding)
    if b"\0" in data and not _has_stray_zeros(data):  # in UTF-16 and UTF-32 ASCII characters have zero bytes
        for encoding in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
            text = data.decode(encoding, "replace")
            # In the wrong byte order these would be U+0A00, U+2000 and U+2200, which hardly any text has.
            if "\0" not in text and "\ufffd" not in text and any(mark in text for mark in '\n "'):
                return text
    return _checked(data, "utf-8")


def _has_stray_zeros(data: bytes) -> bool:
    """Return whether the data is UTF-8 with a few zero bytes. Real UTF-16 has a zero byte for every space."""
    if 2 * data.count(0) >= data.count(b" "):
        return False
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def _checked(data: bytes, encoding: str) -> str:
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(encoding, "replace")
        line = before.count("\n") + 1
        place = f"line {line} has the byte 0x{data[error.start]:02X} after {before.rpartition(chr(10))[2][-20:]!r}"
        raise ValueError(f"{place}, which is not {encoding.upper()}") from None
    if "\0" in text:
        line = text[: text.index("\0")].count("\n") + 1
        raise ValueError(f"line {line} has a zero byte, which suggests a binary file")
    return text
