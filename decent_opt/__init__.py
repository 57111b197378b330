"""Data-parallel training over slow networks for PyTorch."""

from decent_opt._extras import name_missing_extras
from decent_opt._moved import keep_old_names
from decent_opt._version import __version__
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError, DecentError, Disagreement, NotFinite, PeerLost
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks
from decent_opt.integrations._internal.launcher.enable import enable
from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
from decent_opt.integrations.dispatch import decentralize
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
    "quantized_hook",
]

name_missing_extras()
keep_old_names()
refuse_unread_blocks()
