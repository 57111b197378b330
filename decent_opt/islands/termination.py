"""Finish the step and leave the run on SIGTERM, which is sent before preemption and by torchrun.

The signal is then passed to the previous handler, which by default ends the process.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType


class TerminationSignal:
    """Handles SIGTERM if constructed in the main thread, the only one to which Python delivers signals.

    Args:
        leave: Notifies the other islands. It must return quickly.
        at_once: Whether to also leave between steps. If False, the island leaves only at the end of a step.

    Attributes:
        received: Whether a signal has arrived and is still pending.
    """

    def __init__(self, leave: Callable[[], object], at_once: bool) -> None:
        self._leave, self._at_once, self._busy, self.received = leave, at_once, False, False
        self._frame: FrameType | None = None
        self._before: object = None
        if threading.current_thread() is threading.main_thread():
            self._before = signal.signal(signal.SIGTERM, self._receive)

    def begin_step(self) -> None:
        """Defer the signal until `end_step`."""
        self._busy = True

    def end_step(self) -> None:
        """Leave the run if a signal is pending."""
        self._busy = False
        if self.received:
            self._act()

    def forget(self) -> None:
        """Restore the previous signal handler."""
        if self._before is not None and signal.getsignal(signal.SIGTERM) == self._receive:
            signal.signal(signal.SIGTERM, self._before)  # type: ignore[arg-type]
        self._before = None

    def _receive(self, _: int, frame: FrameType | None) -> None:
        again, self.received, self._frame = self.received, True, frame
        # A step that has failed never ends, so a second signal does not wait for it.
        if again or (self._at_once and not self._busy):
            self._act()

    def _act(self) -> None:
        self.received, before = False, self._before
        self.forget()
        self._leave()
        if callable(before):
            before(signal.SIGTERM, self._frame)
        elif before == signal.SIG_DFL:
            os.kill(os.getpid(), signal.SIGTERM)
