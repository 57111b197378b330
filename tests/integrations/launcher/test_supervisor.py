"""The launcher's parent process passes everything through, and reports a command that never used decent-opt."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from decent_opt.integrations._internal.launcher import supervisor

pytestmark = pytest.mark.timeout(60)

COUNT_SIGNALS = """
import signal, sys
number = int(sys.argv[1])
signal.pthread_sigmask(signal.SIG_BLOCK, [number])
print("ready", flush=True)
signal.sigwait([number])
sys.exit(40 if signal.sigtimedwait([number], 0.2) is None else 41)
"""


def start(folder: Path, *command: str, events: str = "", **options: Any) -> subprocess.Popen[str]:
    (folder / "marker").write_text(events, "ascii")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    words = [sys.executable, "-S", supervisor.__file__, str(folder / "marker"), *command]
    return subprocess.Popen(words, cwd=folder, text=True, **(pipes | options))


def test_streams_and_the_exit_code_pass_through(tmp_path: Path) -> None:
    process = start(tmp_path, "sh", "-c", "cat; echo error >&2; exit 7", events="active\n")
    assert process.communicate("input") == ("input", "error\n")
    assert process.returncode == 7
    assert not (tmp_path / "marker").exists()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGHUP], ids=lambda s: s.name)
def test_a_signal_reaches_the_command_once(tmp_path: Path, number: signal.Signals) -> None:
    with start(tmp_path, sys.executable, "-S", "-c", COUNT_SIGNALS, str(int(number))) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        process.send_signal(number)
        assert process.wait() == 40


def test_an_interrupt_of_the_process_group_reaches_the_command_once(tmp_path: Path) -> None:
    command = [sys.executable, "-S", "-c", COUNT_SIGNALS, str(int(signal.SIGINT))]
    with start(tmp_path, *command, start_new_session=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        # While the parent is stopped, the command takes the first signal, so that a second would not merge with it.
        time.sleep(0.2)
        process.send_signal(signal.SIGSTOP)
        os.killpg(process.pid, signal.SIGINT)
        time.sleep(0.05)
        process.send_signal(signal.SIGCONT)
        assert process.wait() == 40


def test_ctrl_c_reaches_the_command_once(tmp_path: Path) -> None:
    keyboard, terminal = os.openpty()
    (tmp_path / "marker").touch()
    # A session leader gets the first terminal that it opens as its controlling terminal.
    attach = "import os, sys; os.open(sys.argv[1], os.O_RDWR); os.execv(sys.argv[2], sys.argv[2:])"
    python = [sys.executable, "-S"]
    words = [*python, "-c", attach, os.ttyname(terminal), *python, supervisor.__file__, str(tmp_path / "marker")]
    words += [*python, "-c", COUNT_SIGNALS, str(int(signal.SIGINT))]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        os.write(keyboard, b"\x03")
        assert process.wait() == 40
    os.close(keyboard)
    os.close(terminal)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGPIPE], ids=lambda s: s.name)
def test_exits_with_signal_of_command(tmp_path: Path, number: signal.Signals) -> None:
    process = start(tmp_path, "sh", "-c", f"kill -{int(number)} $$")
    process.communicate()
    assert process.returncode == -number


@pytest.mark.parametrize(
    ("command", "events", "told"),
    [
        (["true"], "", "decent-opt: never became active on this host"),
        (["false"], "", "decent-opt: the command failed, and decent-opt never became active"),
        (["false"], "rank\n", "decent-opt: was loaded on this host, but the command failed"),
        (["false"], "rank\nmissing:2,3\n", "decent-opt: the job failed because ranks [2, 3] did not start under"),
        (["false"], "rank\nmissing:2,3\nmissing:\nactive\n", ""),  # They were only late.
        (["true"], "rank\nactive\nrank\n", ""),
        (["true", "/usr/bin/srun"], "rank\n", "decent-opt: never became active on this host"),
        (["true", "/usr/bin/srun"], "", ""),  # All ranks ran on other hosts.
    ],
)
def test_the_report_at_the_end(tmp_path: Path, command: list[str], events: str, told: str) -> None:
    _, errors = start(tmp_path, *command, events=events).communicate()
    if "/usr/bin/srun" in command:
        notice, _, errors = errors.partition("\n")
        assert "Without that line, the job runs uncompressed" in notice
    assert errors.startswith(told)
    assert errors.count("\n") == bool(told)


@pytest.mark.parametrize("events", ["", "rank\n"])
def test_a_job_that_does_not_load_us_is_reported_while_it_runs(tmp_path: Path, events: str) -> None:
    (tmp_path / "marker").write_text(events, "ascii")
    code = "import sys, supervisor; supervisor._PATIENCE_SECONDS = 0.001; supervisor.main(sys.argv[1], sys.argv[2:])"
    words = [sys.executable, "-S", "-c", code, str(tmp_path / "marker"), "sleep", "0.3"]
    done = subprocess.run(words, cwd=Path(supervisor.__file__).parent, capture_output=True, text=True, check=True)
    assert done.stderr.startswith("decent-opt: no rank on this host has loaded") == (not events)


def test_later_deepspeed_runs_are_not_patched(tmp_path: Path) -> None:
    (tmp_path / ".deepspeed_env").write_text("NCCL_DEBUG=INFO\nPYTHON_DECENT_OPT_MARKER=x\nA=1\n", "utf-8")
    start(tmp_path, "true").communicate()
    assert (tmp_path / ".deepspeed_env").read_text("utf-8") == "NCCL_DEBUG=INFO\nA=1\n"
