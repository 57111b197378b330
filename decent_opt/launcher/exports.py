"""Make verl and TRL send their inference engines the weights of `export_weights`, under the option `cached_export`.

Both gather the master weights, and leave the cast to the receiver. Ours are bit-identical to the result of that cast,
so wherever something else is known to happen to the masters, the framework's own export runs.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, nn

from decent_opt._patching import after_import, patch
from decent_opt._private_api import TESTED, TRL_EXPORT, VERL_EXPORT
from decent_opt.config.merge import merge
from decent_opt.errors import Unsupported
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring import announcements
from decent_opt.monitoring.activity import is_first_rank
from decent_opt.monitoring.sharding_advice import ExportAdvice

_VERL_ENGINE = "verl.workers.engine.fsdp.transformer_impl"
_VERL_WORKER = "verl.single_controller.base.worker"
_TRL = "trl.generation.vllm_generation"

Weights = Iterator[tuple[str, Tensor]]


def patch_exports() -> None:
    """Patch verl and TRL when they are imported. The patches read the options at a model's first export."""
    after_import(_VERL_WORKER, _patch_verl_worker)
    after_import(_VERL_ENGINE, _patch_verl_engine)
    after_import(_TRL, _patch_trl)


def _begin_export(
    model: nn.Module,
    framework: str,
    obstacle: Callable[[], str | None],
    gathers: int = 1,
) -> list[str] | None:
    """Return the patterns that stay in float32 if this export is ours, and None if it is the framework's.

    Args:
        obstacle: Returns a clause that says why our export would be wrong, if it would.
        gathers: How often the framework's export gathers each weight.
    """
    if model not in script.export_choices:  # TRL's choice is final, because it tells its server the dtypes only once.
        script.export_choices[model] = _choose(framework, obstacle)
    choice: list[str] | ExportAdvice | None = script.export_choices[model]
    if not isinstance(choice, ExportAdvice):
        return choice
    attachment = attachment_of(model)
    if attachment is not None and attachment.is_active and attachment.sharded.active:
        if attachment.config.cached_export is not False:
            _say_once("ignoring cached_export, which must come from --config, enable() or DECENT_OPT_CONFIG")
            return None
        shards = (p.to_local() if hasattr(p, "to_local") else p for p in model.parameters())
        other_hosts = len(attachment.sharded.active[0].group.other_hosts)
        export_bytes = gathers * other_hosts * sum(shard.nbytes for shard in shards)
        monitor = attachment.monitor
        choice.count_export(monitor.report, export_bytes, monitor.bytes_sent, lambda: _reason(obstacle) is None)
    return None


def _choose(framework: str, obstacle: Callable[[], str | None]) -> list[str] | ExportAdvice | None:
    option = merge().cached_export
    if option is False:  # The model is not inspected, so that a job without the option runs as before.
        return ExportAdvice(framework)
    if reason := _reason(obstacle):
        _say_once(f"ignoring cached_export and using {framework}'s own export, because {reason}")
        return None
    return [] if option is True else option


def _reason(obstacle: Callable[[], str | None]) -> str | None:
    try:
        return obstacle()
    except Unsupported as error:
        return str(error).removesuffix(".")


def _say_once(sentence: str) -> None:
    if is_first_rank():
        announcements.say_once(sentence)


def _model_obstacle(model: nn.Module) -> str | None:
    from decent_opt.integrations._internal.fsdp.export_units import units_of

    if any(hasattr(module, "peft_config") for module in model.modules()):
        return "the model has PEFT adapters, which are merged or sent on their own"
    return None if units_of(model) else "FSDP does not shard the model"


def _receiver_obstacle(model: nn.Module, dtype: object, quantization: object) -> str | None:
    """Check the settings of an inference engine. `dtype` is one of torch's, or its name."""
    from decent_opt.integrations._internal.fsdp.export import rounding_dtypes

    if quantization:
        return f"the inference engine quantizes the weights to {quantization}"
    for gathered in rounding_dtypes(model):
        if gathered != (getattr(torch, dtype, None) if isinstance(dtype, str) else dtype):
            return f"the weights are gathered in {gathered}, and the inference engine's dtype is {dtype}"
    return None


# -- verl ----------------------------------------------------------------------------------------------------------


def _patch_verl_worker(module: Any) -> None:
    """Track verl's workers, because an engine does not know the settings of its rollout."""
    original = module.Worker.__init__

    @wraps(original)
    def __init__(worker: Any, *args: Any, **kwargs: Any) -> None:
        original(worker, *args, **kwargs)
        script.verl_workers.add(worker)

    patch(f"{_VERL_WORKER}.Worker", __init__=__init__)


def _patch_verl_engine(module: Any) -> None:
    original = module.FSDPEngine.get_per_tensor_param

    @wraps(original)
    def get_per_tensor_param(engine: Any, *args: Any, **kwargs: Any) -> Any:
        gathers = 2 if module.fsdp_version(engine.module) == 1 else 1  # FSDP1's sharded state dict gathers too.
        if isinstance(script.export_choices.get(engine.module), list):  # The model may have changed since.
            del script.export_choices[engine.module]
        patterns = _begin_export(engine.module, "verl", partial(_verl_obstacle, engine), gathers)
        if patterns is None:
            return original(engine, *args, **kwargs)
        weights = _verl_weights(module, engine, patterns)
        return module.unfuse_moe_params(weights, engine.model_config.hf_config.model_type), None

    patch(f"{_VERL_ENGINE}.FSDPEngine", get_per_tensor_param=get_per_tensor_param)


def _verl_obstacle(engine: Any) -> str | None:
    from decent_opt.integrations._internal.fsdp.export import has_custom_state_dict

    # We repeat the conversions of verl's export, and would silently omit those that another version has added.
    version = sys.modules["verl"].__version__
    if version not in TESTED["verl"]:
        return f"it supports verl {' and '.join(TESTED['verl'])}, got {version}"
    VERL_EXPORT.check(engine)
    model = engine.module
    if engine._qat_enabled:
        return "quantization-aware training quantizes the master weights"
    if reason := _model_obstacle(model):
        return reason
    if sys.modules[_VERL_ENGINE].fsdp_version(model) == 1 and has_custom_state_dict(model):
        return "the model customizes its state dict"
    for worker in script.verl_workers:
        if getattr(getattr(worker, "actor", None), "engine", None) is engine:
            rollout = worker.config.rollout
            return _receiver_obstacle(model, rollout.dtype, rollout.get("quantization"))
    return "no worker of verl has this engine as its actor, so the settings of its rollout are unknown"


def _verl_weights(verl: Any, engine: Any, patterns: list[str]) -> Weights:
    """Yield the weights under verl's names. `verl` is the engine's module."""
    from decent_opt.integrations._internal.fsdp.export import export_for_framework

    model = engine.module
    is_fsdp1 = verl.fsdp_version(model) == 1  # FSDP2's shards can stay offloaded.
    if is_fsdp1:
        verl.load_fsdp_model_to_gpu(model)
    for name, weight in export_for_framework(model, patterns):
        yield from verl.convert_weight_keys({name: weight}, model.module if is_fsdp1 else model).items()
    if is_fsdp1 and engine.is_param_offload_enabled:
        verl.offload_fsdp_model_to_cpu(model)


# -- TRL -----------------------------------------------------------------------------------------------------------


def _patch_trl(module: Any) -> None:
    if not TRL_EXPORT.is_available():
        if merge().cached_export is not False:
            _say_once(f"cached_export does not apply to this version of TRL; it was tested with {TESTED['trl'][-1]}")
        return
    original = module.VLLMGeneration._iter_fsdp_params

    @wraps(original)
    def iterate(generation: Any, model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        from decent_opt.integrations._internal.fsdp.export import export_for_framework

        patterns = _begin_export(model, "TRL", partial(_trl_obstacle, generation, model))
        if patterns is None:
            return original(generation, model, *args, **kwargs)
        return export_for_framework(model, patterns, only_parameters=True)

    patch(f"{_TRL}.VLLMGeneration", _iter_fsdp_params=iterate)


def _trl_obstacle(generation: Any, model: nn.Module) -> str | None:
    if reason := _model_obstacle(model):
        return reason
    # TRL does not know the settings of a separate server.
    settings = getattr(getattr(getattr(generation, "llm", None), "llm_engine", None), "model_config", None)
    return None if settings is None else _receiver_obstacle(model, settings.dtype, settings.quantization)
