"""Run stages under a time limit, and skip those that have passed for the content of the working tree. Needs Linux."""

from __future__ import annotations

import argparse
import ctypes
import hashlib
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import cache
from pathlib import Path

LIMIT = 45 * 60  # seconds per stage, including GRACE
GRACE = 20  # seconds in which an interrupted pytest can clean up and write its report
DOCS = ("*.md", "docs", "mkdocs.yml")  # Only the stages whose names begin with "docs" depend on these.
PR_SET_CHILD_SUBREAPER = 36


def main(stages: dict[str, str], root: Path) -> int:
    """Run the selected stages' shell commands, even after a failure, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="STAGE", help="a stage such as long-3, or a group such as long")
    parser.add_argument("--list", action="store_true", help="show which stages have passed, and run nothing")
    parser.add_argument("--force", action="store_true", help="also run the stages that have passed")
    arguments = parser.parse_args()
    selected = {}
    for word in arguments.names or stages:
        group = {name: command for name, command in stages.items() if f"{name}-".startswith(f"{word}-")}
        if not group:
            parser.error(f"STAGE must be one of {', '.join(stages)}, got {word!r}")
        selected |= group

    os.chdir(root)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores SIGHUP.
            signal.signal(number, lambda number, _: sys.exit(128 + number))
    names = [name for name in stages if name in selected]
    for name in names:
        if not arguments.list and (arguments.force or not _stamp(name).exists()):
            _run_stage(name, stages[name])

    stamps = {name: _stamp(name) for name in names}
    for name, stamp in stamps.items():
        status = stamp.read_text("utf-8") if stamp.exists() else "not passed"
        print(f"{name:24}{status:18}{stages[name]}")
    return 0 if arguments.list or all(map(Path.exists, stamps.values())) else 1


def _stamp(name: str) -> Path:
    """Return the file that records a pass of this stage for the current files."""
    return Path(".checks", "passed", _tree_hash(name.startswith("docs")), name)


@cache
def _tree_hash(with_docs: bool) -> str:
    """Hash all files that git does not ignore, whether or not they are committed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    if not with_docs:
        command += [f":!{pattern}" for pattern in DOCS]
    digest = hashlib.sha256()
    for file in sorted(subprocess.check_output(command, text=True).split("\0")):
        path = Path(file)
        if path.is_symlink() or path.is_file():
            content = bytes(path.readlink()) if path.is_symlink() else path.read_bytes()
            digest.update(f"{file}\0{os.access(path, os.X_OK)}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:16]


def _run_stage(name: str, command: str) -> None:
    print(f"== {name}: {command}", flush=True)
    stamp = _stamp(name)
    stamp.unlink(missing_ok=True)
    began = time.monotonic()
    status = _run(command)
    seconds = round(time.monotonic() - began)
    _tree_hash.cache_clear()
    if status is None:
        outcome = f"exceeded its time limit after {seconds} s"
    elif status != 0:
        outcome = f"failed after {seconds} s"
    elif _stamp(name) != stamp:
        outcome = "not recorded, because files changed while it ran"
    else:
        outcome = f"passed in {seconds} s"
        stamp.parent.mkdir(parents=True, exist_ok=True)
        stamp.write_text(outcome, "utf-8")
    print(f"== {name}: {outcome}", flush=True)


def _run(command: str) -> int | None:
    """Return a command's exit status, or None if it takes too long. None of its processes survives this call."""
    # Adopt orphans, because launchers put their ranks into sessions of their own.
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError("This system does not let a process adopt its orphaned descendants.")
    # These variables could deselect tests, and the stage would still be recorded.
    environment = os.environ | {"PYTEST_ADDOPTS": "", "MAKEFLAGS": ""}
    process = subprocess.Popen(command, shell=True, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        return _wait(process, LIMIT - GRACE)
    finally:
        try:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
                _wait(process, GRACE)
        finally:
            while children := _children():  # The children of each killed process become ours.
                for child in children:
                    os.kill(child, signal.SIGKILL)
                    os.waitpid(child, 0)


def _wait(process: subprocess.Popen[bytes], seconds: float) -> int | None:
    """Wait for a process, and meanwhile reap the orphans that end, which tests would otherwise see as running."""
    deadline = time.monotonic() + seconds
    while process.returncode is None and time.monotonic() < deadline:
        ended, status = os.waitpid(-1, os.WNOHANG)
        if ended == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
        elif not ended:
            time.sleep(0.02)
    return process.returncode


def _children() -> list[int]:
    found = []
    for file in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):  # It has just ended.
            if f"\nPPid:\t{os.getpid()}\n".encode() in file.read_bytes():
                found.append(int(file.parent.name))
    return found
