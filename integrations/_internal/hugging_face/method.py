"""Ask `config/method.py` for the method of the Trainer or Accelerate, and verify that all ranks get the same.

A new run with a single shard group has no replicas that could take local steps. It gets the all-reduce, which then does
nothing. FSDP1 supports only the all-reduce and `sparse`.
"""

from __future__ import annotations

import json
import logging
from typing import TYPE_CHECKING, Any

from decent_opt.communication import agreement, control
from decent_opt.config import DecentConfig, Source
from decent_opt.config.method import SavedMethod, options_to_save, resolve_method
from decent_opt.config.method_rules import GENERAL_OPTIONS
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp1.options import check_options
from decent_opt.integrations._internal.hugging_face.layout import has_one_shard_group, is_fsdp1, load_options
from decent_opt.monitoring.process import is_decentralized

if TYPE_CHECKING:
    from accelerate import Accelerator

logger = logging.getLogger(__name__)

ALLREDUCE = "allreduce"


def allreduce_config(
    accelerator: Accelerator,
    source: Source,
    optimizer: object = None,
    saved: SavedMethod | None = None,
) -> DecentConfig | None:
    """Return the options of this run if it averages gradients, and None if it takes local steps.

    Args:
        source: The options of the script's call, which are merged with all other sources.
        optimizer: The optimizer or its class, if known. One of decent_opt's own has chosen the method already.
        saved: The method of the checkpoint that the run resumes from, if it is known.

    Raises:
        ConfigError: If the options are invalid, or name the all-reduce for a checkpoint of another method.
    """
    if is_fsdp1(accelerator) and is_decentralized(optimizer) and not isinstance(optimizer, type):
        raise ConfigError(
            f"optimizer must be a plain torch optimizer with FSDP1, got {type(optimizer).__name__}, which would treat "
            "the ranks' shards as replicas. Pass one such as torch.optim.AdamW."
        )
    config = _chosen_config(accelerator, source, optimizer, saved)
    if is_fsdp1(accelerator):
        config = None if config is None else config.for_shards()
        check_options(config)
    return config


def _chosen_config(
    accelerator: Accelerator, source: Source, optimizer: Any, saved: SavedMethod | None
) -> DecentConfig | None:
    is_own = is_decentralized(optimizer) and not isinstance(optimizer, type)
    if is_own and optimizer.allreduce_worker is not None and source is None:
        source = optimizer.allreduce_worker.config
    elif is_decentralized(optimizer):
        return None
    plugin = accelerator.state.deepspeed_plugin
    config = resolve_method(load_options(source, plugin), saved=saved).config
    return None if config.has_rounds else config


def agree_on_config(
    accelerator: Accelerator,
    source: Source,
    optimizer: object = None,
    saved: SavedMethod | None = None,
    timeout: float | None = None,
) -> DecentConfig | None:
    """Return `allreduce_config` after verifying that all ranks chose the same method. This is a collective call.

    Raises:
        ConfigError, Disagreement: On every rank, if the options of any rank are invalid or the methods differ.
    """
    with agreement(control(timeout)) as fingerprint:
        config = allreduce_config(accelerator, source, optimizer, saved)
        fingerprint["algorithm"] = "one with local steps" if config is None else repr(config.algorithm)
    resumes_local_steps = saved is not None and saved.has_rounds
    if config is None and not resumes_local_steps and has_one_shard_group(accelerator, source):
        given = load_options(source, accelerator.state.deepspeed_plugin).to_dict()
        shared = {name: value for name, value in given.items() if name in GENERAL_OPTIONS}
        return DecentConfig.load(shared, algorithm=ALLREDUCE).mark_merged()
    is_changed = saved is not None and not saved.has_rounds and (config is None or not saved.matches(config))
    if saved is not None and is_changed and accelerator.is_main_process:
        logger.warning(
            "%s was saved with %s, but continues with %s, as the options request.",
            saved.source,
            spell_method(DecentConfig(**saved.options)),
            "a method with local steps" if config is None else spell_method(config),
        )
    return config


def spell_method(config: DecentConfig) -> str:
    """Return the options of a method that averages gradients, for messages."""
    is_quantized = config.algorithm == ALLREDUCE and not config.lossless
    options = options_to_save(config) | ({"bits": config.bits} if is_quantized else {})
    return " and ".join(f"{name}={json.dumps(value)}" for name, value in options.items())
