"""A sink that writes records as TensorBoard scalars, using `torch.utils.tensorboard`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.monitoring.round_record import RoundRecord
from decent_opt.monitoring.sinks import checked_every


class TensorBoard:
    """Writes the scalars "decent_opt/<kind>/..." by training step.

    They are the MB sent and received, the ratio to an all-reduce, the seconds spent encoding, waiting, decoding and
    in collectives inside the host, and the distance to the average.

    Args:
        writer: A `SummaryWriter`, or a folder in which to create one (then call `close`). Give each rank its own.
        every: Write every N-th record of each kind. Writing a record reads its distance, which synchronizes with the
            accelerator.

    Raises:
        ConfigError: If `every` is invalid, or if a folder is given and tensorboard is not installed.
    """

    def __init__(self, writer: Any, every: int = 1) -> None:
        self._own = isinstance(writer, (str, Path))
        if self._own:
            try:
                from torch.utils.tensorboard import SummaryWriter
            except ImportError as error:
                raise ConfigError(
                    f"writing to the folder {str(writer)!r} requires the package tensorboard ({error}); "
                    'run `pip install "decent-opt[monitoring]"`'
                ) from None
            writer = SummaryWriter(str(writer))
        self.writer, self.every = writer, checked_every(every)
        self._seen: dict[str, int] = {}

    def __call__(self, record: RoundRecord) -> None:
        """Write a record."""
        seen = self._seen[record.kind] = self._seen.get(record.kind, 0) + 1
        if seen % self.every:
            return
        for name, value in record.scalars().items():
            self.writer.add_scalar(f"decent_opt/{record.kind}/{name}", value, record.step)

    def close(self) -> None:
        """Close the writer, if this sink created it."""
        if self._own:
            self.writer.close()
