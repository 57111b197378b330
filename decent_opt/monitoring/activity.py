"""Record whether decent-opt has become active, so that a command that trained without it can say so at its end.

The launcher creates a marker file, to which processes append "rank" when they start and "active" when they use
decent-opt. Where that file does not exist, as on another host, rank 0 reports for itself.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import torch.distributed as dist

from decent_opt._exit import restore_exit_handlers
from decent_opt._marker import MARKER, create_marker
from decent_opt.config.switches import why_off
from decent_opt.monitoring.process import process

ENABLED = "PYTHON_DECENT_OPT_ENABLED"  # Set by `decent_opt.enable`.
UNDER_LAUNCHER = "launched"  # its value if `decent-opt run` had already activated the process


def create_own_marker() -> str:
    """Create the marker file in a process that may become a rank itself, and return its path."""
    process.marker_creator = os.getpid()
    return create_marker()


def record_active() -> None:
    """Record that this process uses decent-opt, and warn once if it does so although decent-opt is turned off."""
    if not process.is_active and is_first_rank() and (setting := why_off()):
        print(
            f"decent-opt: turned off by {setting}, but the script calls decent-opt itself. Those calls are part of "
            "its training and still apply. Remove them for a plain run.",
            file=sys.stderr,
        )
    process.is_active = True
    mark_active()
    restore_exit_handlers()


@contextmanager
def active_on_error() -> Iterator[None]:
    """Let an error inside the context, such as a refused resume, take the place of "never became active"."""
    try:
        yield
    except Exception:
        process.is_active = True
        mark_active()
        raise


def mark_active() -> None:
    """Keep the launcher from reporting at its end that decent-opt never became active."""
    _append("active")


def record_rank() -> None:
    """Record a rank that has loaded decent-opt. One that a script has spawned has no variable that would tell."""
    _append("rank")


def record_missing_ranks(ranks: Sequence[int]) -> None:
    """Record the ranks that have not started under decent-opt so far, which are to blame if the job fails now."""
    process.misses_ranks = bool(ranks)
    _append(f"missing:{','.join(map(str, ranks))}")


def set_last_line(line: str) -> None:
    """Print this line when the job has ended on this host, instead of an earlier one. An empty line is not printed."""
    atexit.unregister(_print_last_line)
    if Path(os.environ.get(MARKER, "")).is_file():  # The launcher's watcher outlives the ranks and torchrun.
        _append(f"last:{quote(line)}")
    elif line:
        atexit.register(_print_last_line, line)


def _print_last_line(line: str) -> None:
    print(line, file=sys.stderr)


def _append(event: str) -> None:
    with suppress(KeyError, OSError):
        marker = os.open(os.environ[MARKER], os.O_WRONLY | os.O_APPEND)  # Never create it on another host.
        os.write(marker, f"{event}\n".encode())
        os.close(marker)


def is_first_rank() -> bool:
    """Return whether this is rank 0 or no rank at all, from the environment if there is no process group yet."""
    if dist.is_initialized():
        return dist.get_rank() == 0
    return (os.environ.get("RANK") or os.environ.get("HOROVOD_RANK") or os.environ.get("SLURM_PROCID") or "0") == "0"


def is_ray_worker() -> bool:
    """Return whether this is a worker process of Ray, or one that such a worker has started with `multiprocessing`."""
    return bool(sys.argv) and Path(sys.argv[0]).match("ray/_private/workers/default_worker.py")


def is_active() -> bool:
    """Return whether this process uses decent-opt, through a patch or because the script calls it."""
    return process.is_active


def report_as_first_rank() -> None:
    """Make this process, which has become rank 0, report at its exit unless a launcher on this host will."""
    marker = os.environ[MARKER]
    if process.marker_creator == os.getpid():
        Path(marker).unlink(missing_ok=True)  # Ranks are often killed, which would leave the file behind.
    if not (Path(marker).is_file() or is_ray_worker()):  # The ranks of an inference engine never train.
        atexit.unregister(_report)
        atexit.register(_report, sys.argv[0])


def _report(program: str) -> None:
    if not (is_active() or why_off() or process.misses_ranks):
        print(
            f"decent-opt: never became active in {program}, which trained no model with the Trainer, Accelerate, "
            "DistributedDataParallel, FSDP, DeepSpeed or Horovod.",
            file=sys.stderr,
        )
