"""Write every model's records and events where `--metrics` and `--tensorboard` say, for the whole job.

Unlike a monitor's own sinks, these are not pickled and never raise. Only rank 0 writes, so the hosts may share a file
system. The metrics file is never truncated, and each line is written at once, so a restarted job loses nothing.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch.distributed as dist

from decent_opt._exit import at_exit
from decent_opt.config.switches import Switch
from decent_opt.monitoring.announcements import say
from decent_opt.monitoring.process import process
from decent_opt.monitoring.round_record import RoundRecord
from decent_opt.monitoring.sinks import TensorBoard

_RANKS = ("RANK", "HOROVOD_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK")  # Horovod has no process group.


def export_record(record: RoundRecord, report: object) -> None:
    """Write a record of this report's model to the metrics file and to TensorBoard, if the job has selected them."""
    if is_wanted():  # Reading a record may synchronize with the GPU.
        write_event("record", {"model": model_number(report), **record.as_dict()})
    if Switch.TENSORBOARD.text and is_writing_rank() and not process.has_board_failed:
        try:
            _board_of(model_number(report))(record)
        except Exception as error:  # TensorBoard's file systems each have their own errors.
            _give_up(error)


def _board_of(model: int) -> TensorBoard:
    if model not in process.boards:
        folder = os.path.expanduser(Switch.TENSORBOARD.text)
        if "://" not in folder:  # The writer opens its file again for each event, and scripts change directories.
            folder = os.path.abspath(folder)
        process.boards[model] = TensorBoard(os.path.join(folder, f"model{model}") if model else folder)
    board: TensorBoard = process.boards[model]
    return board


def _give_up(error: Exception) -> None:
    if not process.has_board_failed:
        process.has_board_failed = True
        say(f"cannot write to TensorBoard in {Switch.TENSORBOARD.text}: {error}. Training continues without it.")


@at_exit
def _close_boards() -> None:
    # A writer whose thread has failed would wait forever for its queue.
    while process.boards and not process.has_board_failed:
        try:
            process.boards.popitem()[1].close()
        except Exception as error:
            _give_up(error)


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
    if report not in process.models:
        process.models[report] = next(process.numbers)
    return process.models[report]


def write_event(kind: str, values: Mapping[str, object]) -> None:
    """Append `{"event": kind, "time": seconds since 1970, **values}` on rank 0, if `--metrics` is set.

    JSON has no NaN and no infinity, so they become null.
    """
    if not is_wanted():
        return
    name = Switch.METRICS.text
    if name not in process.files:
        process.files[name] = _File(Path(os.path.abspath(os.path.expanduser(name))))
    event = {"event": kind, "time": round(time.time(), 3), **values}
    process.files[name].append(json.dumps(_finite(event), default=str))


def _finite(value: object) -> object:
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
