"""Run a command as a transparent parent, and report if decent-opt does not become active in it.

    python -S supervisor.py MARKER COMMAND...

The launcher replaces itself with this program, which uses only the standard library. That frees torch's memory for the
duration of the job, and leaves a single thread, which can wait for signals.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

ADVICE = (
    "It supports the Trainer, Accelerate, DistributedDataParallel, FSDP, DeepSpeed, Megatron-Core and Horovod on "
    "several processes. They must be able to import decent_opt, and either inherit PYTHONPATH or call "
    "decent_opt.enable()."
)
# These programs may start all ranks on other hosts. Rank 0 then reports for itself.
_REMOTE_LAUNCHERS = frozenset(
    {"accelerate", "deepspeed", "horovodrun", "mpiexec", "mpirun", "pdsh", "salloc", "sbatch", "srun", "ssh"}
)
_REMEDY = "If a job script sets PYTHONPATH, make it keep the old value, or call decent_opt.enable()."
_PATIENCE_SECONDS = 120.0  # for the first rank to start


def main(marker: str, command: Sequence[str]) -> None:
    """Run the command, and exit with its exit code or signal."""
    if _may_be_remote(command):
        # A rank on another host that has not loaded decent-opt cannot say so, and this process cannot see it.
        print(
            "decent-opt: rank 0 will name the method in its first training step, unless the report is off. "
            f"Without that line, the job runs uncompressed. {_REMEDY}",
            file=sys.stderr,
        )
    try:
        code = _run(marker, command)
    except OSError as error:
        Path(marker).unlink(missing_ok=True)
        print(f"decent-opt: cannot start {command[0]}: {error.strerror}", file=sys.stderr)
        sys.exit(126)
    _forget_in_deepspeed_env()
    report_if_inactive(marker, command, code)
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    sys.exit(code if code >= 0 else 128 - code)  # A container's first process survives its own signals.


def report_if_inactive(marker: str, command: Sequence[str], code: int) -> None:
    """Remove the marker file, and print a message if it shows that ranks were missing or none has used decent-opt.

    Args:
        code: The command's exit code.
    """
    try:
        events = Path(marker).read_text("ascii").split()
    except FileNotFoundError:
        return
    Path(marker).unlink()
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
    if code == 0:
        print(f"decent-opt: never became active on this host, so nothing was compressed. {ADVICE}", file=sys.stderr)
    elif "rank" in events:
        print("decent-opt: was loaded on this host, but the command failed before it became active.", file=sys.stderr)
    else:
        print("decent-opt: the command failed, and decent-opt never became active on this host.", file=sys.stderr)


def _may_be_remote(command: Sequence[str]) -> bool:
    return any(os.path.basename(word) in _REMOTE_LAUNCHERS for word in command)


def _report_if_not_loaded(marker: str) -> None:
    with suppress(FileNotFoundError):
        if not Path(marker).read_text("ascii"):
            print(
                f"decent-opt: no rank on this host has loaded decent-opt after {_PATIENCE_SECONDS:g} s, so any that "
                f"trains here is not compressed. {_REMEDY}",
                file=sys.stderr,
            )


def _run(marker: str, command: Sequence[str]) -> int:
    """Run the command and forward signals to it. Return its exit code, or minus the signal that killed it."""
    keyboard = {signal.SIGINT, signal.SIGQUIT}
    awaited = keyboard | {signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD, signal.SIGALRM}
    signal.signal(signal.SIGCHLD, lambda *_: None)  # macOS discards a signal that has no handler.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    ignored_by_python = (signal.SIGPIPE, signal.SIGXFSZ)
    child = os.posix_spawnp(command[0], list(command), os.environ, setsigmask=mask, setsigdef=ignored_by_python)
    witness = _Witness()
    if not _may_be_remote(command):
        signal.setitimer(signal.ITIMER_REAL, _PATIENCE_SECONDS)
    while True:
        number = signal.sigwait(awaited)
        if number == signal.SIGCHLD:
            ended, status = os.waitpid(child, os.WNOHANG)
            if ended:
                witness.close()
                return os.waitstatus_to_exitcode(status)
        elif number == signal.SIGALRM:
            _report_if_not_loaded(marker)
        # The command gets the group's signals itself. At a second Ctrl-C, torchrun and srun kill their ranks.
        elif not (number in keyboard and witness.has_received(number)):
            os.kill(child, number)


class _Witness:
    """An idle child with blocked signals. It gets those that are sent to the process group, but not just to us."""

    def __init__(self) -> None:
        self._socket, other = socket.socketpair()
        self._pid = os.fork()
        if self._pid == 0:
            self._socket.close()
            with suppress(OSError):
                while asked := other.recv(1):  # It also ends if its parent is killed.
                    is_pending = asked[0] in signal.sigpending()
                    if is_pending:
                        signal.sigwait([asked[0]])
                    other.send(bytes([is_pending]))
            os._exit(0)
        other.close()

    def has_received(self, number: int) -> bool:
        """Return whether this signal has reached the child since the last call."""
        try:
            self._socket.send(bytes([number]))
            return self._socket.recv(1) == b"\1"
        except OSError:
            return False

    def close(self) -> None:
        """End the child."""
        self._socket.close()
        os.waitpid(self._pid, 0)


def _forget_in_deepspeed_env() -> None:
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
