"""Hugging Face Accelerate integration: use `prepare` as a replacement for `accelerator.prepare`.

    model, optimizer, loader = prepare(accelerator, model, optimizer, loader, config="decent.yaml")

With the default method everything works as in plain Accelerate, and ZeRO and FSDP keep their sharding. With local
steps, gradients stay local, `optimizer.step()` synchronizes the parameters, and `save_state` writes the averaged model
and each rank's own state. A sharded model then gets one replica per host. Trackers receive the `decent/` metrics, and
`load_state` resumes from each rank's state.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from accelerate import Accelerator, DistributedType
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn

from decent_opt._patching import in_integration
from decent_opt.config import Source
from decent_opt.config.method import SavedMethod, resumes_from_average
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine
from decent_opt.integrations._internal.deepspeed.saved_files import keep_averaging
from decent_opt.integrations._internal.hugging_face.accelerate_allreduce import prepare_allreduce
from decent_opt.integrations._internal.hugging_face.accelerate_local_steps import (
    attach_local_steps,
    only_pair,
    prepare_local_steps,
)
from decent_opt.integrations._internal.hugging_face.accelerate_resume import keeps_averaging, prepare_resumably
from decent_opt.integrations._internal.hugging_face.allreduce import unwrap_optimizer, wrapper_of
from decent_opt.integrations._internal.hugging_face.checks import check_accelerator
from decent_opt.integrations._internal.hugging_face.layout import choose_sharding
from decent_opt.integrations._internal.hugging_face.method import agree_on_config
from decent_opt.integrations._internal.hugging_face.resume_check import fetch_before_loading
from decent_opt.integrations._internal.hugging_face.save_ids import label_saves
from decent_opt.integrations._internal.hugging_face.saving import Saving, give_up_together
from decent_opt.integrations._internal.hugging_face.sharding import (
    options_before_agreement,
    prepare_for_sharding,
    preparing_by_host,
)
from decent_opt.optim import Decentralized

__all__ = ["averaged", "decentralized", "prepare", "shard_within_hosts"]


@in_integration()
def prepare(accelerator: Accelerator, *objects: Any, config: Source = None) -> Any:
    """Call `accelerator.prepare(*objects)` and add decent-opt's communication. The same kinds of objects are returned.

    The accelerator's trackers receive the `decent/` metrics, except under DeepSpeed.

    Args:
        accelerator: An Accelerator with DDP, FSDP or DeepSpeed. With a single process, training is unchanged.
        objects: One model, its optimizer (which may be one of decent_opt's own), and any other objects to prepare, in
            any order. Without DeepSpeed and local steps, there may be several models and optimizers.
        config: The options, as for `Decentralized`. They are merged with DeepSpeed's block and the other sources.
            After `load_state`, these options override the saved ones. If they name `sparse` or `allreduce`, a
            checkpoint of local steps is resumed from the workers' average.

    Raises:
        ConfigError: If a setting is not supported. The message names an alternative; see integrations/README.md.
        ConfigError, Disagreement: See `Decentralized`.
    """
    check_not_elastic("Accelerate")
    model = next((item for item in objects if isinstance(item, nn.Module)), None)
    is_kept = options_before_agreement(config, accelerator.state.deepspeed_plugin, model) is None
    choose_sharding(accelerator, is_kept, model)
    check_accelerator(accelerator)
    optimizers = [item for item in objects if isinstance(item, torch.optim.Optimizer)]
    if any(isinstance(optimizer, AcceleratedOptimizer) for optimizer in optimizers):
        raise ConfigError(
            "optimizer must not be prepared yet, got one that Accelerate has already prepared. Call this prepare() "
            "instead of accelerator.prepare."
        )
    own = next((optimizer for optimizer in optimizers if isinstance(optimizer, Decentralized)), None)
    if accelerator.distributed_type == DistributedType.DEEPSPEED:
        return _prepare_engine(accelerator, objects, config, own)
    with preparing_by_host(accelerator, config):
        options = agree_on_config(accelerator, config, own)
        if options is None:
            return prepare_local_steps(accelerator, objects, config)
        attach = partial(prepare_allreduce, accelerator, objects, options)
        is_fixed = own is not None or resumes_from_average(options, SavedMethod({}))
        return prepare_resumably(accelerator, config, attach, may_switch=not is_fixed)


def shard_within_hosts(config: Source = None) -> None:
    """Give every ZeRO or FSDP2 model of this process one replica per host, with any method but `sparse`.

    Call it before loading a model. Under ZeRO-3, `from_pretrained` then reads the model from each host's own disk, and
    shards it there. It also applies to models that are passed to Accelerate's own `prepare`, such as a teacher.

    Args:
        config: The source of the options, of which `shard_group_size` matters here.
    """
    prepare_for_sharding(config, within_hosts=True)


def _prepare_engine(accelerator: Accelerator, objects: tuple[Any, ...], config: Source, own: object) -> Any:
    module, _ = only_pair(objects)
    options = agree_on_config(accelerator, config, own)
    with preparing_by_host(accelerator, options or config):
        prepared = accelerator.prepare(*objects)
    engine = next(result for item, result in zip(objects, prepared, strict=True) if item is module)
    if options is None:
        attach_local_steps(accelerator, engine, config)
    else:
        attach_engine(engine, options)
    if keeps_averaging(accelerator):
        keep_averaging(engine)
    saving = Saving()
    label_saves(accelerator, saving)
    accelerator.save_state = give_up_together(accelerator, saving)
    fetch_before_loading(accelerator)
    return prepared


def decentralized(optimizer: torch.optim.Optimizer) -> Decentralized:
    """Return the `Decentralized` of an optimizer from `prepare` or a Trainer, for consensus, records and `join()`.

    With `algorithm="allreduce"` the framework steps the plain optimizer, and the result should not be stepped.

    Raises:
        ConfigError: If the optimizer has none.
    """
    inner = unwrap_optimizer(optimizer)
    inner = wrapper_of(inner) or inner
    if not isinstance(inner, Decentralized):
        raise ConfigError(
            f"optimizer must be one returned by decent-opt's prepare(), got one based on {type(inner).__name__}."
        )
    return inner


def averaged(optimizer: torch.optim.Optimizer) -> AbstractContextManager[None]:
    """Return a context in which the model holds the average of all workers, for evaluation or saving.

    Each worker's local parameters are restored on exit. This is a collective call, so all ranks must enter the context.
    """
    return decentralized(optimizer).averaged()
