"""Append events to the file that `--metrics` names, as one line of JSON each.

Only rank 0 writes, so the hosts may share a file system. The file is never truncated, and each line is written at
once, so a job that is killed and restarted loses nothing. A failure to write does not stop training.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from weakref import WeakKeyDictionary

import torch.distributed as dist

from decent_opt.config.switches import Switch
from decent_opt.monitoring.announcements import say

_RANKS = ("RANK", "HOROVOD_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK")  # Horovod has no process group.


@dataclass
class _File:
    path: Path
    is_prepared: bool = False
    has_warned: bool = False

    def append(self, line: str) -> None:
        try:
            if not self.is_prepared:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                line = f"\n{line}" if self._ends_in_partial_line() else line
            with self.path.open("ab") as file:
                file.write(f"{line}\n".encode())
            self.is_prepared = True
        except OSError as error:
            self.is_prepared = False
            if not self.has_warned:
                self.has_warned = True
                say(f"cannot write metrics to {self.path}: {error.strerror or error}. Training continues.")

    def _ends_in_partial_line(self) -> bool:
        """Return whether an earlier write was cut short, as on a full disk."""
        if not self.path.is_file() or self.path.stat().st_size == 0:
            return False
        with self.path.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read(1) != b"\n"


@dataclass
class _Process:
    files: dict[str, _File] = field(default_factory=dict)  # by the switch's text, because scripts change directories
    models: WeakKeyDictionary[object, int] = field(default_factory=WeakKeyDictionary)
    numbers: Iterator[int] = field(default_factory=count)


_process = _Process()


def is_writing_rank() -> bool:
    """Return whether this process is rank 0 of its job."""
    if dist.is_initialized():
        return dist.get_rank() == 0
    return next(filter(None, map(os.environ.get, _RANKS)), "0") == "0"


def is_wanted() -> bool:
    """Return whether `write_event` writes anything in this process."""
    return bool(Switch.METRICS.text) and is_writing_rank()


def model_number(report: object) -> int:
    """Return the number of this report's model. A process counts its models from 0, in the order of their events."""
    if report not in _process.models:
        _process.models[report] = next(_process.numbers)
    return _process.models[report]


def write_event(kind: str, values: Mapping[str, object]) -> None:
    """Append `{"event": kind, "time": seconds since 1970, **values}` on rank 0, if `--metrics` is set.

    JSON has no NaN and no infinity, so they become null.
    """
    if not is_wanted():
        return
    name = Switch.METRICS.text
    if name not in _process.files:
        _process.files[name] = _File(Path(os.path.abspath(os.path.expanduser(name))))
    event = {"event": kind, "time": round(time.time(), 3), **values}
    _process.files[name].append(json.dumps(_finite(event), default=str))


def _finite(value: object) -> object:
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
