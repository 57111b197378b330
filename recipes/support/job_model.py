"""Load and export a job's model, with at most one copy of a sharded model's weights in each host's memory."""

import gc
import os
from copy import copy
from importlib.util import find_spec
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, TrainerCallback
from transformers.integrations.deepspeed import is_deepspeed_zero3_enabled
from trl import ModelConfig, get_peft_config, get_quantization_config

from decent_opt.errors import ConfigError, describe_error
from decent_opt.integrations._internal.hugging_face.recovery_copy import frozen_adapters
from decent_opt.recipes.support.job_options import Settings
from decent_opt.recipes.support.models import pretrained


class FreeSavedWeights(TrainerCallback):
    """Free the model that ZeRO-3 has gathered for a checkpoint, which a reference cycle would keep in host memory."""

    def on_save(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Collect the cycle before the next save gathers another copy."""
        gc.collect()


def hub_options(settings: Settings, arguments: Any) -> dict[str, Any]:
    """Return the options of `from_pretrained` that the model, its config and its tokenizer share."""
    return {"revision": settings.model_revision, "trust_remote_code": arguments.trust_remote_code}


def check_model_options(settings: Settings, arguments: Any) -> None:
    """Raise `ConfigError` if the model could not be loaded or saved as the job asks."""
    is_quantized = settings.load_in_4bit or settings.load_in_8bit
    if is_quantized and is_deepspeed_zero3_enabled():
        raise ConfigError(
            "--load_in_4bit and --load_in_8bit must be false with ZeRO-3, under which every rank would load the whole "
            "model, got true. Pass --deepspeed '' to use DDP."
        )
    if is_quantized and find_spec("bitsandbytes") is None:
        raise ConfigError("--load_in_4bit and --load_in_8bit require bitsandbytes. Run `pip install bitsandbytes`.")
    if settings.save_dtype and not _can_convert(settings, arguments):
        raise ConfigError(
            "--save_dtype must be omitted with LoRA, DeepSpeed or FSDP1, which save in their own dtype, got "
            f"{settings.save_dtype}."
        )


def source_dtype(settings: Settings, arguments: Any) -> str:
    """Return the name of the dtype in which the pretrained model is stored."""
    config = pretrained(AutoConfig, settings.model, **hub_options(settings, arguments))
    return str(config.dtype or torch.float32).removeprefix("torch.")


def load_model(settings: Settings, arguments: Any) -> Any:
    """Load the pretrained model. All ranks must call this, because ZeRO-3 shards the model while rank 0 reads it."""
    settings = copy(settings)
    # Weights that keep their dtype stay memory-mapped, so a host's ranks share them, whereas each would convert its
    # own copy. Under mixed precision, Accelerate creates FSDP2's float32 master weights itself.
    is_upcast_later = arguments.bf16 and _fsdp_version(arguments) == 2
    if settings.dtype in ("auto", None) or (settings.dtype == "float32" and is_upcast_later):
        settings.dtype = source_dtype(settings, arguments)
    options = hub_options(settings, arguments) | {"dtype": settings.dtype}
    if settings.attn_implementation:
        options["attn_implementation"] = settings.attn_implementation
    if (quantization := get_quantization_config(settings)) is not None:
        options["quantization_config"] = quantization
    options |= arguments.model_init_kwargs or {}
    try:
        return AutoModelForCausalLM.from_pretrained(settings.model, **options)
    except (ImportError, OSError, TypeError, ValueError) as error:  # such as missing weights, or an unknown option
        raise ConfigError(f"--model {settings.model!r} cannot be loaded: {describe_error(error)}") from error


def adapter_config(settings: Settings) -> Any:
    """Return PEFT's config of the LoRA adapters, or None if all weights are trained."""
    options: Any = copy(settings)
    options.use_peft = settings.has_adapters
    options.lora_r = settings.lora or settings.lora_r or ModelConfig.lora_r
    options.lora_alpha = settings.lora_alpha or 2 * options.lora_r
    names = [name for word in settings.target_modules for name in word.split(",")]
    targets = names or settings.lora_target_modules
    options.lora_target_modules = "all-linear" if targets in (None, [], ["all-linear"]) else targets
    return get_peft_config(options)


def export_model(trainer: Any, settings: Settings) -> None:
    """Save the model, or its adapters, for `from_pretrained`. All ranks must call this, and cannot train afterward."""
    if trainer.is_fsdp_enabled:  # With sharded checkpoints, `save_model` would silently write nothing.
        trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
    if _can_convert(settings, trainer.args):
        # Shards that are converted before they are gathered can come from the cache, and halve the writer's memory.
        _cast_parameters(trainer.model, getattr(torch, settings.save_dtype or source_dtype(settings, trainer.args)))
    for weight in frozen_adapters(trainer.model).values():  # Under ZeRO-3, the Trainer saves only trained weights.
        weight.requires_grad_(trainer.is_deepspeed_enabled)
    trainer.save_model()
    trainer.save_state()
    saved = "adapters" if settings.has_adapters else "model"
    where = "" if trainer.args.should_save else " on the first host"
    trainer.accelerator.print(f"Saved the {saved} in {trainer.args.output_dir}{where}.")


def _fsdp_version(arguments: Any) -> int:
    """Return the version of FSDP that the job or `accelerate launch` selects, or 0 without FSDP."""
    if plugin := getattr(arguments, "fsdp_plugin_args", None):  # transformers 4 uses Accelerate's variables instead.
        return int(plugin["fsdp_version"])
    return int(os.environ.get("FSDP_VERSION", "1")) if os.environ.get("ACCELERATE_USE_FSDP") == "true" else 0


def _can_convert(settings: Settings, arguments: Any) -> bool:
    """Return whether the whole model is saved, and its parameters are not views of an engine's flat buffers."""
    return not (settings.has_adapters or arguments.deepspeed_plugin or _fsdp_version(arguments) == 1)


def _cast_parameters(model: torch.nn.Module, dtype: torch.dtype) -> None:
    """Convert a model's parameters. Its buffers, such as the biases of a router, keep their precision."""
    buffers = [(module, *named) for module in model.modules() for named in module.named_buffers(recurse=False)]
    model.to(dtype)
    for module, name, buffer in buffers:
        setattr(module, name, buffer)
