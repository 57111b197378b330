"""Create language models and image classifiers of a given size, and load pretrained ones."""

import math
from collections.abc import Iterable, Sequence
from textwrap import shorten
from typing import Any

import torch
from torch import Tensor, nn
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageClassification,
    GPT2Config,
    LlamaConfig,
    ViTConfig,
)

from decent_opt.errors import ConfigError, describe_error
from decent_opt.recipes.support.tables import read_rows
from decent_opt.recipes.support.workers import world

# The name of an adapter's random factor, and of the one that starts at zero and must therefore be trained.
_LORA_FACTORS = {
    "lora_A": "lora_B",
    "lora_embedding_B": "lora_embedding_A",  # PEFT initializes an embedding's adapter the other way around.
    "lora_a": "lora_b",
    "lora_down": "lora_up",
}


def new_model(arch: str, layers: int, width: int, heads: int, context: int, tokenizer: Any) -> Any:
    """Create a randomly initialized GPT-2 or Llama-style model with tied embeddings and no dropout.

    Args:
        arch: "gpt2" or "llama".
        layers, width, heads, context: The model's dimensions. `width` is the hidden size.
        tokenizer: Provides the vocabulary. Its `model_max_length` is set to `context`.
    """
    end = tokenizer.eos_token_id
    config: dict[str, Any] = {"vocab_size": len(tokenizer), "bos_token_id": end, "eos_token_id": end}
    config["pad_token_id"] = tokenizer.pad_token_id
    # The usual 0.02 was meant for GPT-2's width of 768; with it, plain SGD barely trains much smaller models.
    config["initializer_range"] = 0.02 * math.sqrt(768 / width)
    if arch == "gpt2":
        config |= {"n_layer": layers, "n_embd": width, "n_head": heads, "n_positions": context}
        config |= dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
        model = AutoModelForCausalLM.from_config(GPT2Config(**config))
    else:
        config |= {"num_hidden_layers": layers, "hidden_size": width, "intermediate_size": 4 * width}
        config |= {"num_attention_heads": heads, "max_position_embeddings": context}
        model = AutoModelForCausalLM.from_config(LlamaConfig(**config, tie_word_embeddings=True))
    # Without a limit, text generation would request 256 tokens, which may exceed the context.
    tokenizer.model_max_length = model.generation_config.max_length = context
    model.loss_type = "ForCausalLM"  # transformers would fall back to this, but with a warning
    return model


def image_classifier(
    name: str, shape: Sequence[int], classes: Sequence[str], *, layers: int, width: int, heads: int, patch: int = 0
) -> Any:
    """Create a randomly initialized ViT, or load a pretrained model with a head for these classes.

    Args:
        name: The folder or Hub name of a pretrained model, or "" for a new ViT, which the keyword arguments configure.
        shape: The channels, height and width of the images.
        patch: The patch size in pixels, or 0 for a quarter of the image size.

    Raises:
        ConfigError: If the pretrained model cannot be loaded or does not accept this shape, or if the images cannot be
            divided into such patches.
    """
    if name:
        model = classifier(AutoModelForImageClassification, name, classes)
        try:  # some models accept images of any size, whatever their config says
            with torch.no_grad():
                model(pixel_values=torch.zeros(1, *shape))
        except (ValueError, RuntimeError) as error:
            raise ConfigError(f"{name} does not accept images of shape {tuple(shape)} ({error})") from None
        return model
    channels, height, across = shape
    patch = patch or max(1, height // 4)
    if height != across or height % patch:
        raise ConfigError(
            f"--patch must divide the image size, and images must be square, got {patch} for {height} x {across}."
        )
    sizes: dict[str, Any] = {"image_size": height, "patch_size": patch, "num_channels": channels}
    sizes |= {"hidden_size": width, "num_hidden_layers": layers, "num_attention_heads": heads}
    config = ViTConfig(**sizes, intermediate_size=2 * width, **_labels(classes))
    return AutoModelForImageClassification.from_config(config)


def classifier(kind: Any, name: str, classes: Sequence[str]) -> Any:
    """Load a pretrained model whose `config.id2label` names these classes.

    A model that was trained on the same classes keeps its head and its class order, which may differ from that of
    `classes`. Any other model gets a new head, even if its old one has the right size.

    Args:
        kind: An `AutoModelFor...Classification` class.
        name: The model's folder or Hub name.

    Raises:
        ConfigError: If the model cannot be loaded.
    """
    known = pretrained(AutoConfig, name).id2label or {}
    own = [known[number] for number in sorted(known)]
    keeps = sorted(own) == sorted(classes)
    names = own if keeps else list(classes)
    model = pretrained(kind, name, dtype=torch.float32, ignore_mismatched_sizes=True, **_labels(names))
    if not keeps and len(own) == len(names):  # a head of another size has already been reinitialized
        _renew(model)
    return model


def _labels(names: Sequence[str]) -> dict[str, Any]:
    """Return the config entries that map between class names and indices."""
    numbers = {name: number for number, name in enumerate(names)}
    return {"num_labels": len(names), "id2label": dict(enumerate(names)), "label2id": numbers}


def _renew(model: nn.Module) -> None:
    """Reinitialize all linear layers outside the base model."""
    for name, part in model.named_children():
        if name != getattr(model, "base_model_prefix", ""):
            for layer in part.modules():
                if isinstance(layer, nn.Linear):
                    nn.init.normal_(layer.weight, std=getattr(model.config, "initializer_range", 0.02))
                    if layer.bias is not None:
                        nn.init.zeros_(layer.bias)


def with_padding(tokenizer: Any, model: Any) -> None:
    """Set the padding token of a tokenizer and a model that lack one, as decoders often do."""
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token
    if model.config.pad_token_id is None:
        model.config.pad_token_id = tokenizer.pad_token_id


def sequence_length(settings: Any, columns: Sequence[str], tokenizer: Any, model: Any, default: int) -> int:
    """Return the number of tokens to cut texts to: `--length`, or else enough for all rows of `--data` and `--test`.

    Raises:
        ConfigError: If rows are too long for the model, and `--length` does not ask to cut them.
    """
    if not settings.data:
        return int(settings.length or default)
    limit = settings.length or min(tokenizer.model_max_length, getattr(model.config, "max_position_embeddings", 2**31))
    rows = [row for name in (settings.data, settings.test) for row in read_rows(name, columns, settings.map_columns)]
    lengths = [max(map(len, tokenizer(list(texts), verbose=False)["input_ids"])) for _, texts in rows]
    cut = [place for (place, _), length in zip(rows, lengths, strict=True) if length > limit]
    if cut and not settings.length:
        raise ConfigError(
            f"Rows must fit the model's {limit} tokens, got {len(cut)} longer of {len(rows)}. The first is {cut[0]}. "
            f"Pass --length {limit} to cut them."
        )
    if cut and world()[0] == 0:
        print(f"Cut {len(cut)} of {len(rows)} rows to --length {limit}. The first is {cut[0]}.")
    return int(settings.length or min(limit, max(default, *lengths)))


def freeze_random_factors(named_parameters: Iterable[tuple[str, Tensor]]) -> None:
    """Freeze the random factor of every adapter. Call it before wrapping the model and creating the optimizer."""
    trained = {f".{name}.": parameter for name, parameter in named_parameters if parameter.requires_grad}
    for name, parameter in trained.items():
        for factor, partner in _LORA_FACTORS.items():
            if f".{factor}." in name and name.replace(f".{factor}.", f".{partner}.") in trained:
                parameter.requires_grad_(False)


def with_adapters(
    model: Any, rank: int, task: str, targets: Sequence[str] | None = None, freeze_lora_a: bool = True
) -> Any:
    """Add LoRA adapters to the model and freeze its base weights.

    Args:
        task: peft's task type, "SEQ_CLS" or "CAUSAL_LM".
        targets: The names of the layers to adapt, or None for peft's default for this architecture.
        freeze_lora_a: Whether to train only B of each adapter's product B A, which needs a higher learning rate.

    Raises:
        ConfigError: If peft is not installed or does not support the model.
    """
    try:
        from peft import LoraConfig, TaskType, get_peft_model
    except ImportError:
        raise ConfigError("LoRA requires peft. Run `pip install peft`.") from None
    layers = None if targets is None else list(targets)
    config = LoraConfig(TaskType[task], r=rank, lora_alpha=2 * rank, target_modules=layers)
    try:
        adapted = get_peft_model(model, config)
    except ValueError as error:
        raise ConfigError(f"peft cannot add LoRA to {type(model).__name__} ({shorten(str(error), 150)})") from None
    if freeze_lora_a:
        freeze_random_factors(adapted.named_parameters())
    return adapted


def side_of(name: str) -> int:
    """Return the image size in pixels that a pretrained model expects, or 0 if it has none or `name` is empty."""
    size = getattr(pretrained(AutoConfig, name), "image_size", 0) if name else 0
    return size if isinstance(size, int) else size[0]


def pretrained(kind: Any, name: str, **options: Any) -> Any:
    """Call `kind.from_pretrained(name, **options)`, and report its errors in one line.

    Raises:
        ConfigError: With the loader's error and its cause, whose traceback would be printed by every worker.
    """
    try:
        return kind.from_pretrained(name, **options)
    except Exception as error:  # transformers lets through the errors of its HTTP library and of safetensors.
        raise ConfigError(f"Could not load {name!r} from a folder or the Hub: {describe_error(error)}") from error
