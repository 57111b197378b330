"""Read a Hugging Face model's shape from its config.json, without loading weights or running its repository's code."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.workload import ModelShape

ALTERNATIVE = "Or pass the model's size instead, such as --parameters 8B."
EXPERT_COUNTS = ("num_local_experts", "num_experts", "n_routed_experts")  # the names that configurations use


def read_shape(name: str) -> ModelShape:
    """Return the shape of the model with this hub name or in this folder, by building it on the meta device.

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
        return _shape_of(_empty_model(config))
    except Exception as error:  # each architecture validates its configuration with exceptions of its own
        raise ConfigError(f"--model {short_repr(name)} {_problem(error)} {ALTERNATIVE}") from None


def _problem(error: Exception) -> str:
    """Return why a model could not be read. transformers raises OSError for all download failures."""
    text = str(error)
    if "gated repo" in text:
        return "is gated. Request access on its Hugging Face page, and run `hf auth login`."
    if "couldn't connect" in text:
        return "is not cached, and the Hugging Face Hub is unreachable or denies access. Pass a local folder."
    if "not a valid model identifier" in text or "Repo id must" in text:
        return "is neither a folder nor a model on the Hugging Face Hub. For a private one, run `hf auth login`."
    if "trust_remote_code" in text:
        return "needs code from its repository, which this command never runs."
    if "does not recognize this architecture" in text:
        return "has an architecture that the installed transformers does not know. Upgrade transformers."
    reason = text.strip().partition("\n")[0][:200].rstrip(".")
    return f"could not be read: {reason}."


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
    from transformers.pytorch_utils import Conv1D

    parameters = sum(parameter.numel() for parameter in model.parameters())
    config = model.config.get_text_config()
    head = model.get_output_embeddings()
    linear = [layer for layer in model.modules() if isinstance(layer, torch.nn.Linear | Conv1D) and layer is not head]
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
        lora_per_rank=sum(sum(layer.weight.shape) for layer in linear) or typical.lora_per_rank,
        embeddings=sum(table.numel() for table in tables),
    )


def _idle_parameters(model: Any, config: Any) -> float:
    """Return the parameters of the experts that a token is not routed to."""
    experts = next((getattr(config, name) for name in EXPERT_COUNTS if getattr(config, name, None)), None)
    chosen = getattr(config, "num_experts_per_tok", None)
    if not experts or not chosen:
        return 0.0
    routed = sum(parameter.numel() for name, parameter in model.named_parameters() if ".experts." in name)
    return float(routed * (1 - chosen / experts))
