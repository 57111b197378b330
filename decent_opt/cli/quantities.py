"""Parse command-line numbers with units: 250M, 2.5e8, 300ms, 10G, "100 Mbit/s"."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from decimal import Decimal

from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError


@dataclass(frozen=True)
class Quantity:
    """The values that an option accepts.

    Attributes:
        field: The option's name, without dashes.
        allowed: A description of valid values, for errors.
        units: The factor of each unit; "" allows a number without a unit.
        least, most: The inclusive bounds.
        whole: Whether the value must be an integer.
    """

    field: str
    allowed: str
    units: Mapping[str, float]
    least: float
    most: float
    whole: bool = False

    def read(self, text: str) -> float:
        """Return the value of `text` in the base unit.

        Raises:
            ConfigError: If it is not a number with a known unit, or is out of range.
        """
        found = _NUMBER_AND_UNIT.fullmatch(_without_separators(text.strip()))
        if found is not None and "gbit" in self.units:
            self._reject_bytes(text, float(found[1]), found[2])
        if found is not None and found[2].lower() in self.units:
            # With floats, 16.1 * 1e3 is not an integer.
            value = float(Decimal(found[1]) * Decimal(str(self.units[found[2].lower()])))
            if self.least <= value <= self.most and (value.is_integer() or not self.whole):
                return value
        raise ConfigError(f"--{self.field} must be {self.allowed}, got {short_repr(text)}")

    def _reject_bytes(self, text: str, number: float, unit: str) -> None:
        """Raise if a rate is in bytes. People often write a capital B for bits, so neither reading is safe."""
        if found := _BYTE_RATE.fullmatch(unit):
            prefix = found[1].lower()
            ratio = 8 * 1.024 ** ("kmgt".index(prefix) + 1) if found[2] else 8
            raise ConfigError(
                f"--{self.field} must be in bits, got {short_repr(text)}; "
                f"write {ratio * number:g}{prefix}bit, or {number:g}{prefix}bit if you meant bits"
            )


def _without_separators(text: str) -> str:
    """Remove the separators of thousands from a number without a unit. In "2,500 Gbit", the comma may be a point."""
    return re.sub("[,_]", "", text) if re.fullmatch(r"[1-9][0-9]{0,2}(?:[,_][0-9]{3})+", text) else text


_NUMBER_AND_UNIT = re.compile(
    r"((?:[0-9]{1,18}(?:\.[0-9]{0,18})?|\.[0-9]{1,18})(?:[eE][+-]?[0-9]{1,2})?) ?([A-Za-z/\u00b5\u03bc]*)"
)
_BYTE_RATE = re.compile(r"([kmgtKMGT])(i?)(?:B|[bB]ytes?)(?:/[sS]|/sec|ps)?")
_PREFIXES = {"k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
_PER_SECOND = ("", "ps", "/s", "/sec")
_RATES = {
    **{
        prefix + bit + per: factor
        for prefix, factor in _PREFIXES.items()
        for bit in ("", "b", "bit", "bits")
        for per in _PER_SECOND
        if bit or not per
    },
    **dict.fromkeys(("gbe", "ge", "gig", "gige", "gigabit"), 1e9),
    "megabit": 1e6,
}
_BYTES = {
    prefix + unit: base**power
    for power, prefix in enumerate("mgt", 2)
    for unit, base in (("", 1000), ("b", 1000), ("i", 1024), ("ib", 1024))
}
_SECONDS = {
    **dict.fromkeys(("", "s", "sec", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec"), 1e-3),
    **dict.fromkeys(("us", "usec", "\u00b5s", "\u03bcs"), 1e-6),
    "min": 60.0,
}

WORKERS = Quantity("workers", "an integer from 2 to 10**6", {"": 1}, 2, 1e6, whole=True)
HOSTS = Quantity("hosts", "an integer from 1 to 10**5", {"": 1}, 1, 1e5, whole=True)
GPUS = Quantity("gpus-per-host", "an integer from 1 to 1024", {"": 1}, 1, 1024, whole=True)
STEPS = Quantity(
    "steps", "an integer from 10 to 10**9, such as 10000 or 300K", {"": 1, "k": 1e3, "m": 1e6}, 10, 1e9, whole=True
)
MEMORY = Quantity("memory", "a size from 1mb to 1000tb, such as 80gb", _BYTES, 1e6, 1e15)
HOST_MEMORY = Quantity("host-memory", "a size from 1mb to 1000tb, such as 512gb", _BYTES, 1e6, 1e15)
LEARNING_RATE = Quantity("learning-rate", "a number from 1e-12 to 10, such as 2e-5", {"": 1}, 1e-12, 10)
WEIGHT_RMS = Quantity("weight-rms", "a number from 1e-6 to 100, such as 0.02", {"": 1}, 1e-6, 100)
ACTIVATIONS = Quantity("activations", "0 or a size up to 1000tb, such as 20gb", {"": 1, **_BYTES}, 0, 1e15)
INSIDE = Quantity(
    "inside",
    "nvlink, pcie or a rate from 1mbit to 100000gbit",
    _RATES,
    1e6,
    1e14,
)
PARAMETERS = Quantity(
    "parameters",
    "a number from 1 to 10**15, such as 2.5e8, 250M or 7B",
    {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12},
    1,
    1e15,
)
STEP = Quantity("step", "a time from 10us to 10**6 seconds, such as 0.25 or 250ms", _SECONDS, 1e-5, 1e6)
BANDWIDTH = Quantity(
    "bandwidth",
    "local or a rate from 1kbit to 10000gbit",
    _RATES,
    1e3,
    1e13,
)
_COUNTS = {"": 1, "k": 1e3, "m": 1e6}
TOKENS = Quantity("tokens", "a number from 1 to 10**10, such as 65536 or 1M", _COUNTS, 1, 1e10)
MICRO_BATCH = Quantity("micro-batch", "a number of tokens from 1 to 10**8, such as 4096", _COUNTS, 1, 1e8)
LORA = Quantity("lora", "a rank from 1 to 4096", {"": 1}, 1, 4096, whole=True)
QLORA = replace(LORA, field="qlora")
LATENCY = Quantity("latency", "a time from 0 to 60 seconds, such as 0.5ms", _SECONDS, 0, 60)
