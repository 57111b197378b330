"""What monitoring knows about this process, across all its models."""

from __future__ import annotations

import math
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn
from torch.optim import Optimizer

from decent_opt.monitoring.costs import Costs


@dataclass(frozen=True)
class Announcement:
    """A line that is held until its method has run."""

    line: str | None
    method: str
    report: object


@dataclass
class Process:
    """The fields are grouped by the module that maintains them. `Any` stands for one of that module's classes."""

    # the launcher's decision.py
    on_attach: Callable[[Any], None] | None = None  # sees each attachment before its adapter is installed

    # activity.py
    is_active: bool = False
    misses_ranks: bool = False
    marker_creator: int | None = None  # A process ID, because forked children inherit this object.
    served_optimizers: WeakSet[Optimizer] = field(default_factory=WeakSet)  # whose models the launcher leaves alone

    # announcements.py
    is_attached: bool = False
    has_started: bool = False
    has_warned: bool = False  # that nothing is compressed
    bypassed: list[object] = field(default_factory=list)  # the reports that such a warning stands for; None for any
    launcher_reason: str | None = None  # for the next report that starts
    announcements: list[Announcement] = field(default_factory=list)  # which no report has confirmed yet
    said: set[str] = field(default_factory=set)  # the keys of `say_once`
    paused: list[object] = field(default_factory=list)  # the reports of models that use the framework's collectives

    # steps.py and optimizer_steps.py
    counters: WeakSet[Any] = field(default_factory=WeakSet)  # those that follow torch's optimizers
    has_compiled_step: bool = False
    ddp_reports: WeakKeyDictionary[nn.Module, Any] = field(default_factory=WeakKeyDictionary)  # until an exchange
    first_steps: WeakKeyDictionary[Optimizer, Counter[int]] = field(default_factory=WeakKeyDictionary)

    # report.py and measurement.py
    has_recovery: bool = False  # whether a Trainer serves that option
    leader: Any = None  # the report that prints
    unrecorded: Costs = field(default_factory=Costs)  # of forward passes, which the next step of any model includes
    extra_traffic: Costs = field(default_factory=Costs)  # the sum of all traffic that no `RoundRecord` has
    training_thread: threading.Thread | None = None  # which has taken a step since a Ray actor's last summary
    call_summary_time: float = -math.inf
    host_bytes: int = 0  # that have left this host through decent-opt

    # job_times.py
    first_step_time: float | None = None
    start_seconds: float | None = None
    saves: int = 0
    save_seconds: float = 0.0
    is_saving: bool = False
    saves_full_state: bool = False
    has_save_advice: bool = False

    # job_sinks.py
    files: dict[str, Any] = field(default_factory=dict)  # by the switch's text, because scripts change directories
    models: WeakKeyDictionary[object, int] = field(default_factory=WeakKeyDictionary)
    numbers: Iterator[int] = field(default_factory=count)
    boards: dict[int, Any] = field(default_factory=dict)  # by the model's number
    has_board_failed: bool = False


process = Process()


def is_decentralized(optimizer: object) -> bool:
    """Return whether this is one of our optimizers or their classes, without importing them."""
    module = sys.modules.get("decent_opt.optim.decentralized")
    kind = optimizer if isinstance(optimizer, type) else type(optimizer)
    return module is not None and issubclass(kind, module.Decentralized)
