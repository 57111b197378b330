"""New language models and image classifiers by their sizes, and models that there are."""

import math
from collections.abc import Sequence
from textwrap import shorten
from typing import Any

import torch
from torch import nn
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageClassification,
    GPT2Config,
    LlamaConfig,
    ViTConfig,
)

from decent_opt.errors import ConfigError


def new_model(arch: str, layers: int, width: int, heads: int, context: int, tokenizer: Any) -> Any:
    """A GPT-2 or Llama-style model with fresh weights, tied embeddings and no dropout.

    Args:
        arch: "gpt2" or "llama".
        layers, width, heads, context: sizes; `width` is the hidden size.
        tokenizer: gives the vocabulary, and is told how long a text may be.
    """
    end = tokenizer.eos_token_id
    config: dict[str, Any] = {"vocab_size": len(tokenizer), "bos_token_id": end, "eos_token_id": end}
    config["pad_token_id"] = tokenizer.pad_token_id
    # The usual 0.02 was meant for GPT-2's width of 768; in much smaller models plain SGD hardly moves with it.
    config["initializer_range"] = 0.02 * math.sqrt(768 / width)
    if arch == "gpt2":
        config |= {"n_layer": layers, "n_embd": width, "n_head": heads, "n_positions": context}
        config |= dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
        model = AutoModelForCausalLM.from_config(GPT2Config(**config))
    else:
        config |= {"num_hidden_layers": layers, "hidden_size": width, "intermediate_size": 4 * width}
        config |= {"num_attention_heads": heads, "max_position_embeddings": context}
        model = AutoModelForCausalLM.from_config(LlamaConfig(**config, tie_word_embeddings=True))
    # Who writes with the model asks for 256 tokens, unless he is told what it can do.
    tokenizer.model_max_length = model.generation_config.max_length = context
    model.loss_type = "ForCausalLM"  # transformers finds it out by itself, but says that it had to
    return model


def image_classifier(
    name: str, shape: Sequence[int], classes: Sequence[str], *, layers: int, width: int, heads: int, patch: int = 0
) -> Any:
    """A ViT with fresh weights, or a pretrained model with a classifier for these classes.

    Args:
        name: of the pretrained one: a folder or a hub name; "" for a new ViT, for which the rest is.
        shape: channels, height and width of the images.
        patch: side of a patch in pixels; 0: a quarter of the image's.

    Raises:
        ConfigError: the pretrained model takes other images, or these cannot be cut into such patches; or as
            `pretrained`.
    """
    if name:
        model = classifier(AutoModelForImageClassification, name, classes)
        try:  # some take images of any size, whatever their config says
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
    """A model whose `config.id2label` names these classes.

    One that was trained on them keeps its classifier and their order, which need not be that of `classes`. Any other
    gets a new classifier, also where it has one for as many.

    Args:
        kind: an `AutoModelFor...Classification`.
        name: of the model: a folder or a hub name.

    Raises:
        ConfigError: as `pretrained`.
    """
    known = pretrained(AutoConfig, name).id2label or {}
    own = [known[number] for number in sorted(known)]
    keeps = sorted(own) == sorted(classes)
    names = own if keeps else list(classes)
    model = pretrained(kind, name, dtype=torch.float32, ignore_mismatched_sizes=True, **_labels(names))
    if not keeps and len(own) == len(names):  # of another size it is new already
        _renew(model)
    return model


def _labels(names: Sequence[str]) -> dict[str, Any]:
    """What a config says of classes, both ways."""
    numbers = {name: number for number, name in enumerate(names)}
    return {"num_labels": len(names), "id2label": dict(enumerate(names)), "label2id": numbers}


def _renew(model: nn.Module) -> None:
    """Fresh weights for all that stands on the base model."""
    for name, part in model.named_children():
        if name != getattr(model, "base_model_prefix", ""):
            for layer in part.modules():
                if isinstance(layer, nn.Linear):
                    nn.init.normal_(layer.weight, std=getattr(model.config, "initializer_range", 0.02))
                    if layer.bias is not None:
                        nn.init.zeros_(layer.bias)


def with_padding(tokenizer: Any, model: Any) -> None:
    """Let a decoder's tokenizer fill up short texts, and tell the model by what."""
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token
    if model.config.pad_token_id is None:
        model.config.pad_token_id = tokenizer.pad_token_id


def with_adapters(model: Any, rank: int, task: str, targets: Sequence[str] | None = None) -> Any:
    """The model with LoRA's adapters, which alone are trained.

    An adapter is B A. All workers keep the A that they begin with, so that their average is that of what the adapters
    do. Where both were trained the test loss was higher.

    Args:
        task: as peft calls it, "SEQ_CLS" or "CAUSAL_LM".
        targets: names of the layers to adapt; None: what peft takes for this kind of model.

    Raises:
        ConfigError: peft is missing, or does not know the model.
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
    for name, parameter in adapted.named_parameters():
        if ".lora_A." in name:
            parameter.requires_grad_(False)
    return adapted


def side_of(name: str) -> int:
    """The side in pixels of the images that a pretrained model is for; 0 if it is for any, or for no name."""
    size = getattr(pretrained(AutoConfig, name), "image_size", 0) if name else 0
    return size if isinstance(size, int) else size[0]


def pretrained(kind: Any, name: str, **options: Any) -> Any:
    """`kind.from_pretrained(name, **options)`.

    Raises:
        ConfigError: there is no such folder or hub name, or what is there is no such model. transformers says it in
            ten lines, on every worker.
    """
    try:
        return kind.from_pretrained(name, **options)
    except (OSError, ValueError) as error:
        reason = shorten(str(error), 150, placeholder=" ...")
        raise ConfigError(
            f"--model must be a folder in the Hugging Face format or a Hub name, got {name!r} ({reason})"
        ) from None
