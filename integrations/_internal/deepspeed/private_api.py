"""What we need of DeepSpeed's engine beyond its public interface.

What has no public name stands in this file and in `masters.py` only, and is looked for before it is used.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.master_weights import (
    TESTED,
    Fused,
    Masters,
    Partitions,
    Unfused,
    Weights,
    look_for,
)

logger = logging.getLogger(__name__)

_KINDS: dict[str, type[Masters]] = {
    "FP16_UnfusedOptimizer": Unfused,
    "FP16_Optimizer": Fused,
    "DeepSpeedZeroOptimizer": Partitions,
    "DeepSpeedZeroOptimizer_Stage3": Weights,
}


def masters_of(engine: Any) -> Masters:
    """The masters of an engine.

    Raises:
        ConfigError: the engine's optimizer is none that is known here, or has not the names that it is known by.
    """
    check_engine(engine)
    kind = type(engine.optimizer).__name__
    if engine.optimizer is engine.basic_optimizer:
        return Masters(engine)
    if kind not in _KINDS:
        raise ConfigError(
            f"decent_opt: allowed is DeepSpeed with one of its optimizers {', '.join(_KINDS)}, got {kind}, which is "
            "what data_types.grad_accum_dtype makes of bf16 in stage 1; leave that out"
        )
    return _KINDS[kind](engine)


_OF_THE_ENGINE = (
    "basic_optimizer",
    "param_names",
    "enable_backward_allreduce",
    "clip_fp32_gradients",
    "allreduce_gradients",
    "_take_model_step",
    "save_non_zero_checkpoint",
)


def check_engine(engine: Any) -> None:
    """Raise `ConfigError` if the engine has not what we need; say so, once, if the tests never saw its version."""
    import deepspeed

    look_for("DeepSpeedEngine", engine, _OF_THE_ENGINE)
    if deepspeed.__version__ not in TESTED and deepspeed.__version__ not in _warned:
        _warned.add(deepspeed.__version__)
        logger.warning("deepspeed %s: tested are %s", deepspeed.__version__, ", ".join(TESTED))


_warned: set[str] = set()


def settings_of(config: Any, args: Any = None) -> dict[str, Any] | None:
    """What DeepSpeed would read its settings from, as a dict; None if that is nothing."""
    from deepspeed.runtime.tensor_parallel.init_utils import load_ds_config

    source = config if config is not None else getattr(args, "deepspeed_config", None)
    if source is None or isinstance(source, dict):
        return source
    settings: dict[str, Any] = load_ds_config(source)
    return settings


def silence(engine: Any) -> None:
    """Stage 0: from here on a step of this engine asks no other rank."""
    engine.enable_backward_allreduce = False
    # Its own clipping all-reduces the norm at every step.
    engine.clip_fp32_gradients = lambda: torch.nn.utils.clip_grad_norm_(
        engine.module.parameters(), engine.gradient_clipping()
    )
    # With 16 bits it all-reduces whether any gradient has overflowed, unless it knows of no engine. With its own Lamb
    # or "legacy_fusion" it looks at the norms of gradients instead, and all-reduces that unless it is told not to.
    if (checker := getattr(engine.optimizer, "overflow_checker", None)) is not None:
        look_for(type(checker).__name__, checker, ("deepspeed", "check_using_norm"))
        checker.deepspeed = None
        checker.check_using_norm = partial(type(checker).check_using_norm, checker, reduce_overflow=False)


def unsilence(engine: Any) -> None:
    """Stage 0: DeepSpeed's own all-reduce of gradients, and its own clipping of their mean."""
    engine.enable_backward_allreduce = True
    engine.__dict__.pop("clip_fp32_gradients", None)
    if (checker := getattr(engine.optimizer, "overflow_checker", None)) is not None:
        checker.deepspeed = engine
        checker.__dict__.pop("check_using_norm", None)


def before_update(engine: Any, function: Callable[[], None]) -> None:
    """Have `function` called at each optimizer step, when gradients are reduced and not yet used."""
    update = engine._take_model_step

    def prepared(*args: Any, **kwargs: Any) -> Any:
        function()
        return update(*args, **kwargs)

    engine._take_model_step = prepared


def scale_first(engine: Any, wanted: Callable[[], bool]) -> None:
    """While `wanted`, ZeRO 3 clips and unscales gradients before the step, and not unseen inside CPUAdam's kernel."""
    if (factor := getattr(engine.optimizer, "_grad_scale_for_cpu_adam", None)) is not None:
        engine.optimizer._grad_scale_for_cpu_adam = lambda *args: None if wanted() else factor(*args)


@contextmanager
def without_compiling(op: str) -> Iterator[None]:
    """Inside the block DeepSpeed takes this operator for one that cannot be compiled here."""
    import deepspeed

    # It has no setting for that but this table.
    table = deepspeed.ops.__compatible_ops__
    before = table.get(op)
    table[op] = False
    try:
        yield
    finally:
        if before is None:
            del table[op]
        else:
            table[op] = before
