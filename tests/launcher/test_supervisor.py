"""The command takes the launcher's place, and a watcher reports if it never used decent-opt."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from decent_opt._marker import MARKER
from decent_opt.launcher import supervisor
from decent_opt.launcher.environment import BOOTSTRAP

pytestmark = pytest.mark.timeout(60)

COUNT_SIGNALS = """
import signal, sys
number = int(sys.argv[1])
signal.pthread_sigmask(signal.SIG_BLOCK, [number])
print("ready", flush=True)
first = signal.sigtimedwait([number], 30)
# A forwarded signal has another sender than the test or the terminal.
assert first.si_pid in (int(sys.argv[2]), 0)
sys.exit(40 if signal.sigtimedwait([number], 0.05) is None else 41)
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


def processes_in(folder: Path) -> list[int]:
    """Return the processes that `start` has started in a folder, including those that have left their parent."""
    found = []
    for link in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (link / "cwd").readlink() == folder:
                found.append(int(link.name))
    return found


@pytest.mark.parametrize("target", ["command", "group", "every process"])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT", "SIGUSR1", "SIGHUP", "SIGALRM", "SIGRTMIN"])
def test_a_signal_reaches_the_command_once(tmp_path: Path, name: str, target: str) -> None:
    number = signal.Signals[name]
    command = [sys.executable, "-S", "-c", COUNT_SIGNALS, str(int(number)), str(os.getpid())]
    with start(tmp_path, *command, start_new_session=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        targets = {"command": [process.pid], "group": [-process.pid], "every process": processes_in(tmp_path)}
        for pid in targets[target]:
            os.kill(pid, number)
        _, errors = process.communicate()
    assert process.returncode == 40
    assert "never became active" in errors, "the watcher must survive the signal"


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_sigkill_ends_the_command_and_leaves_no_marker(tmp_path: Path, kill: Any) -> None:
    with start(tmp_path, "sh", "-c", "echo $$; exec sleep 30", start_new_session=True) as process:
        assert process.stdout is not None and int(process.stdout.readline()) == process.pid
        kill(process.pid, signal.SIGKILL)
        process.communicate(timeout=20)
    assert not (tmp_path / "marker").exists()


def test_the_command_inherits_only_the_callers_signal_settings(tmp_path: Path) -> None:
    def prepare() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])

    command = ["grep", "-E", "^(SigBlk|SigIgn|ShdPnd)", "/proc/self/status"]
    printed, _ = start(tmp_path, *command, preexec_fn=prepare).communicate()
    assert printed == subprocess.check_output(command, text=True, preexec_fn=prepare)


def test_the_watcher_is_not_a_child_of_the_command(tmp_path: Path) -> None:
    _, errors = start(tmp_path, sys.executable, "-S", "-c", "import os; os.waitpid(-1, os.WNOHANG)").communicate()
    assert "ChildProcessError" in errors


def test_the_watcher_does_not_hold_the_commands_output_open(tmp_path: Path) -> None:
    with start(tmp_path, "sh", "-c", "exec >&-; read line") as process:
        assert process.stdout is not None and process.stdout.read() == ""
        process.communicate("\n")


def test_a_containers_first_process_leaves_the_report_to_rank_0(tmp_path: Path) -> None:
    container = ["unshare", "--pid", "--fork", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], capture_output=True).returncode:
        pytest.skip("needs the permission to create a PID namespace")
    (tmp_path / "marker").touch()
    words = [*container, sys.executable, "-S", supervisor.__file__, "marker", "test", "!", "-e", "marker"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "rank 0 will name the method" in done.stderr


def test_a_command_that_cannot_start_is_reported_once(tmp_path: Path) -> None:
    process = start(tmp_path, "./marker")
    assert process.communicate()[1] == "decent-opt: cannot start ./marker: Permission denied\n"
    assert process.returncode == 126


def test_ctrl_c_reaches_the_command_once(tmp_path: Path) -> None:
    keyboard, terminal = os.openpty()
    (tmp_path / "marker").touch()
    # A session leader gets the first terminal that it opens as its controlling terminal.
    attach = "import os, sys; os.open(sys.argv[1], os.O_RDWR); os.execv(sys.argv[2], sys.argv[2:])"
    python = [sys.executable, "-S"]
    words = [*python, "-c", attach, os.ttyname(terminal), *python, supervisor.__file__, str(tmp_path / "marker")]
    words += [*python, "-c", COUNT_SIGNALS, str(int(signal.SIGINT)), "0"]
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
    ("command", "events", "messages"),
    [
        (["true"], "", "decent-opt: never became active on this host"),
        (["false"], "rank\n", "decent-opt: never became active on this host, although it was loaded. If the"),
        (["false"], "rank\nmissing:2,3\n", "decent-opt: the job failed because ranks [2, 3] did not start under"),
        (["false"], "rank\nmissing:2,3\nmissing:\nactive\n", ""),  # They were only late.
        (["true"], "rank\nactive\nrank\n", ""),
        (["true", "/usr/bin/srun"], "rank\n", "decent-opt: never became active on this host"),
        (["true", "/usr/bin/srun"], "", ""),  # All ranks ran on other hosts.
    ],
)
def test_the_report_at_the_end(tmp_path: Path, command: list[str], events: str, messages: str) -> None:
    _, errors = start(tmp_path, *command, events=events).communicate()
    if "/usr/bin/srun" in command:
        notice, _, errors = errors.partition("\n")
        assert "Without that line, the job runs uncompressed" in notice
    assert errors.startswith(messages)
    assert errors.count("\n") == bool(messages)


# It prepares for several of the watcher's looks. A mapped file of this name then stands for torch.
LOAD_TORCH = """
import mmap, sys, time
time.sleep(0.2)
with open(sys.argv[1], "w+b", buffering=0) as file:
    file.write(b"0")
    library = mmap.mmap(file.fileno(), 0)
deadline = time.monotonic() + float(sys.argv[2])
while time.monotonic() < deadline and not open("errors").read():
    time.sleep(0.02)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("events", "library", "variables", "is_reported"),
    [
        pytest.param("", "libtorch.so", {"PYTHONPATH": BOOTSTRAP}, False, id="tokenizing"),
        pytest.param("", "data", {"PYTHONPATH": "."}, False, id="downloading"),
        pytest.param("rank\n", "libtorch.so", {"PYTHONPATH": "."}, False, id="a rank's child"),
        pytest.param("", "libtorch.so", {"PYTHONPATH": "."}, True, id="overwritten path"),
        pytest.param("", "libtorch.so", {"PYTHONPATH": BOOTSTRAP, "LOCAL_RANK": "0"}, True, id="ignored path"),
    ],
)
@pytest.mark.parametrize("prelude", ["", "import os; vars(os).pop('pidfd_open', None); "], ids=["pidfd", "polling"])
def test_a_running_job_is_reported_only_if_it_has_torch_without_us(
    tmp_path: Path, events: str, library: str, variables: dict[str, str], is_reported: bool, prelude: str
) -> None:
    (tmp_path / "marker").write_text(events, "ascii")
    code = f"{prelude}import sys; sys.path.insert(0, {str(Path(supervisor.__file__).parent)!r}); import supervisor; "
    code += "supervisor._PATIENCE_SECONDS = 0.03; supervisor.main(sys.argv[1], sys.argv[2:])"
    child = [
        "sh",
        "-c",
        '"$@"; true',
        "sh",
        sys.executable,
        "-S",
        "-c",
        LOAD_TORCH,
        library,
        "30" if is_reported else "0.2",
    ]
    words = [sys.executable, "-S", "-c", code, "marker", *child]
    # The pipe keeps the test waiting for the watcher, and the file lets the child end once it has been reported.
    command = ["sh", "-c", ': > errors; "$@" 2>&1 | tee errors', "sh", *words]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, check=True)
    *earlier, last = done.stdout.splitlines()
    assert ["has loaded torch without decent-opt" in line for line in earlier] == [True] * is_reported
    assert "never became active" in last


def test_later_deepspeed_runs_are_not_patched(tmp_path: Path) -> None:
    (tmp_path / ".deepspeed_env").write_text("NCCL_DEBUG=INFO\nPYTHON_DECENT_OPT_MARKER=x\nA=1\n", "utf-8")
    start(tmp_path, "true").communicate()
    assert (tmp_path / ".deepspeed_env").read_text("utf-8") == "NCCL_DEBUG=INFO\nA=1\n"


def test_accelerate_cleans_deepspeeds_file_even_without_a_watcher(tmp_path: Path) -> None:
    (tmp_path / "accelerate").touch()
    (tmp_path / ".deepspeed_env").write_text(f"A=1\n{MARKER}=x\n", "utf-8")
    environment = os.environ | {"PYTHONPATH": BOOTSTRAP, MARKER: os.devnull}
    subprocess.run([sys.executable, "accelerate", "launch"], cwd=tmp_path, env=environment, check=True, timeout=60)
    assert (tmp_path / ".deepspeed_env").read_text("utf-8") == "A=1\n"


@pytest.mark.parametrize(("events", "code"), [("rank", None), ("rank", 0), ("rank", 1), ("", None), ("", 0)])
def test_pythonpath_is_blamed_only_if_no_rank_has_loaded_us(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], events: str, code: int | None
) -> None:
    (tmp_path / "marker").write_text(events, "ascii")
    supervisor.report_if_inactive(str(tmp_path / "marker"), ["torchrun"], code)
    assert ("PYTHONPATH" in capsys.readouterr().err) == (not events)
