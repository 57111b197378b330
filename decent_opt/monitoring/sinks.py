"""The JSON Lines sink, and helpers for sinks. A sink is any callable that takes a `RoundRecord`."""

from __future__ import annotations

import json
from pathlib import Path

from decent_opt.errors import ConfigError
from decent_opt.monitoring.round_record import RoundRecord


class JsonLines:
    """Appends each record to a file as one line of JSON.

        optimizer = PDSGDM(model.parameters(), lr=0.1, sinks=[JsonLines(f"rounds.{rank}.jsonl")])

    Args:
        path: The output file. Give each rank its own, as in the example. Missing folders are created.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        self.path.parent.mkdir(parents=True, exist_ok=True)

    def __call__(self, record: RoundRecord) -> None:
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record.as_dict()) + "\n")


def checked_every(every: int) -> int:
    """Return `every` if it is a positive integer, or raise `ConfigError`."""
    if isinstance(every, bool) or not isinstance(every, int) or every < 1:
        raise ConfigError(f"every must be an integer >= 1, got {every!r}")
    return every
