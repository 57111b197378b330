"""Access to the private parts of DeepSpeed's engine.

`decent_opt/_private_api.py` declares the private names of DeepSpeed's modules and classes. The attributes of an engine
and of its optimizer are checked with `check_instance` when the engine has been built.
"""

from __future__ import annotations

import base64
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decent_opt._patching import replaced
from decent_opt._private_api import DEEPSPEED, DEEPSPEED_LOCAL_STEPS, DEEPSPEED_RESHARDING, TESTED, check_instance
from decent_opt._warnings import warn_for_job
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.integrations._internal.deepspeed.master_weights import Fused, Masters, Partitions, Unfused, Weights

logger = logging.getLogger(__name__)

_MASTERS_BY_OPTIMIZER: dict[str, type[Masters]] = {
    "FP16_UnfusedOptimizer": Unfused,
    "FP16_Optimizer": Fused,
    "DeepSpeedZeroOptimizer": Partitions,
    "DeepSpeedZeroOptimizer_Stage3": Weights,
}

_OF_THE_ENGINE = (
    "basic_optimizer",
    "param_names",
    "enable_backward_allreduce",
    "clip_fp32_gradients",
    "allreduce_gradients",
    "buffered_allreduce_fallback",
    "save_non_zero_checkpoint",
)

_warned: set[str] = set()


def masters_of(engine: Any) -> Masters:
    """Return the `Masters` that match an engine's optimizer.

    Raises:
        ConfigError: if the optimizer class is not supported or lacks a required attribute.
    """
    check_engine(engine)
    DEEPSPEED_LOCAL_STEPS.check()
    kind = type(engine.optimizer).__name__
    if engine.optimizer is engine.basic_optimizer:
        return Masters(engine)
    # DeepSpeed 0.18 takes an unsharded optimizer for the same settings.
    if kind not in _MASTERS_BY_OPTIMIZER or (engine.zero_optimization() and kind.startswith("FP16_")):
        raise Unsupported(
            f"DeepSpeed's optimizer must be one of {', '.join(_MASTERS_BY_OPTIMIZER)} with decent_opt, got {kind}. "
            "Remove data_types.grad_accum_dtype, which selects this optimizer for bf16 in stage 1."
        )
    return _MASTERS_BY_OPTIMIZER[kind](engine)


def check_engine(engine: Any) -> None:
    """Raise `ConfigError` if the engine lacks a required attribute, and warn once about an untested version."""
    import deepspeed

    DEEPSPEED.check()
    check_instance("deepspeed", "DeepSpeedEngine", engine, _OF_THE_ENGINE)
    tested = TESTED["deepspeed"]
    if deepspeed.__version__ not in tested and deepspeed.__version__ not in _warned:
        _warned.add(deepspeed.__version__)
        warn_for_job(
            logger, "deepspeed %s is untested. The tested versions are %s.", deepspeed.__version__, ", ".join(tested)
        )


def settings_of(config: Any, args: Any = None) -> dict[str, Any] | None:
    """Return the config that DeepSpeed would read as a dict, or None if there is none."""
    # DeepSpeed 0.18 has no function that only reads a config.
    import hjson
    from deepspeed.runtime.config_utils import dict_raise_error_on_duplicate_keys

    source = config if config is not None else getattr(args, "deepspeed_config", None)
    if source is None or isinstance(source, dict):
        return source
    try:
        text = Path(source).read_text("utf-8") if os.path.exists(source) else base64.urlsafe_b64decode(source).decode()
        settings: dict[str, Any] = hjson.loads(text, object_pairs_hook=dict_raise_error_on_duplicate_keys)
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"DeepSpeed's config must be a dict, a JSON file or JSON in base64, got {source!r} ({error})."
        ) from None
    return settings


def disable_grad_sync(engine: Any) -> None:
    """Disable all communication in the step of a stage 0 engine."""
    engine.enable_backward_allreduce = False
    # DeepSpeed's own clipping all-reduces the gradient norm at every step.
    engine.clip_fp32_gradients = lambda: torch.nn.utils.clip_grad_norm_(
        engine.module.parameters(), engine.gradient_clipping()
    )
    # In 16-bit training, the overflow checker all-reduces its flag unless it has no reference to the engine. With
    # DeepSpeed's Lamb or "legacy_fusion" it checks gradient norms instead, and all-reduces unless `reduce_overflow`
    # is False.
    if (checker := getattr(engine.optimizer, "overflow_checker", None)) is not None:
        check_instance("deepspeed", type(checker).__name__, checker, ("deepspeed", "check_using_norm"))
        checker.deepspeed = None
        checker.check_using_norm = partial(type(checker).check_using_norm, checker, reduce_overflow=False)


def enable_grad_sync(engine: Any) -> None:
    """Restore DeepSpeed's gradient all-reduce and its clipping of the mean gradient in a stage 0 engine."""
    engine.enable_backward_allreduce = True
    engine.__dict__.pop("clip_fp32_gradients", None)
    if (checker := getattr(engine.optimizer, "overflow_checker", None)) is not None:
        checker.deepspeed = engine
        checker.__dict__.pop("check_using_norm", None)


def scale_first(engine: Any, wanted: Callable[[], bool]) -> None:
    """Make ZeRO 3 clip and unscale gradients before the optimizer step whenever `wanted()` is true.

    Otherwise this happens inside the CPUAdam kernel, where step hooks cannot see the result.
    """
    if (factor := getattr(engine.optimizer, "_grad_scale_for_cpu_adam", None)) is not None:
        engine.optimizer._grad_scale_for_cpu_adam = lambda *args: None if wanted() else factor(*args)


@contextmanager
def instead_of_broadcast(function: Callable[[Any], None]) -> Iterator[None]:
    """Make the engines that are built in this context call `function(engine)` instead of broadcasting the model."""
    from deepspeed.runtime.engine import DeepSpeedEngine

    with replaced(DeepSpeedEngine, _broadcast_model=function):
        yield


def partition_again(parameters: Sequence[Any], mpu: Any, settings: dict[str, Any]) -> None:
    """Gather each ZeRO 3 parameter and shard it over the data-parallel group of `mpu`. Collective."""
    from deepspeed import zero

    DEEPSPEED_RESHARDING.check()
    init = zero.Init(data_parallel_group=mpu.get_data_parallel_group(), config_dict_or_path=settings, mpu=mpu)
    for parameter in parameters:
        parameter.all_gather()
        parameter.__dict__.pop("ds_zero_partition_process_group", None)  # it would override the new group
        init._zero_init_param(parameter)


@contextmanager
def without_compiling(op: str) -> Iterator[None]:
    """Temporarily mark a DeepSpeed op as incompatible, so that DeepSpeed does not compile it."""
    import deepspeed

    # DeepSpeed has no option for this, so edit its compatibility table.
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
