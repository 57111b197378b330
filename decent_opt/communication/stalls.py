"""Explain a long wait for other ranks: who is missing, what is awaited, when the wait fails, and what to do.

The peer that a rank waits for may itself wait for another. So all ranks that have waited for a while sign a list in
torch's store at regular intervals, and those that do not are missing. Only the lowest waiting rank warns, each time
that the wait has doubled. Once a wait has ended by itself, as after an evaluation, similar ones are not reported.

With NCCL the host only launches a transfer, and waits later in code that is not ours. An event is therefore recorded
after each transfer, and a thread queries it if no further transfer follows. Neither synchronizes the host.
"""

from __future__ import annotations

import ctypes
import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import torch
import torch.distributed as dist

from decent_opt.communication.network_interface import first_machine
from decent_opt.communication.watchdog import cancel_alarm, set_alarm
from decent_opt.monitoring.wording import format_ranks

logger = logging.getLogger(__name__)

_KEY = "decent_opt waiting ranks"
_BEATS = 6  # signatures per `warn_after`
_SILENT_BEATS = 2  # A wait this short costs no thread and no message.
_WINDOW = 2  # A rank is waiting if it has signed within this many beats.
_TOLERANCE = 1.5  # times the length of a wait that has ended by itself
_MAX_HOSTS = 3  # named in one warning
_RELAXED_CAPTURE_MODE = 2  # CU_STREAM_CAPTURE_MODE_RELAXED
_HELP = 'See "Hangs" in docs/troubleshooting.md.'
_IF_MISSING = "Unless it is busy loading, evaluating or saving, read that host's log and run `py-spy dump` there."
_IF_ALL_WAIT = "The network is slow or down, or the ranks are in different collectives."

_hosts: dict[int, str] = {}  # the host of each global rank that this process has connected to


@dataclass(eq=False)
class Wait:
    """One wait for other ranks.

    Attributes:
        awaited: What the rank waits for, such as "gradients".
        peers: The global ranks that it waits for directly.
        timeout: The seconds from `renewed` until the wait fails.
        advice: Replaces the usual remedy.
        is_complete: For a transfer that a GPU waits for, asks whether it has finished.
    """

    watcher: Watcher
    awaited: str
    peers: Sequence[int]
    timeout: float
    advice: str | None = None
    is_complete: Callable[[], bool] | None = None
    began: float = field(default_factory=time.monotonic)
    renewed: float = field(default_factory=time.monotonic)
    has_ended: bool = False
    has_failed: bool = False


class Watcher:
    """Watches the waits of one transport.

    Args:
        rank, members: The global ranks of this process and of the transport.
        warn_after: Seconds until the first warning.
        store: Replaces torch's store, for members that have lost the other ranks of the world.
    """

    def __init__(self, rank: int, members: Sequence[int], warn_after: float, store: dist.Store | None = None) -> None:
        self.rank = rank
        self.members = members
        self.warn_after = warn_after
        self.store = store
        self._events: dict[torch.device, torch.cuda.Event] = {}
        self._transfer: Wait | None = None

    @property
    def delay(self) -> float:
        """The seconds after which a wait must be passed to `follow`."""
        return self.warn_after * _SILENT_BEATS / _BEATS

    def watch_stream(self, device: torch.device, awaited: str, peers: Sequence[int], timeout: float) -> None:
        """Watch the transfer that the current stream has just been made to wait for, instead of the previous one."""
        if device.type != "cuda" or torch.cuda.is_current_stream_capturing():
            return
        if device not in self._events:
            self._events[device] = torch.cuda.Event()
        event = self._events[device]
        event.record(torch.cuda.current_stream(device))
        if self._transfer is not None:
            self._transfer.has_ended = True
        self._transfer = Wait(self, awaited, peers, timeout, is_complete=partial(_query, event, device))
        set_alarm(self, self.delay, partial(follow, self._transfer))

    def close(self) -> None:
        """Stop watching the GPU, and release the store."""
        cancel_alarm(self)
        if self._transfer is not None:
            self._transfer.has_ended = True
        self._transfer = self.store = None


def follow(wait: Wait) -> None:
    """Report on a wait until it ends. This returns at once."""
    if not _is_over(wait):
        _monitor.add(wait)


def note_hosts(hosts: Mapping[int, str]) -> None:
    """Record the host names of global ranks, which cannot be asked once they are missing."""
    _hosts.update(hosts)


def locate(ranks: Iterable[int]) -> str:
    """Name global ranks with their hosts, beginning with the host that has most of them."""
    by_host: dict[str | None, list[int]] = {}
    for rank in sorted(ranks):
        by_host.setdefault(_hosts.get(rank), []).append(rank)
    ordered = sorted(by_host.items(), key=lambda item: -len(item[1]))
    parts = [format_ranks(own) + (f" on {host}" if host else "") for host, own in ordered[:_MAX_HOSTS]]
    if rest := sum(len(own) for _, own in ordered[_MAX_HOSTS:]):
        parts.append(f"{rest} more on other hosts")
    return " and ".join(parts)


def sign(store: dist.Store, rank: int) -> set[int]:
    """Add this rank to the list of waiting ranks, and return those that have signed it recently.

    The list is in order of arrival, so this rank's earlier entries tell the time, and the hosts' clocks may differ.
    """
    store.append(_KEY, f"{rank} ")  # type: ignore[attr-defined]
    text = store.get(_KEY).decode()
    entries = [int(word) for word in text.split()]
    own = [index for index, entry in enumerate(entries) if entry == rank]
    if len(own) > 4 * _WINDOW:
        store.compare_set(_KEY, text, "".join(f"{entry} " for entry in entries[own[-2 * _WINDOW - 1] :]))
    return set(entries[own[-_WINDOW - 1 :][0] :])


def warning(wait: Wait, waiting: Collection[int] | None, now: float) -> str | None:
    """Return the warning about a wait, or None if it is another rank's turn.

    Args:
        waiting: The ranks that are waiting too, or None if the store does not answer.
    """
    watcher = wait.watcher
    remedy = _IF_MISSING
    if waiting is None:
        # One rank per host warns. Rank 0 does not count, because it may be the store's process.
        if any(0 < rank < watcher.rank and host == _hosts.get(watcher.rank) for rank, host in list(_hosts.items())):
            return None
        peers = locate(set(wait.peers) - {watcher.rank})
        where = "" if watcher.store else f" on {first_machine()}"
        cause = f"It waits for {peers}, but the job's store{where} does not answer either, so check its host first."
    elif min(waiting) < watcher.rank:
        return None
    elif missing := _involved(watcher).difference(waiting):
        cause = f"Missing: {locate(missing)}."
    else:
        cause = "All other ranks are waiting too."
        remedy = _IF_ALL_WAIT
    who = f"rank {watcher.rank}"
    end = "The wait fails"
    if wait.is_complete is not None:
        who = f"the GPU of {who}"
        end = "NCCL's watchdog ends the job"
    left = max(0.0, wait.renewed + wait.timeout - now)
    return (
        f"decent-opt: {who} has waited {now - wait.began:.0f} s for {wait.awaited}. {cause} {end} within {left:.0f} s "
        f"(the timeout is {wait.timeout:g} s). {wait.advice or remedy} {_HELP}"
    )


def _involved(watcher: Watcher) -> set[int]:
    """Return the ranks that may be the cause, which need not belong to the transport that waits."""
    if watcher.store is not None or not dist.is_initialized():
        return set(watcher.members)
    return {*watcher.members, *(rank for rank in list(_hosts) if rank < dist.get_world_size())}


def _query(event: torch.cuda.Event, device: torch.device) -> bool:
    # In the default mode, a query from any thread would invalidate a CUDA graph that the script is capturing.
    with suppress(OSError, AttributeError):
        ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_RELAXED_CAPTURE_MODE)))
    try:
        with torch.cuda.device(device):  # A new thread would otherwise create a context on device 0.
            return event.query()
    except RuntimeError:  # The training thread reports a CUDA error.
        return True


def _is_over(wait: Wait) -> bool:
    return wait.has_ended or (wait.is_complete is not None and wait.is_complete())


class _Monitor:
    """The long waits of this process. While there are any, one thread reports on the oldest and one signs the list."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._waits: list[Wait] = []
        self._signer: threading.Thread | None = None
        self._waiting: tuple[float, set[int] | None] = (0.0, None)  # with the time of the store's answer
        self._tolerated: dict[str, float] = {}  # seconds, by what is awaited

    def add(self, wait: Wait) -> None:
        with self._lock:
            self._waits.append(wait)
            if len(self._waits) == 1:
                threading.Thread(target=self._serve, daemon=True, name="decent_opt stall").start()

    def _serve(self) -> None:
        while True:
            wait = min(self._waits, key=lambda wait: wait.began)
            self._report(wait)
            with self._lock:
                self._waits.remove(wait)
                if not self._waits:
                    return

    def _report(self, wait: Wait) -> None:
        """Warn until the wait is over."""
        watcher = wait.watcher
        beat = watcher.warn_after / _BEATS
        kind = wait.awaited.rstrip("0123456789")  # without the number of the round
        due = max(watcher.warn_after, min(self._tolerated.get(kind, 0.0), wait.timeout / 2))
        beats = 0
        has_warned = False
        while not _is_over(wait):
            now = time.monotonic()
            if now - wait.began >= due and beats > _WINDOW:
                answered, waiting = self._waiting
                if line := warning(wait, waiting if now - answered < (_WINDOW + 1) * beat else None, now):
                    logger.warning(line)
                    has_warned = True
                due = max(2 * due, now - wait.began + watcher.warn_after / 2)
            # A store whose host is frozen never answers, so it is called from another thread.
            if self._signer is None or not self._signer.is_alive():
                self._signer = threading.Thread(target=self._sign, args=(watcher,), daemon=True)
                self._signer.start()
            beats += 1
            time.sleep(beat)
        seconds = time.monotonic() - wait.began
        if beats and not wait.has_failed and time.monotonic() < wait.renewed + wait.timeout:
            self._tolerated[kind] = max(self._tolerated.get(kind, 0.0), _TOLERANCE * seconds)
            if has_warned:
                logger.warning(
                    "decent-opt: rank %d no longer waits for %s. Similar waits are now reported only after %.0f s.",
                    watcher.rank,
                    wait.awaited,
                    max(watcher.warn_after, min(self._tolerated[kind], wait.timeout / 2)),
                )

    def _sign(self, watcher: Watcher) -> None:
        waiting = None
        with suppress(RuntimeError, ValueError):  # The store or the world is gone.
            waiting = sign(watcher.store or dist.distributed_c10d._get_default_store(), watcher.rank)
        self._waiting = time.monotonic(), waiting


_monitor = _Monitor()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_monitor.reset)  # a forked child has no thread and may inherit a held lock
