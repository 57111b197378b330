"""Copy a recipe into a folder and run its launch command, as a user would."""

from __future__ import annotations

import importlib
import os
import runpy
import shlex
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

from decent_opt.native import build
from decent_opt.recipes.support.catalogue import HERE, RECIPES, copy
from decent_opt.recipes.support.flags import parse
from tests.helpers.forking import ForkedPython, can_fork, torchrun_variables
from tests.helpers.ports import reserve_port

ROOT = Path(__file__).resolve().parents[2]
STARTUP = ROOT / "tests" / "helpers" / "startup"
LIMIT = 280  # seconds per command
# These launchers take port 29500 unless they are told otherwise, which other runs on this machine may do, too.
PORTS = {"torchrun": "--master-port", "deepspeed": "--master_port", "accelerate launch": "--main_process_port"}
WORKERS = {"torchrun": "--nproc-per-node", "deepspeed": "--num_gpus", "accelerate launch": "--num_processes"}


def launch(
    folder: Path, recipe: str, launcher: str, flags: Sequence[str] = (), workers: int = 4, *, fork: bool = False
) -> str:
    """Copy a recipe and run its first line with this launcher, with flags behind it; return what it printed.

    Each worker is a new process that imports torch and transformers, which takes 7 to 9 s of CPU time.
    With `fork`, forked ranks replace torchrun and skip these imports.
    """
    copy(recipe, folder)
    line = next(line for line in RECIPES[recipe].launches if line.startswith(f"{launcher} "))
    if launcher == "horovodrun":
        line = line.replace("-np 4", f"-np {workers}").replace("localhost:4", f"localhost:{workers}")
    words = shlex.split(line.removeprefix(launcher))
    script = words.index(f"{recipe}.py")
    if fork and can_fork():
        assert (launcher, words[:script]) == ("torchrun", ["--nproc-per-node", "4"]), f"{line} needs a real launcher"
        return run_forked([*words[script:], *flags], folder, workers)
    # Behind what the line says itself: of two values the last one counts. horovodrun finds a port by itself.
    ours = [f"{PORTS[launcher]}={reserve_port()}", f"{WORKERS[launcher]}={workers}"] if launcher in PORTS else []
    return run([*launcher.split(), *words[:script], *ours, *words[script:], *flags], folder)


def run(command: Sequence[str], folder: Path, timeout: float = LIMIT) -> str:
    """Run a command that starts processes on the CPU; none of them is left, however it ends."""
    token = str(uuid.uuid4())
    mark = f"DECENT_OPT_TEST={token}"
    environment = _environment(folder, token)
    try:
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=timeout)
        left = marked(mark)
    finally:
        for process in marked(mark):
            os.kill(process, signal.SIGKILL)
    assert done.returncode == 0, done.stdout + done.stderr
    assert left == []
    return done.stdout


def run_forked(arguments: Sequence[str], folder: Path, workers: int) -> str:
    """Run `python ARGUMENTS` in the forked ranks of one host, and return their standard output."""
    token = str(uuid.uuid4())
    environment = _environment(folder, token)
    stdout, stderr = folder / f"{token}.out", folder / f"{token}.err"
    ranks = (
        ForkedPython(arguments, folder, environment | variables, stdout, stderr)
        for variables in torchrun_variables([workers], reserve_port())
    )
    run_together(ranks, token, [stdout, stderr], LIMIT)
    return stdout.read_text("utf-8")


def run_together(
    starting: Iterable[subprocess.Popen[bytes] | ForkedPython], token: str, logs: Sequence[Path], timeout: float
) -> str:
    """Return the processes' logs, and fail the test unless all succeed in time and leave no process behind.

    Args:
        starting: A generator that starts the processes.
        token: The value of DECENT_OPT_TEST in their environment.
    """
    for log in logs:
        log.touch()
    processes = []
    try:
        for process in starting:
            processes.append(process)
        deadline = time.monotonic() + timeout
        codes: list[int | None] = [None]
        while None in codes and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.1)
            codes = [process.poll() for process in processes]
        if None not in codes:
            _wait_for_watchers(token)
    finally:
        left = marked(f"DECENT_OPT_TEST={token}")
        left += [member for process in processes if isinstance(process, ForkedPython) for member in process.group()]
        for process_id in left:
            with suppress(ProcessLookupError):
                os.kill(process_id, signal.SIGKILL)
        for process in processes:
            process.kill()
            process.wait()
    output = "".join(log.read_text("utf-8", "replace") for log in logs)
    if codes != [0] * len(processes):
        pytest.fail(f"The processes ended with {codes}, where None means that one was still running.\n{output}", False)
    assert left == [], "Processes were left behind."
    return output


def _wait_for_watchers(token: str) -> None:
    """Give the watchers of `decent-opt run` time to end, because they clean up only after their commands have."""
    deadline = time.monotonic() + 5
    for process in marked(f"DECENT_OPT_TEST={token}"):
        command = Path(f"/proc/{process}/cmdline")
        with suppress(OSError):  # It has ended.
            while b"launcher/supervisor.py" in command.read_bytes() and time.monotonic() < deadline:
                time.sleep(0.01)


def _environment(folder: Path, token: str) -> dict[str, str]:
    """Create a private cache in a folder, and return the environment of a command that uses it."""
    share_kernels(folder / "cache")
    return os.environ | {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(STARTUP)]),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "DECENT_OPT_TEST": token,
    }


def share_kernels(cache_home: Path) -> None:
    """Link the compiled C kernels and emulated GPU into a private cache, where workers would compile them again."""
    build.library()
    folder = cache_home / "decent_opt"
    folder.mkdir(parents=True, exist_ok=True)
    for library in build.cache_folder().glob("*.so"):
        with suppress(FileExistsError):
            (folder / library.name).symlink_to(library)


def marked(mark: str) -> list[int]:
    """Processes with this variable in their environment; torchrun's workers have process groups of their own."""
    found = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        try:
            if mark.encode() in file.read_bytes().split(b"\0"):
                found.append(int(file.parent.name))
        except OSError:  # it has just ended
            continue
    return found


def read_flags(name: str, flags: list[str]) -> object:
    """Parse flags as the recipe does, and return the unknown ones or None."""
    if name == "horovod_lm":
        # Horovod may not be built. Replacing it on every machine gives the same result everywhere.
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(sys.modules, "decent_opt.integrations.horovod", mock.Mock())
            parse(runpy.run_path(str(HERE / "horovod_lm.py"))["Settings"], name, "", flags)
        return None
    module = importlib.import_module(f"decent_opt.recipes.{name}")
    if RECIPES[name].jobs:
        from decent_opt.recipes.support.job_file import JobParser

        given, unknown = JobParser(name, module.Arguments).parse_known_args(flags)
        assert given.config in (None, *(job.file for job in RECIPES[name].jobs))
        return unknown or None
    if hasattr(module, "Arguments"):
        from transformers import HfArgumentParser

        # Constructing the arguments would switch DeepSpeed or FSDP on for this whole process.
        return HfArgumentParser((module.Settings, module.Arguments)).parse_known_args(flags)[1] or None
    parse(module.Settings, name, "", flags)
    return None
