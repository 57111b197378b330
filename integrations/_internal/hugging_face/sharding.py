"""Decide whether a model keeps its sharding, and otherwise make Accelerate shard it inside each host.

`preparing_by_host` covers the calls that go through `DecentTrainerMixin` and our `prepare`. `prepare_for_sharding`
covers what happens outside of them, above all `from_pretrained`, which shards a ZeRO-3 model while it loads it.

The launcher imports this module early, so it imports none of the frameworks until the script uses them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from torch import nn

from decent_opt._patching import after_import, on_revert, patch, replaced
from decent_opt._private_api import ACCELERATE_DEEPSPEED, ACCELERATE_FSDP
from decent_opt.config import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.block_options import with_block
from decent_opt.integrations._internal.deepspeed.init import has_shard_groups
from decent_opt.integrations._internal.hugging_face.layout import is_sharded, keeps_sharding, load_options, with_plugin

if TYPE_CHECKING:
    from accelerate import Accelerator

_TRANSFORMERS_DEEPSPEED = "transformers.integrations.deepspeed"


@dataclass
class _Process:
    """What applies to the models that are sharded outside of a Trainer and our `prepare`.

    Attributes:
        source: Their options, besides those of the process and of DeepSpeed's config.
        within_hosts: Whether the script has asked for one replica per host, which then applies to all models.
    """

    source: Source = None
    within_hosts: bool = False


_process = _Process()
_is_preparing = ContextVar("is_preparing", default=False)


def options_for_shard_groups(source: Source, model: object = None) -> DecentConfig | None:
    """Return the options of a new run if it needs one replica per shard group, and None if it keeps its sharding."""
    config = merge(source)
    is_asked = _process.within_hosts and not config.has_sparse_method
    return config if is_asked or not config.keeps_sharding or has_shard_groups(model) else None


def options_before_agreement(source: Source, plugin: Any, model: object = None) -> DecentConfig | None:
    """Return `options_for_shard_groups`, or None for invalid options, which a later call reports on all ranks."""
    try:
        return options_for_shard_groups(with_plugin(source, plugin), model)
    except ConfigError:
        return None


def prepare_for_sharding(source: Source = None, within_hosts: bool = False) -> None:
    """Make the options decide on the layout of every model that transformers loads or Accelerate prepares.

    It is idempotent, and not collective. The arguments are those of `_Process`.
    """
    on_revert(partial(vars(_process).update, **vars(_process)))
    _process.source = source
    _process.within_hosts |= within_hosts
    after_import(_TRANSFORMERS_DEEPSPEED, _patch_deepspeed_config)
    after_import("accelerate.accelerator", _patch_accelerator)
    if _TRANSFORMERS_DEEPSPEED in sys.modules:
        _follow_deepspeed_config()


@contextmanager
def preparing_by_host(accelerator: Accelerator, source: Source, attach: bool = False) -> Iterator[None]:
    """Make `accelerator.prepare` follow `choose_sharding` inside the context. With FSDP2 this is a collective call.

    Args:
        attach: If False, the caller attaches its method to a DeepSpeed engine before the first step.
    """
    if keeps_sharding(accelerator):
        with _without_sending_weights(accelerator, source):
            yield
        return
    if accelerator.is_fsdp2 and is_sharded(accelerator):
        from decent_opt.integrations._internal.hugging_face.fsdp_by_host import fsdp_by_host

        ACCELERATE_FSDP.check()
        context = fsdp_by_host(accelerator, source)
    else:
        context = engines_by_host(accelerator.state.deepspeed_plugin, source, attach)
    token = _is_preparing.set(True)
    try:
        with context:
            yield
    finally:
        _is_preparing.reset(token)


def is_preparing_by_host() -> bool:
    """Return whether the caller runs inside `preparing_by_host`, and that context changes the sharding."""
    return _is_preparing.get()


def engines_by_host(plugin: Any, source: Source, attach: bool = False) -> Any:
    """Return a context in which `deepspeed.initialize` shards within hosts. Without a plugin it does nothing."""
    if plugin is None:
        return nullcontext()
    import deepspeed

    from decent_opt.integrations._internal.deepspeed.by_host import initialize_by_host

    ACCELERATE_DEEPSPEED.check()

    @wraps(deepspeed.initialize)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        return initialize_by_host(load_options(source, plugin), *args, attach=attach, **kwargs)

    return replaced(deepspeed, initialize=initialize)


def _without_sending_weights(accelerator: Accelerator, source: Source) -> AbstractContextManager[None]:
    """Return a context in which a model that keeps its sharding starts from each host's own copy of the weights."""
    if accelerator.is_fsdp2:
        from decent_opt.integrations._internal.hugging_face.fsdp_loading import loading_on_every_host

        return loading_on_every_host(merge(source), fills_cache=True)
    if accelerator.state.deepspeed_plugin is not None:
        from decent_opt.integrations._internal.deepspeed.broadcasts import skip_equal_broadcasts

        skip_equal_broadcasts()
    return nullcontext()


def _patch_deepspeed_config(module: Any) -> None:
    """Watch for the object that tells `from_pretrained` to use `zero.Init`. TrainingArguments creates one."""
    construct = module.HfDeepSpeedConfig.__init__

    @wraps(construct)
    def construct_and_follow(*args: Any, **kwargs: Any) -> None:
        construct(*args, **kwargs)
        _follow_deepspeed_config()

    patch(f"{_TRANSFORMERS_DEEPSPEED}.HfDeepSpeedConfig", __init__=construct_and_follow)


def _follow_deepspeed_config() -> None:
    integration = sys.modules[_TRANSFORMERS_DEEPSPEED]
    if integration.is_deepspeed_zero3_enabled():
        from decent_opt.integrations._internal.deepspeed.by_host import shard_by_host
        from decent_opt.integrations._internal.hugging_face.zero_loading import load_on_every_host

        shard_by_host(partial(_options_with, integration.deepspeed_config()))
        load_on_every_host()


def _options_with(settings: dict[str, Any]) -> DecentConfig | None:
    return options_for_shard_groups(with_block(_process.source, settings))


def _patch_accelerator(module: Any) -> None:
    """Cover the models that a script passes to Accelerate's own `prepare`, such as a teacher.

    They must use the same groups as the trained model, and as `zero.Init`, which may have sharded them already.
    """

    def by_host(prepare: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(prepare)
        def call(accelerator: Accelerator, *objects: Any) -> Any:
            has_model = any(isinstance(item, nn.Module) for item in objects)
            if _is_preparing.get() or not has_model or not is_sharded(accelerator):
                return prepare(accelerator, *objects)
            plugin = accelerator.state.deepspeed_plugin
            options = _options_with({} if plugin is None else plugin.deepspeed_config)
            if options is None:
                with _without_sending_weights(accelerator, _process.source):
                    return prepare(accelerator, *objects)
            with preparing_by_host(accelerator, options, attach=True):
                return prepare(accelerator, *objects)

        return call

    for name in ("_prepare_deepspeed", "_prepare_fsdp2"):
        if hasattr(module.Accelerator, name):  # Otherwise `preparing_by_host` raises for the jobs that need it.
            patch("accelerate.accelerator.Accelerator", **{name: by_host(getattr(module.Accelerator, name))})
