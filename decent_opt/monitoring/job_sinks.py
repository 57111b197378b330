"""Send the records of every model to the sinks that `--metrics` and `--tensorboard` select for the whole job.

Unlike a monitor's own sinks, they run only on rank 0, are not pickled, and never raise.
"""

from __future__ import annotations

import atexit
import os

from decent_opt.config.switches import Switch
from decent_opt.monitoring import metrics_file
from decent_opt.monitoring.announcements import say
from decent_opt.monitoring.process import process
from decent_opt.monitoring.round_record import RoundRecord
from decent_opt.monitoring.tensorboard import TensorBoard


def export_record(record: RoundRecord, report: object) -> None:
    """Write a record of this report's model to the metrics file and to TensorBoard, if the job has selected them."""
    if metrics_file.is_wanted():  # Reading a record may synchronize with the GPU.
        metrics_file.write_event("record", {"model": metrics_file.model_number(report), **record.as_dict()})
    if Switch.TENSORBOARD.text and metrics_file.is_writing_rank() and not process.has_board_failed:
        try:
            _board_of(metrics_file.model_number(report))(record)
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


@atexit.register
def _close_boards() -> None:
    # A writer whose thread has failed would wait forever for its queue.
    while process.boards and not process.has_board_failed:
        try:
            process.boards.popitem()[1].close()
        except Exception as error:
            _give_up(error)
