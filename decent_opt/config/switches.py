"""The flags of `decent-opt run` that belong to one job, and so are neither options of a method nor saved with a run.

Each is also an environment variable, such as DECENT_OPT_COMPARE=1, which is how a script that calls `enable()` gets it.
"""

from __future__ import annotations

import os
from enum import Enum
from urllib.parse import quote, unquote_to_bytes

from decent_opt import _debug
from decent_opt.config.layers import first_process_layer
from decent_opt.config.sources import OFF
from decent_opt.errors import ConfigError

MEET = "DECENT_OPT_MEET"  # The variable with the address of an elastic run.
_OFF = ("", "0", "false", "no", "off")


class Switch(Enum):
    """A flag of the launcher, by the name of its environment variable."""

    DISABLE = "DECENT_OPT_DISABLE"
    REQUIRE = "DECENT_OPT_REQUIRE"
    COMPARE = "DECENT_OPT_COMPARE"
    METRICS = "DECENT_OPT_METRICS"
    TENSORBOARD = "DECENT_OPT_TENSORBOARD"
    DEBUG = _debug.VARIABLE

    @property
    def flag(self) -> str:
        """The switch as it is written on the command line."""
        return f"--{self.name.lower()}"

    @property
    def is_exported(self) -> bool:
        """Whether a launcher has set the switch."""
        return self._exported in os.environ

    @property
    def text(self) -> str:
        """The value that the launcher has exported, or else that of the user's variable. Empty if it is unset."""
        return os.fsdecode(unquote_to_bytes(os.environ.get(self._exported, ""))) or os.environ.get(self.value, "")

    @property
    def is_on(self) -> bool:
        """Whether a switch without an argument is set. Raises `ConfigError` if its value is not a boolean."""
        word = self.text.strip().lower()
        if word not in _debug.ON + _OFF:
            raise ConfigError(f"{self.value} must be 1 or 0, got {self.text!r}.")
        return word in _debug.ON

    def export(self, text: str = "1") -> None:
        """Set the switch for this process and its children."""
        os.environ[self._exported] = quote(os.fsencode(text))  # Launchers paste the value into shell commands.

    @property
    def _exported(self) -> str:
        return f"PYTHON_{self.value}"  # DeepSpeed forwards only such variables to other hosts.


def raise_if_required(fact: str) -> None:
    """Raise `ConfigError` under `--require`, in place of a warning that gradients are not compressed."""
    if Switch.REQUIRE.is_on:
        raise ConfigError(f"--require needs compressed gradients, but {fact}")


def why_off() -> str | None:
    """Return the setting that turns decent-opt off in this process, as the user wrote it, or None if it is on."""
    if Switch.DISABLE.is_on:
        return "the launcher" if Switch.DISABLE.is_exported else f"{Switch.DISABLE.value}={Switch.DISABLE.text}"
    layer = first_process_layer()
    return layer.name if layer is not None and layer.source == OFF else None


def check_not_elastic(framework: str) -> None:
    """Raise `ConfigError` if `DECENT_OPT_MEET` is set, for a framework that does not support islands yet."""
    if address := os.environ.get(MEET):
        raise ConfigError(
            f"{MEET} must be unset with {framework}, which does not support islands yet, got {address!r}. Use "
            "decentralize() from decent_opt.integrations.ddp or initialize() from decent_opt.integrations.deepspeed."
        )
