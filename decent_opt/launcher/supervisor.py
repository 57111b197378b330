"""Become a command, and report from the side if decent-opt does not become active in it.

    python -S supervisor.py MARKER COMMAND...

The command keeps the launcher's process ID, so it gets each signal once and returns its own exit code. A parent could
not promise that, because it cannot tell whether its child has received the same signal from a scheduler.

The watcher is forked from this program, which uses only the standard library, so that it does not hold torch's memory.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn
from urllib.parse import unquote

ADVICE = (
    "decent-opt supports the Trainer, Accelerate, DistributedDataParallel, FSDP, DeepSpeed, Megatron-Core and Horovod "
    "on several processes. They must be able to import decent_opt, and either inherit PYTHONPATH or call "
    "decent_opt.enable()."
)
# These programs may start all ranks on other hosts. Rank 0 then reports for itself.
_REMOTE_LAUNCHERS = frozenset(
    {"accelerate", "deepspeed", "horovodrun", "mpiexec", "mpirun", "pdsh", "salloc", "sbatch", "srun", "ssh"}
)
_REMEDY = "If a job script sets PYTHONPATH, make it keep the old value, or call decent_opt.enable()."
_BOOTSTRAP = os.fsencode(Path(__file__).parent / "bootstrap")  # as in environment.py
_PATIENCE_SECONDS = 120.0  # between looks at the command's processes, until a rank has started
_POLL_SECONDS = 0.02


def main(marker: str, command: Sequence[str]) -> NoReturn:
    """Start the watcher, and replace this process with the command."""
    # A container's first process would adopt the watcher, and its exit would kill the watcher before the report.
    can_watch = os.getpid() != 1
    is_off = "active" in Path(marker).read_text("ascii")
    if not is_off and (_may_be_remote(command) or not can_watch):
        # A rank that has not loaded decent-opt cannot say so, and no watcher can see it.
        print(
            "decent-opt: rank 0 will name the method in its first training step, unless the report is off. "
            f"Without that line, the job runs uncompressed. {_REMEDY}",
            file=sys.stderr,
        )
    if can_watch:
        _start_watcher(marker, command)
    else:
        Path(marker).unlink()  # Rank 0 then reports for itself.
    try:
        execute(command)
    except OSError as error:
        Path(marker).unlink(missing_ok=True)
        print(f"decent-opt: cannot start {command[0]}: {error.strerror}", file=sys.stderr)
        sys.exit(126)


def execute(command: Sequence[str]) -> NoReturn:
    """Replace this process with a command, which must not inherit that Python ignores SIGPIPE and SIGXFSZ."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, lambda *_: None)  # exec resets a signal that has a handler to its default action.
    os.execvp(command[0], list(command))


def report_if_inactive(marker: str, command: Sequence[str], code: int | None = None) -> None:
    """Remove the marker file, and print a message if a host was lost, ranks were missing or none has used decent-opt.

    Args:
        code: The command's exit code, if it is known. The watcher is not its parent, and never learns it.
    """
    try:
        events = Path(marker).read_text("ascii").split()
    except FileNotFoundError:
        return
    Path(marker).unlink()
    # Ranks that torchrun has restarted no longer know of an earlier loss.
    last = next((event for event in reversed(events) if event == "rank" or event.startswith("last:")), "")
    if line := unquote(last.partition(":")[2]):
        print(line, file=sys.stderr)
    missing = [event.removeprefix("missing:") for event in events if event.startswith("missing:")]
    if missing and missing[-1]:
        print(
            f"decent-opt: the job failed because ranks [{missing[-1].replace(',', ', ')}] did not start under "
            "decent-opt. Put `decent-opt run --` in front of the command on their hosts too. If it is there, read "
            "their logs.",
            file=sys.stderr,
        )
        return
    if "active" in events or ("rank" not in events and _may_be_remote(command)):
        return
    if not code and "rank" in events:  # The ranks have loaded decent-opt, so PYTHONPATH is not the cause.
        cause = "The command" if code == 0 else "If the command failed, read its own error. Otherwise, it"
        advice = f"{cause} trained no model on several processes with a supported engine."
        print(f"decent-opt: never became active on this host, although it was loaded. {advice}", file=sys.stderr)
    elif not code:
        advice = ADVICE if code == 0 else f"If the command failed, read its own error first. {ADVICE}"
        print(f"decent-opt: never became active on this host, so nothing was compressed. {advice}", file=sys.stderr)
    elif "rank" in events:
        print("decent-opt: was loaded on this host, but the command failed before it became active.", file=sys.stderr)
    else:
        print("decent-opt: the command failed, and decent-opt never became active on this host.", file=sys.stderr)


def _may_be_remote(command: Sequence[str]) -> bool:
    return any(os.path.basename(word) in _REMOTE_LAUNCHERS for word in command)


def _report_if_not_loaded(pid: int, marker: str) -> bool:
    """Name a process that runs torch beyond the launcher's reach, and return whether to look again later.

    Time alone proves nothing, because a job may download or tokenize for hours before it starts its ranks.
    """
    try:
        if Path(marker).read_text("ascii"):
            return False
    except OSError:
        return False
    if (found := next(filter(_runs_torch_without_us, _process_tree(pid)), None)) is None:
        return True
    print(
        f"decent-opt: process {found} has loaded torch without decent-opt. If it trains, it does so uncompressed. "
        f"{_REMEDY}",
        file=sys.stderr,
    )
    return False


def _process_tree(root: int) -> list[int]:
    """Return a process and its descendants. Without /proc, as on macOS, it has none."""
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            parent = int((folder / "stat").read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(folder.name))
    tree = [root]
    for pid in tree:
        tree += children.pop(pid, [])
    return tree


def _runs_torch_without_us(pid: int) -> bool:
    """Return whether a process has loaded torch but not our sitecustomize, given that no rank has recorded itself."""
    try:
        if b"libtorch" not in Path(f"/proc/{pid}/maps").read_bytes():
            return False
        entries = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return False
    variables = {name: value for name, equals, value in (entry.partition(b"=") for entry in entries) if equals}
    if not variables:  # It has overwritten them with its title.
        return False
    return b"LOCAL_RANK" in variables or _BOOTSTRAP not in variables.get(b"PYTHONPATH", b"").split(b":")


def _start_watcher(marker: str, command: Sequence[str]) -> None:
    """Fork a process that reports when this one has ended."""
    pid = os.getpid()
    # The watcher never unblocks them, because a scheduler may signal every process of the job.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    child = os.fork()
    if child == 0:
        try:
            os.setsid()  # It can then clean up after a SIGKILL to the command's group.
            if os.fork() == 0:  # The command may wait for all of its children, so the watcher must not be one.
                _watch(pid, marker, command)
        finally:
            os._exit(0)
    with suppress(ChildProcessError):  # The caller may have left SIGCHLD ignored.
        os.waitpid(child, 0)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _watch(pid: int, marker: str, command: Sequence[str]) -> None:
    # Pipes and locks must be released when the command closes them.
    for descriptor in set(map(int, os.listdir("/dev/fd"))) - {2}:
        with suppress(OSError):
            os.close(descriptor)
    events = _exit_descriptor(pid)
    is_looking = not _may_be_remote(command)
    while not _wait_for_exit(pid, events, _PATIENCE_SECONDS if is_looking else None):
        is_looking = _report_if_not_loaded(pid, marker)
    forget_in_deepspeed_env()
    report_if_inactive(marker, command)


def _exit_descriptor(pid: int) -> int | None:
    """Return a descriptor that becomes readable when a process ends, or None if the kernel or Python has none."""
    try:
        if sys.platform == "darwin":
            queue = select.kqueue()
            queue.control([select.kevent(pid, select.KQ_FILTER_PROC, fflags=select.KQ_NOTE_EXIT)], 0)
            return os.dup(queue.fileno())
        return os.pidfd_open(pid)
    except (AttributeError, OSError):
        return None


def _wait_for_exit(pid: int, events: int | None, seconds: float | None) -> bool:
    """Return whether a process ends within the time limit. `events` is its `_exit_descriptor`."""
    if events is not None:
        return bool(select.select([events], [], [], seconds)[0])
    start = time.monotonic()
    while _is_running(pid):
        if seconds is not None and time.monotonic() - start > seconds:
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _is_running(pid: int) -> bool:
    # A zombie has ended: its parent may read the watcher's stderr to the end before it collects the exit code.
    try:
        return b"\nState:\tZ" not in Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False


def forget_in_deepspeed_env() -> None:
    """Remove our variables from the file in which `accelerate launch` stores its environment for other hosts.

    DeepSpeed reads that file in every later run, which would then activate decent-opt unintentionally.
    """
    file = Path(os.environ.get("DS_ENV_FILE", ".deepspeed_env"))
    with suppress(OSError):
        lines = file.read_bytes().splitlines(keepends=True)
        kept = [line for line in lines if not line.startswith(b"PYTHON_DECENT_OPT_")]
        if kept != lines:
            file.write_bytes(b"".join(kept))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
