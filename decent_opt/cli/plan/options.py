"""The options of `decent-opt plan`, and their spellings in data sheets, `nvidia-smi` and other tools."""

import re
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.planner.job import Job
from decent_opt.planner.workload import GPU_MODELS, Gpu

MODEL = "Model and training"
CLUSTER = "Cluster"
OUTPUT = "Output"


class Optimizer(StrEnum):
    """The base optimizer: AdamW or one like it, with full or 8-bit moments, SGD with momentum, or Muon."""

    adamw = "adamw"
    adamw8bit = "adamw8bit"
    sgd = "sgd"
    muon = "muon"

    def applied_to(self, job: Job) -> Job:
        """Return the job with this optimizer."""
        return replace(job, optimizer=self.value.removesuffix("8bit"), eight_bit=self is Optimizer.adamw8bit)


def _option(panel: str, metavar: str | None, text: str, *names: str) -> Any:
    """Return an option that `--help` lists under the heading `panel`."""
    return typer.Option(*names, help=text, metavar=metavar, rich_help_panel=panel)


@dataclass(frozen=True)
class Options:
    """The command line as it was typed. Typer reads the annotations, so they must not be postponed."""

    job: Annotated[
        Path | None, _option(MODEL, "FILE", "A job file of the sft or dpo recipe. Other flags override its values.")
    ] = None
    model: Annotated[
        str | None, _option(MODEL, "NAME", "A Hugging Face model name or folder. Only its config.json is read.")
    ] = None
    parameters: Annotated[str | None, _option(MODEL, "N", "The model's size, instead of --model: 250M, 7B.")] = None
    tokens: Annotated[str | None, _option(MODEL, "N", "Tokens per optimizer step over all GPUs: 64K, 1M.")] = None
    step: Annotated[
        str | None,
        _option(
            MODEL, "TIME", "Seconds that one host computes on its share of a step, instead of --gpu with --tokens."
        ),
    ] = None
    micro_batch: Annotated[
        str | None, _option(MODEL, "N", "Tokens, not sequences, per GPU and forward pass. Default: 2048.")
    ] = None
    precision: Annotated[
        str | None,
        _option(
            MODEL, "NAME", "fp32, bf16-mixed (float32 weights; default with --gpu) or bf16 (default with --gpu --lora)."
        ),
    ] = None
    optimizer: Annotated[
        str | None, _option(MODEL, "NAME", "adamw (default), adamw8bit, sgd with momentum, or muon.")
    ] = None
    lora: Annotated[str | None, _option(MODEL, "RANK", "Train LoRA adapters on all linear layers.")] = None
    qlora: Annotated[str | None, _option(MODEL, "RANK", "Like --lora, with the frozen weights in 4 bits.")] = None
    activations: Annotated[
        str | None, _option(MODEL, "SIZE", "Activations per GPU: 20gb. Estimated with --model or --gpu, otherwise 0.")
    ] = None
    steps: Annotated[str | None, _option(MODEL, "N", "Optimizer steps in the whole run. Default: 10000.")] = None
    pretrained: Annotated[
        bool, _option(MODEL, None, "The run fine-tunes a model. Implied by --lora.", "--pretrained")
    ] = False
    trainer: Annotated[bool, _option(MODEL, None, "The script uses the Trainer or Accelerate.", "--trainer")] = False
    hosts: Annotated[str | None, _option(CLUSTER, "N", "The number of hosts.")] = None
    gpus_per_host: Annotated[str, _option(CLUSTER, "N", "The GPUs in each host.")] = "1"
    workers: Annotated[
        str | None, _option(CLUSTER, "N", "The total number of GPUs, instead of --hosts.", "--workers", "-n")
    ] = None
    gpu: Annotated[str | None, _option(CLUSTER, "NAME", f"One of {', '.join(GPU_MODELS)}.")] = None
    memory: Annotated[str | None, _option(CLUSTER, "SIZE", "Memory per GPU. Default: that of --gpu, or 80gb.")] = None
    bandwidth: Annotated[
        str | None, _option(CLUSTER, "RATE", "Network bandwidth per host: 100mbit, 10G, 10Gb/s, or local.")
    ] = None
    inside: Annotated[
        str | None,
        _option(CLUSTER, "LINK", "The link inside a host: nvlink, pcie, 200gbit. Default: that of --gpu, or nvlink."),
    ] = None
    network: Annotated[
        str | None, _option(CLUSTER, "NAME", "tcp, or rdma (InfiniBand, RoCE, EFA), the default from 100gbit.")
    ] = None
    latency: Annotated[str | None, _option(CLUSTER, "TIME", "One-way latency. Default: 0.5ms, or 10us with rdma.")] = (
        None
    )
    device: Annotated[str | None, _option(CLUSTER, "NAME", "The device that trains: gpu (default) or cpu.")] = None
    show_all: Annotated[
        bool, _option(OUTPUT, None, "List all rows, also those that do not fit or use fewer hosts.", "--all")
    ] = False
    write: Annotated[
        Path | None, _option(OUTPUT, "FILE", "Write a method's configuration to a new .yaml or .json file.")
    ] = None
    row: Annotated[str | None, _option(OUTPUT, "N", "Show or --write this row instead of the answer.")] = None
    as_json: Annotated[bool, _option(OUTPUT, None, "Print all rows as JSON.", "--json")] = False
    engine: Annotated[
        str | None,
        _option(
            MODEL,
            "NAME",
            "fsdp2, zero3, zero2, or megatron (its distributed optimizer). Default: DDP if it fits, else FSDP2.",
        ),
    ] = None
    offload: Annotated[
        bool, _option(MODEL, None, "Offload the optimizer to the CPU, and with FSDP2 the weights.", "--offload")
    ] = False
    learning_rate: Annotated[
        str | None, _option(MODEL, "RATE", "The peak rate, on AdamW's scale. Default: 3e-4; 2e-5 for full fine-tuning.")
    ] = None
    weight_rms: Annotated[str, _option(MODEL, "X", "The root mean square of the weights.")] = "0.02"
    host_memory: Annotated[
        str | None, _option(CLUSTER, "SIZE", "Free memory per host, for the cache and offloading. Default: enough.")
    ] = None
    no_recompute: Annotated[
        bool, _option(MODEL, None, "The script does not use gradient checkpointing.", "--no-recompute")
    ] = False
    active_parameters: Annotated[
        str | None, _option(MODEL, "N", "The parameters that a token passes through in a mixture of experts: 3B.")
    ] = None
    explain: Annotated[
        bool, _option(OUTPUT, None, "Add the assumptions, and the time of a start and a save.", "--explain")
    ] = False
    trl: Annotated[str | None, _option(MODEL, "NAME", "The script uses TRL: sft or dpo. Implies --trainer.")] = None

    @property
    def has_adapters(self) -> bool:
        """Whether only LoRA adapters are trained."""
        return self.lora is not None or self.qlora is not None


# -- spellings ---------------------------------------------------------------------------------------------------------

# For each option: each of its values, and its other names as `normalized` returns them.
_SYNONYMS = {
    "network": {"tcp": "ethernet eth socket sockets tcpip", "rdma": "infiniband ib roce rocev2 efa"},
    "engine": {
        "fsdp2": "fsdp",
        "zero3": "deepspeedzero3 zerostage3",
        "zero2": "deepspeedzero2 zerostage2",
        "megatron": "megatroncore megatronlm mcore",
    },
    "precision": {"fp32": "float32", "bf16-mixed": "mixed amp mixedbf16 bfloat16mixed", "bf16": "bfloat16 bf16true"},
    "optimizer": {
        "adamw": "adam adamwtorch adamwtorchfused adamw32bit pagedadamw32bit",
        "adamw8bit": "adam8bit adamwbnb8bit adamwtorch8bit pagedadamw8bit",
        "sgd": "",
        "muon": "",
    },
    "trl": {"sft": "sfttrainer", "dpo": "dpotrainer"},
    "device": {"cpu": "", "gpu": "cuda"},
    "inside": {"nvlink": "nvswitch", "pcie": "pci pciexpress"},
}
_GPU_MEMORY = re.compile(r"(?<= )([0-9]{2,3}) ?(?:gi?b?)?\b")
_GPU_FILLER = re.compile(r"\b(?:nvidia|geforce|tesla|gpu|hbm[23]e?)\b|sxm[456]?|rtx")
_SOLD_AS_GB = {"a10": 24, "l4": 24, "l40s": 48, "b200": 192}  # The table has the memory that a program can use.


def normalized(field: str, text: str) -> str:
    """Return the value of an option that `text` stands for, or else `text` in lower case and without punctuation."""
    word = _letters_and_digits(text)
    return next((value for value, others in _SYNONYMS[field].items() if word in others.split()), word)


def read_choice(field: str, text: str) -> str:
    """Return the choice that `text` names.

    Raises:
        ConfigError: If it names none.
    """
    word = _letters_and_digits(normalized(field, text))
    for choice in _SYNONYMS[field]:
        if _letters_and_digits(choice) == word:
            return choice
    names = ", ".join(_SYNONYMS[field])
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
