"""Run a program in new ranks as torchrun would, but fork them from the server that has imported the frameworks.

Forked ranks share one hash seed, keep the settings that modules read on import, and skip the interpreter's shutdown.
A test of these, of the order of imports or of a launcher needs real commands.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import runpy
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch

from tests.helpers import preload


def can_fork() -> bool:
    """Return whether forked ranks train on the CPU. It is too late to hide a GPU from the preloaded frameworks."""
    return not torch.cuda.is_available()


def torchrun_variables(hosts: Sequence[int], port: int) -> list[dict[str, str]]:
    """Return the variables that torchrun sets for each rank, given the number of ranks on each host."""
    places = [(host, local_rank) for host, size in enumerate(hosts) for local_rank in range(size)]
    return [
        {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "RANK": str(rank),
            "WORLD_SIZE": str(len(places)),
            "LOCAL_RANK": str(local_rank),
            "LOCAL_WORLD_SIZE": str(hosts[host]),
            "GROUP_RANK": str(host),
            "GROUP_WORLD_SIZE": str(len(hosts)),
            "TORCHELASTIC_RUN_ID": "none",
        }
        for rank, (host, local_rank) in enumerate(places)
    ]


class ForkedPython:
    """A process that runs `python SCRIPT ...` or `python -m MODULE ...`, with `Popen`'s `poll`, `kill` and `wait`."""

    def __init__(
        self, arguments: Sequence[str], folder: Path, environment: Mapping[str, str], stdout: Path, stderr: Path
    ) -> None:
        preload.start_fork_server(preload.COMMON + preload.FRAMEWORKS)  # unless it is running
        context = multiprocessing.get_context("forkserver")
        self._process = context.Process(target=_main, args=(arguments, folder, environment, stdout, stderr))
        self._process.start()

    def poll(self) -> int | None:
        return self._process.exitcode

    def kill(self) -> None:
        self._process.kill()

    def wait(self) -> None:
        self._process.join()

    def group(self) -> list[int]:
        """Return the live members of its process group. /proc shows only the server's environment for them."""
        found = []
        for file in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):  # It has just ended.
                state, _, group, *_ = file.read_bytes().rpartition(b")")[2].split()
                if int(group) == self._process.pid and state != b"Z":
                    found.append(int(file.parent.name))
        return found


def _main(arguments: Sequence[str], folder: Path, environment: Mapping[str, str], stdout: Path, stderr: Path) -> None:
    os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for stream, path in ((sys.stdout, stdout), (sys.stderr, stderr)):
        stream.reconfigure(line_buffering=True)
        with path.open("a") as file:
            os.dup2(file.fileno(), stream.fileno())
    multiprocessing.set_start_method(None, force=True)  # Data loaders get the platform's default.
    preload.restore_exit_handlers()
    torch.set_num_threads(1)
    # As in new interpreters, the ranks draw different numbers unless the program sets a seed.
    torch.seed()
    np.random.seed()
    try:
        if arguments[0] == "-m":
            sys.argv = list(arguments[1:])
            sys.path.insert(0, str(folder))
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = list(arguments)
            sys.path.insert(0, str(Path(arguments[0]).resolve().parent))
            runpy.run_path(arguments[0], run_name="__main__")
    finally:
        atexit._run_exitfuncs()  # Before Python 3.13, multiprocessing skips them.
