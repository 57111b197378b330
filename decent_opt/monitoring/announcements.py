"""What a process has told its user about its methods, across all its models.

No method is named before it has run, so the launcher's lines are held here until a `RunReport` confirms them.
"""

from __future__ import annotations

import os
import sys

from decent_opt.config.layers import Priority, process_layers
from decent_opt.monitoring.activity import ENABLED, UNDER_LAUNCHER, is_ray_worker
from decent_opt.monitoring.process import Announcement, process
from decent_opt.monitoring.usage import Usage, has_command_config

VARIABLE = "DECENT_OPT_REPORT"


def is_enabled() -> bool:
    """Return whether the environment allows the report."""
    return os.environ.get(VARIABLE, "").strip().lower() not in ("0", "false", "no", "off")


def with_details(headline: str, *details: str) -> str:
    """Return one message that has each detail on an indented line of its own."""
    return "\n  ".join([headline, *details])


def say(sentence: str) -> None:
    """Print a message to stderr. It bypasses `logging`, which hides information unless the program configures it."""
    print(f"decent-opt: {sentence}", file=sys.stderr, flush=True)


def say_once(sentence: str, key: str | None = None) -> None:
    """Print a line unless this process has printed one with the same key, which defaults to the line itself."""
    key = key or sentence
    if key not in process.said:
        process.said.add(key)
        say(sentence)


def introduced_by_launcher(reason: str) -> None:
    """Note that `decent-opt run` has named the method of the run that starts next, and why it has that method."""
    process.launcher_reason = reason


def announce_when_counted(line: str | None, method: str, report: object) -> None:
    """Hold the launcher's line until its method has run.

    Args:
        line: None if the report is silenced. The user is still warned if the method does not run.
        report: The one that must confirm it. Otherwise any can.
    """
    if (held := Announcement(line, method, report)) not in process.announcements:
        process.announcements.append(held)


def confirm(report: object, method: str) -> None:
    """Print the lines that were held for a report whose method has run, and drop those that name another method."""
    for line in take_lines(report, method):
        say(line)
    if process.bypassed and (report in process.bypassed or None in process.bypassed):
        scope = "to earlier steps" if report in process.bypassed else "to earlier steps, or to another model"
        process.bypassed = [other for other in process.bypassed if other not in (None, report)]
        say(f"gradients now pass through decent-opt. The earlier warning applies only {scope}.")


def take_lines(report: object, method: str) -> list[str]:
    """Return the lines that `confirm` would print, which are then no longer held."""
    own = [held for held in process.announcements if held.report in (None, report) and held.method == method]
    withdraw(report)
    return [held.line for held in own if held.line is not None]


def withdraw(report: object) -> None:
    """Drop the lines that this report could confirm."""
    process.announcements = [held for held in process.announcements if held.report not in (None, report)]


def note_attached() -> None:
    """Record that a method is attached whose report this process prints."""
    process.is_attached = True


def note_started() -> None:
    """Record that a method has run whose report this process prints."""
    process.has_started = True


def note_paused(report: object) -> None:
    """Record that the gradients of this report's model bypass its method on purpose."""
    if report not in process.paused:
        process.paused.append(report)


def note_pause_ended(report: object) -> None:
    """Undo `note_paused`, if it was called for this report."""
    if report in process.paused:
        process.paused.remove(report)


def is_paused() -> bool:
    """Return whether any report of this process is paused."""
    return bool(process.paused)


def is_awaiting_gradients() -> bool:
    """Return whether the launcher has attached a method, and the user has not yet been told whether any has run."""
    return bool(process.announcements) and not process.has_started and not process.has_warned


def may_be_bypassed() -> bool:
    """Return whether a method is attached, with or without the launcher, and none has run or been warned about."""
    if process.has_started or process.has_warned or is_paused():
        return False
    return process.is_attached or is_awaiting_gradients()


def warn_nothing_compressed(sentence: str, report: object = None) -> None:
    """Say that gradients bypass the method, even if the report is silenced. `confirm` takes it back if that ends.

    Args:
        report: That of the model, if the warning is about one.
    """
    process.has_warned = True
    process.bypassed.append(report)
    say(sentence)


def launcher_usage() -> Usage:
    """Return how the user of an unmodified training loop passes options."""
    if ENABLED not in os.environ or has_command_config():
        return Usage.LAUNCHER
    own = next((layer.name for layer in process_layers() if layer.priority is Priority.ENABLE), None)
    if own is None and os.environ[ENABLED] == UNDER_LAUNCHER:
        return Usage.LAUNCHER
    if own is not None and own.startswith("--decent_opt "):  # A recipe names the source that its user has typed.
        return Usage.FLAG
    if own is not None and own.startswith("decent_opt in "):
        return Usage.JOB_FILE
    return Usage.RAY if is_ray_worker() else Usage.ENABLE
