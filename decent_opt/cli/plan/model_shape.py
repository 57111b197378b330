"""Read a Hugging Face model's shape from its config.json, without loading weights or running its repository's code."""

from __future__ import annotations

import warnings
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError, describe_error
from decent_opt.planner.workload import ModelShape

ALTERNATIVE = "Or pass the model's size instead, such as --parameters 8B."

# What configurations call the number of routed experts in a layer, and the number that a token is routed to.
EXPERT_COUNTS = ("num_local_experts", "num_experts", "n_routed_experts", "moe_num_experts")
CHOSEN_COUNTS = ("num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k", "moe_top_k")


def read_shape(name: str, with_lora: bool = False) -> ModelShape:
    """Return the shape of the model with this hub name or in this folder, by building it on the meta device.

    Args:
        with_lora: Whether to let PEFT count the adapters if it is installed, which takes a few seconds.

    Raises:
        ConfigError: If transformers is missing, or cannot fetch the configuration or build the model.
    """
    if find_spec("transformers") is None:
        raise ConfigError(f"--model needs transformers. Run `pip install transformers`. {ALTERNATIVE}")
    from transformers import AutoConfig

    if Path(name).is_dir() and not (Path(name) / "config.json").is_file():
        raise ConfigError(f"--model must be a folder with a config.json, got {short_repr(name)}. {ALTERNATIVE}")
    try:
        config = AutoConfig.from_pretrained(name, trust_remote_code=False)
        model = _empty_model(config)
        shape = _shape_of(model)
        if with_lora and has_peft():
            shape = replace(shape, lora_per_rank=_adapters_of_peft(model))
        return shape
    except Exception as error:  # each architecture validates its configuration with exceptions of its own
        raise ConfigError(f"--model {short_repr(name)} {_problem(error)} {ALTERNATIVE}") from None


def has_peft() -> bool:
    """Return whether PEFT is installed to count adapters. Without it, they are estimated."""
    return find_spec("peft") is not None


def _problem(error: Exception) -> str:
    """Return why a model could not be read. transformers raises OSError for all download failures."""
    text = str(error)
    if "gated repo" in text:
        return "is gated. Request access on its Hugging Face page, and run `hf auth login`."
    if "not a valid model identifier" in text or "Repo id must" in text:
        return "is neither a folder nor a model on the Hugging Face Hub. For a private one, run `hf auth login`."
    if "trust_remote_code" in text:
        return "needs code from its repository, which this command never runs."
    if "does not recognize this architecture" in text:
        return "has an architecture that the installed transformers does not know. Upgrade transformers."
    return f"could not be read: {describe_error(error)}."


def _empty_model(config: Any) -> Any:
    """Return the configuration's architecture, with parameters that take no memory."""
    import transformers

    config.use_pretrained_backbone = False  # a vision backbone would download its weights
    # A configuration may name an attention kernel on the hub, which would be downloaded and run.
    options = {"attn_implementation": "eager"}
    architecture = getattr(transformers, (config.architectures or [""])[0], None)
    with torch.device("meta"):
        if isinstance(architecture, type) and issubclass(architecture, transformers.PreTrainedModel):
            return architecture._from_config(config, **options)
        is_causal = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
        auto: Any = transformers.AutoModelForCausalLM if is_causal else transformers.AutoModel
        return auto.from_config(config, trust_remote_code=False, **options)


def _shape_of(model: Any) -> ModelShape:
    parameters = sum(parameter.numel() for parameter in model.parameters())
    config = model.config.get_text_config()
    head = model.get_output_embeddings()
    tables = {layer.weight for layer in model.modules() if isinstance(layer, torch.nn.Embedding)}
    if isinstance(head, torch.nn.Linear):
        tables.add(head.weight)
    typical = ModelShape.typical(parameters)
    return ModelShape(
        parameters=parameters,
        active=parameters - _idle_parameters(model, config),
        width=getattr(config, "hidden_size", None) or typical.width,
        layers=getattr(config, "num_hidden_layers", None) or typical.layers,
        vocabulary=0 if head is None else getattr(config, "vocab_size", 0),
        lora_per_rank=_estimated_adapters(model, config) or typical.lora_per_rank,
        embeddings=sum(table.numel() for table in tables),
    )


def _idle_parameters(model: Any, config: Any) -> float:
    """Return the parameters of the experts that a token is not routed to. Shared experts are always active."""
    experts = _first_of(config, EXPERT_COUNTS)
    chosen = _first_of(config, CHOSEN_COUNTS)
    if not experts or not chosen:
        return 0.0
    routed = sum(
        parameter.numel()
        for name, parameter in model.named_parameters()
        if ".experts." in name or _is_fused(parameter, experts)
    )
    return float(routed * (experts - chosen) / experts)


def _adapters_of_peft(model: Any) -> int:
    """Add PEFT's rank-1 adapters for `all-linear` to the model, and return their parameters."""
    from peft import LoraConfig, get_peft_model

    with torch.device("meta"), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # They concern training with these adapters.
        adapted = get_peft_model(model, LoraConfig(r=1, target_modules="all-linear"))
    return sum(parameter.numel() for parameter in adapted.parameters() if parameter.requires_grad)


def _estimated_adapters(model: Any, config: Any) -> int:
    """Return the parameters of rank-1 adapters on the linear layers, routers and fused experts.

    PEFT adapts the last two in most architectures, but not in all.
    """
    from transformers.pytorch_utils import Conv1D

    head = model.get_output_embeddings()
    linear = {layer for layer in model.modules() if isinstance(layer, torch.nn.Linear | Conv1D)}
    count = sum(sum(layer.weight.shape) for layer in linear - {head})
    experts = _first_of(config, EXPERT_COUNTS)
    for layer in set(model.modules()) - linear:
        for name, parameter in layer.named_parameters(recurse=False):
            if _is_fused(parameter, experts):
                rank = 2 if name == "gate_up_proj" else 1  # It stands for two projections.
                count += rank * experts * sum(parameter.shape[1:])
            elif name == "weight" and parameter.dim() == 2 and len(parameter) == experts:
                count += sum(parameter.shape)
    return count


def _is_fused(parameter: torch.Tensor, experts: int) -> bool:
    """Return whether a parameter stacks one matrix of each expert."""
    return parameter.dim() == 3 and len(parameter) == experts


def _first_of(config: Any, names: tuple[str, ...]) -> int:
    """Return the first of these settings that is a positive integer, or else 0."""
    places = (config, getattr(config, "ffn_config", None))  # DBRX nests them.
    values = (getattr(place, name, None) for place in places for name in names)
    return next((value for value in values if isinstance(value, int) and value > 0), 0)
