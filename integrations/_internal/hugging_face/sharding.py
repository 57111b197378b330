"""Make Accelerate shard a model inside each host when its script asks for ZeRO or FSDP2 over all ranks.

`preparing_by_host` covers the calls that go through `DecentTrainerMixin` and our `prepare`. `prepare_for_sharding`
covers what happens outside of them, above all `from_pretrained`, which shards a ZeRO-3 model while it loads it.

The launcher imports this module early, so it imports none of the frameworks until the script uses them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from torch import nn

from decent_opt._patching import after_import, patch, replaced
from decent_opt._private_api import ACCELERATE_DEEPSPEED, ACCELERATE_FSDP
from decent_opt.config import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.integrations._internal.deepspeed.block_options import keeps_blocks, with_block
from decent_opt.integrations._internal.hugging_face.layout import (
    is_sharded,
    keeps_sharding,
    load_options,
)
from decent_opt.integrations._internal.hugging_face.method import ALLREDUCE, allreduce_config

if TYPE_CHECKING:
    from accelerate import Accelerator

_TRANSFORMERS_DEEPSPEED = "transformers.integrations.deepspeed"

_options: Callable[[Source], DecentConfig | None] = merge
_is_preparing = ContextVar("is_preparing", default=False)


def prepare_for_sharding(options: Callable[[Source], DecentConfig | None]) -> None:
    """Shard every model that transformers loads or Accelerate prepares within hosts. Idempotent, not collective.

    Args:
        options: Returns the options, given the block `decent_opt` of DeepSpeed's config if there is one. If it returns
            None, the model is sharded as the script asks.
    """
    global _options
    _options = options
    after_import(_TRANSFORMERS_DEEPSPEED, _patch_deepspeed_config)
    after_import("accelerate.accelerator", _patch_accelerator)
    if _TRANSFORMERS_DEEPSPEED in sys.modules:
        _follow_deepspeed_config()


@contextmanager
def preparing_by_host(accelerator: Accelerator, source: Source, attach: bool = False) -> Iterator[None]:
    """Make `accelerator.prepare` shard within hosts inside the context. With FSDP2 this is a collective call.

    Args:
        attach: If False, the caller attaches its method to a DeepSpeed engine before the first step.
    """
    if keeps_sharding(accelerator):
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


def launcher_keeps_sharding(plugin: Any) -> bool:
    """Return whether this process leaves a model's sharding alone, given Accelerate's DeepSpeed plugin or None."""
    return _options_with({} if plugin is None else plugin.deepspeed_config) is None


def engines_by_host(plugin: Any, source: Source, attach: bool = False) -> Any:
    """Return a context in which `deepspeed.initialize` shards within hosts. Without a plugin it does nothing."""
    if plugin is None or keeps_blocks(plugin.deepspeed_config):
        return nullcontext()
    import deepspeed

    from decent_opt.integrations._internal.deepspeed.by_host import initialize_by_host

    ACCELERATE_DEEPSPEED.check()

    @wraps(deepspeed.initialize)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        return initialize_by_host(load_options(source, plugin), *args, attach=attach, **kwargs)

    return replaced(deepspeed, initialize=initialize)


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
    return _options(with_block(None, settings))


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
            if options is None and accelerator.is_fsdp2:
                from decent_opt.integrations._internal.hugging_face.fsdp_loading import loading_on_every_host

                with loading_on_every_host(merge(), fills_cache=True):
                    return prepare(accelerator, *objects)
            if options is None:
                return prepare(accelerator, *objects)
            options = allreduce_config(accelerator, options, default=ALLREDUCE) or options
            with preparing_by_host(accelerator, options, attach=True):
                return prepare(accelerator, *objects)

        return call

    for name in ("_prepare_deepspeed", "_prepare_fsdp2"):
        if hasattr(module.Accelerator, name):  # Otherwise `preparing_by_host` raises for the jobs that need it.
            patch("accelerate.accelerator.Accelerator", **{name: by_host(getattr(module.Accelerator, name))})
