"""Choose between the quantized all-reduce and the methods with local steps, for the Trainer and Accelerate.

In order of precedence, the method is the one that the options name, the one that the resumed checkpoint was saved
with, or the caller's default. A new run with a single shard group has no replicas that could take local steps. It gets
the all-reduce, which then does nothing.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from decent_opt.communication import agreement, connect
from decent_opt.config import DecentConfig, Source
from decent_opt.config.fields import ALLREDUCE_OPTIONS
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCKS
from decent_opt.integrations._internal.hugging_face.layout import has_one_shard_group, load_options
from decent_opt.optim import Decentralized

if TYPE_CHECKING:
    from accelerate import Accelerator

logger = logging.getLogger(__name__)

ALLREDUCE = "allreduce"
_OPTIONS_OF_ALL_METHODS = ALLREDUCE_OPTIONS - {"algorithm", "bits"}


@dataclass(frozen=True)
class SavedMethod:
    """The method that a checkpoint was saved with.

    Attributes:
        folder: The checkpoint's folder.
        bits: The bits of the quantized all-reduce, or None for a method with local steps.
    """

    folder: str
    bits: int | None


def allreduce_config(
    accelerator: Accelerator,
    source: Source,
    optimizer: object = None,
    default: str | None = None,
    saved: SavedMethod | None = None,
) -> DecentConfig | None:
    """Return the options of the quantized all-reduce if it is the method of this run, and None otherwise.

    Args:
        source: The user's options. If None, the block in DeepSpeed's config is used, or else DECENT_OPT_CONFIG.
        optimizer: The optimizer or its class, if known. One of decent_opt's own has chosen the method already.
        default: "allreduce" if that is the method of a new run whose options do not name one.
        saved: The method of the checkpoint that the run resumes from, if it is known.

    Raises:
        ConfigError: If the options are invalid, or name the all-reduce for a checkpoint of another method.
    """
    if isinstance(optimizer, Decentralized) and optimizer.allreduce_worker is not None and source is None:
        source = optimizer.allreduce_worker.config
    elif issubclass(optimizer if isinstance(optimizer, type) else type(optimizer), Decentralized):
        return None
    plugin = accelerator.state.deepspeed_plugin
    if source is None and plugin is not None and BLOCKS in plugin.deepspeed_config:
        return None
    config = load_options(source, plugin)
    named = config.algorithm == ALLREDUCE
    if not named and not config.model_fields_set <= _OPTIONS_OF_ALL_METHODS:
        return None
    if saved is None:
        return DecentConfig.load(config, algorithm=ALLREDUCE) if named or default == ALLREDUCE else None
    if saved.bits is None:
        if named:
            raise ConfigError(
                f'algorithm must not be "allreduce" to resume from {saved.folder}, which was saved by a method with '
                "local steps. Remove algorithm and bits to continue with that method, or start a new run from the "
                "checkpoint's weights."
            )
        return None
    bits = config.bits if "bits" in config.model_fields_set else saved.bits
    return DecentConfig.load(config, algorithm=ALLREDUCE, bits=bits)


def agree_on_config(
    accelerator: Accelerator,
    source: Source,
    optimizer: object = None,
    default: str | None = None,
    saved: SavedMethod | None = None,
    timeout: float | None = None,
) -> DecentConfig | None:
    """Return `allreduce_config` after verifying that all ranks chose the same method. This is a collective call.

    Raises:
        ConfigError, Disagreement: On every rank, if the options of any rank are invalid or the methods differ.
    """
    with closing(connect(None, timeout)) as transport, agreement(transport) as fingerprint:
        config = allreduce_config(accelerator, source, optimizer, default, saved)
        fingerprint["algorithm"] = "one with local steps" if config is None else repr(ALLREDUCE)
    resumes_local_steps = saved is not None and saved.bits is None
    if config is None and not resumes_local_steps and has_one_shard_group(accelerator, source):
        given = load_options(source, accelerator.state.deepspeed_plugin).to_dict()
        shared = {name: value for name, value in given.items() if name in _OPTIONS_OF_ALL_METHODS}
        return DecentConfig.load(shared, algorithm=ALLREDUCE)
    bits = None if config is None else config.bits
    if saved is not None and saved.bits not in (None, bits) and accelerator.is_main_process:
        logger.warning(
            '%s was saved with algorithm="allreduce" and bits=%d, but continues with %s, as the options request.',
            saved.folder,
            saved.bits,
            "a method with local steps" if bits is None else f"bits={bits}",
        )
    return config
