"""The flags of `decent-opt run` that belong to one job, and so are neither options of a method nor saved with a run.

Each is also an environment variable, such as DECENT_OPT_COMPARE=1, which is how a script that calls `enable()` gets it.
"""

from __future__ import annotations

import os
from enum import Enum

from decent_opt.errors import ConfigError

_ON = ("1", "true", "yes", "on")
_OFF = ("", "0", "false", "no", "off")


class Switch(Enum):
    """A flag of the launcher, by the name of its environment variable."""

    DISABLE = "DECENT_OPT_DISABLE"
    REQUIRE = "DECENT_OPT_REQUIRE"
    COMPARE = "DECENT_OPT_COMPARE"
    METRICS = "DECENT_OPT_METRICS"
    TENSORBOARD = "DECENT_OPT_TENSORBOARD"

    @property
    def text(self) -> str:
        """The value that the launcher has exported, or else that of the user's variable. Empty if it is unset."""
        return os.environ.get(self._exported) or os.environ.get(self.value, "")

    @property
    def is_on(self) -> bool:
        """Whether a switch without an argument is set. Raises `ConfigError` if its value is not a boolean."""
        word = self.text.strip().lower()
        if word not in _ON + _OFF:
            raise ConfigError(f"{self.value} must be 1 or 0, got {self.text!r}.")
        return word in _ON

    def export(self, text: str = "1") -> None:
        """Set the switch for this process and its children."""
        os.environ[self._exported] = text

    @property
    def _exported(self) -> str:
        return f"PYTHON_{self.value}"  # DeepSpeed forwards only such variables to other hosts.
