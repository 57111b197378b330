"""Try the kernels that a job needs, which would otherwise fail in its first step, after the model has been loaded."""

from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig, LlamaConfig, LlamaModel

from decent_opt.errors import ConfigError, describe_error
from decent_opt.native.gpu import REQUIREMENTS
from decent_opt.recipes.support.job_model import hub_options
from decent_opt.recipes.support.job_options import Settings
from decent_opt.recipes.support.models import pretrained

_TOKENS = 64
_TOLERANCE = 0.1  # of the relative error of each gradient; rounding in bf16 causes about 0.01


def check_kernels(settings: Settings, arguments: Any) -> None:
    """Raise `ConfigError` if Triton or the job's attention kernel does not work on this rank's device."""
    if arguments.device.type == "cuda" and find_spec("triton") is not None:
        _check_triton(arguments.device)
    name = (arguments.model_init_kwargs or {}).get("attn_implementation", settings.attn_implementation)
    if isinstance(name, str) and name != "eager":
        config = pretrained(AutoConfig, settings.model, **hub_options(settings, arguments))
        model_class = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
        if "flash" in name and getattr(model_class, "_compatible_flash_implementations", None):
            return  # Such a model, like gpt-oss, selects another kernel than the one that would be tried.
        config = config.get_text_config()
        config.allow_global_per_layer_attribute_access = True  # Gemma 4's layers differ. Try the default shape.
        if isinstance(getattr(config, "num_attention_heads", None), int):
            _check_attention(name, config, arguments)


def _check_triton(device: torch.device) -> None:
    """TRL computes its loss with Triton wherever that is installed, and has no fallback."""
    try:
        from decent_opt.native.probe_triton import launch_probe

        launch_probe(device)
    except Exception as error:  # Triton, its compiler and the driver raise many types.
        raise ConfigError(f"Triton must work for TRL's loss, got {describe_error(error)}. {REQUIREMENTS}") from None


def _check_attention(name: str, config: Any, arguments: Any) -> None:
    try:
        found = _attention_gradients(name, config, arguments)
        expected = _attention_gradients("eager", config, arguments)
        if all((a - b).norm() <= _TOLERANCE * b.norm() for a, b in zip(found, expected, strict=True)):
            return
        reason = "its gradients differ from those of eager attention"
    except Exception as error:  # a missing package, a failed download, an unsupported GPU or a faulty build
        reason = describe_error(error)
    remedy = f"Pass --attn_implementation {'eager' if name == 'sdpa' else 'sdpa'}"
    if "flash" in name and arguments.device.type == "cuda" and not (find_spec("kernels") or find_spec("flash_attn")):
        remedy += ", or run `pip install 'transformers[kernels]'`"
    raise ConfigError(f"--attn_implementation must work on {arguments.device}, got {name!r} ({reason}). {remedy}.")


def _attention_gradients(name: str, config: Any, arguments: Any) -> list[Tensor]:
    """Return the gradients of one narrow layer. It has the model's heads, because they select the kernel's variant."""
    heads = config.num_attention_heads
    groups = getattr(config, "num_key_value_heads", None)
    options: dict[str, Any] = {
        "num_attention_heads": heads,
        "num_key_value_heads": groups if isinstance(groups, int) else heads,
        "head_dim": getattr(config, "head_dim", None) or config.hidden_size // heads,
        "hidden_size": 8 * heads,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
        "vocab_size": _TOKENS,
        "initializer_range": (8 * heads) ** -0.5,  # so that the attention is neither uniform nor one-hot
        "attn_implementation": name,
        "dtype": torch.bfloat16 if arguments.bf16 else torch.float16,
    }
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        model: Any = LlamaModel(LlamaConfig(**options))  # Under ZeRO-3, `from_config` would be a collective call.
    model.to(arguments.device, options["dtype"])
    tokens = torch.arange(_TOKENS, device=arguments.device)[None]
    # Packed and padded batches use a second kernel, for sequences of different lengths.
    for positions in (tokens, tokens % (_TOKENS // 2)):
        model(tokens, position_ids=positions, use_cache=False).last_hidden_state[..., 0].float().sum().backward()
    return [parameter.grad.float() for parameter in model.layers[0].self_attn.parameters()]
