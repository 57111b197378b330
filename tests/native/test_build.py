"""The native library is built once per user, and is optional."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from decent_opt.native import build
from decent_opt.native.cpu import available

needs_compiler = pytest.mark.skipif(not available(), reason="no compiled code on this machine")


@pytest.fixture(autouse=True)
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache" / "decent_opt"


@pytest.fixture
def unoptimized(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compile without optimization, which is several times faster. For tests of the cache that run no kernel."""
    monkeypatch.setattr(build, "OPTIONS", (*build.OPTIONS, "-O0"))


@pytest.mark.long
@needs_compiler
def test_second_process_reuses_build(empty_cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build.load()
    assert [path.suffix for path in empty_cache.iterdir()] == [".so"]
    monkeypatch.setenv("CC", "no-such-compiler")
    build.load()


@needs_compiler
@pytest.mark.long
def test_processes_that_start_at_once_do_not_disturb_each_other(empty_cache: Path) -> None:
    code = "from decent_opt.native.cpu import checksum; import torch; print(checksum(torch.ones(9, dtype=torch.uint8)))"
    started = [subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) for _ in range(2)]
    assert [process.communicate(timeout=60)[0] for process in started] == [f"{0x0101010101010101 ^ 1}\n"] * 2
    assert len(list(empty_cache.iterdir())) == 1


@needs_compiler
@pytest.mark.usefixtures("unoptimized")
def test_works_without_usable_cache(empty_cache: Path) -> None:
    empty_cache.parent.write_text("a file where a folder should be")
    build.load()
    empty_cache.parent.unlink()
    build.load()
    (kept,) = empty_cache.iterdir()
    # Another file under the same name: the loaded one must not change.
    (empty_cache / "damaged").write_bytes(b"not a library")
    os.replace(empty_cache / "damaged", kept)
    build.load()
    assert kept.stat().st_size > 1000


@pytest.mark.long
@needs_compiler
@pytest.mark.usefixtures("unoptimized")
def test_unlike_machines_do_not_share_a_file(empty_cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build.load()
    monkeypatch.setattr(build, "_instructions", lambda: ())
    build.load()
    assert len(list(empty_cache.iterdir())) == 2


@pytest.mark.long
@needs_compiler
@pytest.mark.usefixtures("unoptimized")
def test_a_compiler_that_cannot_write_to_the_cache_writes_elsewhere(
    empty_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiler = tmp_path / "cc"
    compiler.write_text(
        f'#!/bin/sh\ncase "$*" in *{empty_cache}*) echo "No space left" >&2; exit 1;; esac\nexec cc "$@"\n'
    )
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    build.load()
    assert list(empty_cache.iterdir()) == []


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("CC", "no-such-compiler", "no C compiler"), ("CC", "false", "failed"), (build.SWITCH, "0", f"{build.SWITCH}=0")],
)
def test_missing_compiler_is_reported(
    name: str, value: str, reason: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(name, value)
    monkeypatch.setattr(build, "_instructions", lambda: ())
    build.library.cache_clear()
    try:
        with caplog.at_level(logging.INFO, "decent_opt"):
            assert not available()
            assert not available()
    finally:
        build.library.cache_clear()
    assert len(caplog.messages) == 1
    assert reason in caplog.messages[0]


@pytest.mark.long  # compiles twice
@needs_compiler
@pytest.mark.usefixtures("unoptimized")
def test_a_damaged_library_is_not_loaded(empty_cache: Path, caplog: pytest.LogCaptureFixture) -> None:
    build.load()
    (kept,) = empty_cache.iterdir()
    whole = kept.read_bytes()
    (empty_cache / "half").write_bytes(whole[: len(whole) // 2])  # a new file, because the loaded one must not change
    os.replace(empty_cache / "half", kept)
    build.load()
    assert [file.stat().st_size for file in empty_cache.iterdir()] == [len(whole)]
    assert f"{kept} is damaged" in caplog.text
