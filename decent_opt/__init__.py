"""Data-parallel training over slow networks for PyTorch."""

import os
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from decent_opt._upgrades import resolve_pickled_names
from decent_opt._version import __version__
from decent_opt._warnings import name_package_in_warnings
from decent_opt.errors import ConfigError, DecentError, Disagreement, NotFinite, PeerLost
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks

if TYPE_CHECKING:
    from decent_opt.config import DecentConfig
    from decent_opt.integrations.ddp import GossipState, gossip_hook
    from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
    from decent_opt.integrations.dispatch import decentralize
    from decent_opt.launcher.enable import enable
    from decent_opt.monitoring import JsonLines, Monitor, RoundRecord
    from decent_opt.optim import CPDSGDM, IASGD, ISAGA, PDSGDM, AsynchronousISGD, Decentralized, LocalAdamW

__all__ = [
    "CPDSGDM",
    "IASGD",
    "ISAGA",
    "PDSGDM",
    "AsynchronousISGD",
    "ConfigError",
    "DecentConfig",
    "DecentError",
    "Decentralized",
    "Disagreement",
    "GossipState",
    "JsonLines",
    "LocalAdamW",
    "Monitor",
    "NotFinite",
    "PeerLost",
    "QuantizedState",
    "RoundRecord",
    "__version__",
    "decentralize",
    "enable",
    "gossip_hook",
    "quantized_hook",
]

# These are imported on first use, so that a process loads only the methods that it runs.
_LAZY_NAMES = {
    "config": ["DecentConfig"],
    "launcher.enable": ["enable"],
    "integrations.ddp": ["GossipState", "gossip_hook"],
    "integrations.ddp_quantized": ["QuantizedState", "quantized_hook"],
    "integrations.dispatch": ["decentralize"],
    "monitoring": ["JsonLines", "Monitor", "RoundRecord"],
    "optim": ["CPDSGDM", "IASGD", "ISAGA", "PDSGDM", "AsynchronousISGD", "Decentralized", "LocalAdamW"],
}

if not TYPE_CHECKING:  # Type checkers would accept any name.

    def __getattr__(name: str) -> object:
        for module, names in _LAZY_NAMES.items():
            if name in names:
                return globals().setdefault(name, getattr(import_module(f"{__name__}.{module}"), name))
        if name.isidentifier() and not name.startswith("_") and find_spec(f"{__name__}.{name}"):
            return import_module(f"{__name__}.{name}")  # as in `decent_opt.checkpoint.save(...)`
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


resolve_pickled_names()
name_package_in_warnings()
refuse_unread_blocks()
if "PYTHON_DECENT_OPT_MARKER" in os.environ:
    import_module("torch")  # Under `decent-opt run`, this import activates the launcher, which waits for torch.
