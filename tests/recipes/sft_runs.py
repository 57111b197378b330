"""Sample data for supervised fine-tuning, and a reader for the Trainer's log."""

from __future__ import annotations

import json
from pathlib import Path

from tests.recipes.toys import pairs

ALPACA = [{"instruction": english, "input": "", "output": french} for english, french in pairs(64, 1)]


def last_log(folder: Path, key: str) -> float:
    history = json.loads((folder / "trainer_state.json").read_text("utf-8"))["log_history"]
    return next(entry[key] for entry in reversed(history) if key in entry)
