"""Read the names that `decent-opt plan` takes, in the spellings of data sheets, `nvidia-smi` and other tools."""

from __future__ import annotations

import re
from dataclasses import replace
from enum import Enum
from typing import TypeVar

from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.workload import GPU_MODELS, Gpu

Choice = TypeVar("Choice", bound=Enum)

# For each option: a value, and its other names as `normalized` returns them.
_SYNONYMS = {
    "network": {"rdma": "infiniband ib roce rocev2 efa", "tcp": "ethernet eth socket sockets tcpip"},
    "engine": {
        "fsdp2": "fsdp",
        "zero3": "deepspeedzero3 zerostage3",
        "zero2": "deepspeedzero2 zerostage2",
        "megatron": "megatroncore megatronlm mcore",
    },
    "precision": {"fp32": "float32", "bf16": "bfloat16 bf16true", "bf16-mixed": "mixed amp mixedbf16 bfloat16mixed"},
    "optimizer": {"adamw": "adam adamwtorch adamwtorchfused", "adamw8bit": "adam8bit adamwbnb8bit"},
    "device": {"gpu": "cuda"},
    "inside": {"nvlink": "nvswitch", "pcie": "pci pciexpress"},
}
_GPU_MEMORY = re.compile(r"(?<= )([0-9]{2,3}) ?(?:gi?b?)?\b")
_GPU_FILLER = re.compile(r"\b(?:nvidia|geforce|tesla|gpu|hbm[23]e?)\b|sxm[456]?|rtx")
_SOLD_AS_GB = {"l40s": 48, "b200": 192}  # The table has the memory that a program can use.


def normalized(field: str, text: str) -> str:
    """Return the value of an option that `text` stands for, or else `text` in lower case and without punctuation."""
    word = _letters_and_digits(text)
    return next((value for value, others in _SYNONYMS[field].items() if word in others.split()), word)


def read_choice(field: str, text: str, choices: type[Choice]) -> Choice:
    """Return the choice that `text` names.

    Raises:
        ConfigError: If it names none.
    """
    word = _letters_and_digits(normalized(field, text))
    for choice in choices:
        if _letters_and_digits(choice.value) == word:
            return choice
    names = ", ".join(choice.value for choice in choices)
    raise ConfigError(f"--{field} must be one of {names}, got {short_repr(text)}")


def read_gpu(name: str) -> Gpu:
    """Return the GPU of a name such as "4090", "A100-80GB" or "NVIDIA H100 80GB HBM3".

    Raises:
        ConfigError: If the model is unknown, or is not known with the memory that the name gives.
    """
    text = re.sub(r"[-_\s]+", " ", name.lower()).replace("pci e", "pcie")
    memory = _GPU_MEMORY.search(text)
    model = _GPU_FILLER.sub("", _GPU_MEMORY.sub("", text, count=1)).replace("pcie", "").replace(" ", "")
    is_pcie = "pcie" in text
    keys = [model, f"rtx{model}", f"{model}-40gb"]
    if is_pcie:
        keys.insert(0, f"{model}-pcie")
    for key in filter(GPU_MODELS.__contains__, keys):
        card = GPU_MODELS[key]
        if memory is None or int(memory[1]) in (card.memory_gb, _SOLD_AS_GB.get(key)):
            return replace(card, interconnect="pcie") if is_pcie else card
    raise ConfigError(
        f"--gpu must be one of {', '.join(GPU_MODELS)}, got {short_repr(name)}. "
        "For another GPU, pass --step and --memory."
    )


def _letters_and_digits(text: str) -> str:
    return re.sub(r"[-_/\s]", "", text.lower())
