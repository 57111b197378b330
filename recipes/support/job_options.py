"""The options that the sft and dpo recipes add to TRL's. Each is both a flag and a key of a job file."""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import torch
from trl import DatasetMixtureConfig, ModelConfig
from trl.scripts.utils import DatasetConfig

from decent_opt.config.layers import Layer, Layers, Priority
from decent_opt.config.sources import read_mapping
from decent_opt.errors import ConfigError

# Besides these, every option that starts with "lora_" requires adapters.
NEED_ADAPTERS = ("target_modules", "freeze_lora_a", "use_rslora", "use_dora", "load_in_4bit", "load_in_8bit")
# These accept a loss of data. In a job file, they cover only the data that it names, or one entry of `datasets`.
ROW_SWITCHES = ("skip_invalid_rows", "truncate_long_rows")


@dataclass(frozen=True)
class JobFile:
    """The job file, if there is one, and those of its options that no flag overrides."""

    path: str = ""
    options: dict[str, Any] = field(default_factory=dict)

    @contextmanager
    def naming(self) -> Iterator[None]:
        """Add the file's name to a `ConfigError` that begins with one of its keys, or mentions the flag of one."""
        try:
            yield
        except ConfigError as error:
            if any(re.search(rf"(^|--){key}\b", str(error)) for key in self.options):
                raise ConfigError(f"{self.path}: {error}") from None
            raise

    @contextmanager
    def inside(self, key: str) -> Iterator[None]:
        """Begin a `ConfigError` about the content of an option with its key, if the job file sets it."""
        try:
            yield
        except ConfigError as error:
            if key in self.options and not str(error).startswith(key):
                raise ConfigError(f"{key}: {error}") from None
            raise

    def explain(self, error: Exception) -> str:
        """Return a library's message after the file's name, and the key whose value it quotes."""
        for key, value in self.options.items():
            words = value if isinstance(value, dict | list) else [value]
            if key not in str(error) and any(isinstance(word, str) and repr(word) in str(error) for word in words):
                return f"{self.path}: {key}: {error}"
        return f"{self.path}: {error}" if self.path else str(error)


@dataclass
class DatasetEntry(DatasetConfig):
    """An entry of `datasets`. Besides TRL's keys, `weight` keeps that share of its rows, drawn with `seed`."""

    weight: float | None = None
    seed: int = 0
    skip_invalid_rows: bool = False
    truncate_long_rows: bool = False

    def __post_init__(self) -> None:
        for name in ROW_SWITCHES:
            if not isinstance(value := getattr(self, name), bool):
                raise ConfigError(f"{name} must be true or false without quotes, got {value!r} for {self.path}.")
        for name, number in (("weight", float), ("fraction", float), ("seed", int)):
            if isinstance(value := getattr(self, name), str):  # in quotes
                try:
                    setattr(self, name, number(value))
                except ValueError:
                    raise ConfigError(f"{name} must be a number, got {value!r} for {self.path}.") from None
        if self.weight is not None and not (isinstance(self.weight, int | float) and 0 <= self.weight <= 1):
            raise ConfigError(f"weight must be a number from 0 to 1, got {self.weight!r} for {self.path}.")
        if self.weight is not None and self.fraction is not None:
            raise ConfigError(f"Only one of weight and fraction may be set, got both for {self.path}.")


@dataclass
class _OwnSettings:
    """The last base class of `Settings`, so that these fields are its first positional arguments."""

    data: list[str] = field(default_factory=list, metadata={"help": "files to train on, or NAME:SPLIT on the Hub"})
    test: list[str] = field(default_factory=list, metadata={"help": "files to evaluate on"})
    model: str = field(
        default="HuggingFaceTB/SmolLM2-135M-Instruct", metadata={"help": "folder or Hub name of a chat model"}
    )
    dtype: str | None = "float32"
    lora: int = field(default=0, metadata={"help": "short for --use_peft --lora_r RANK; 0 trains all weights"})
    target_modules: list[str] = field(
        default_factory=list, metadata={"help": "layers that get adapters; default: all linear layers but the head"}
    )
    freeze_lora_a: bool = field(default=False, metadata={"help": "train only LoRA's B, which needs a higher rate"})
    skip_invalid_rows: bool = field(default=False, metadata={"help": "count and skip invalid rows instead of stopping"})
    save_dtype: str | None = field(
        default=None,
        metadata={
            "help": "dtype of the final model; default: that of --model's files",
            "choices": ["float32", "bfloat16", "float16"],
        },
    )
    text_format: str = field(
        default="auto",
        kw_only=True,  # The positions of the later fields are released.
        metadata={
            "help": "how to read prompts and answers that are strings: chat applies the chat template, raw does not, "
            "as in plain TRL, and auto applies it unless the text already has one",
            "choices": ["auto", "chat", "raw"],
        },
    )
    label_meaning: str = field(
        default="auto",
        kw_only=True,
        metadata={
            "help": "what a 0 or false in a column such as label is: a verdict on the answer, whose row SFT leaves "
            "out, or a class; auto raises an error if it could be either",
            "choices": ["auto", "verdict", "class"],
        },
    )


@dataclass
class Settings(DatasetMixtureConfig, ModelConfig, _OwnSettings):
    """The model, the data and the adapters."""

    job_file = JobFile()  # It has no annotation, which would make it a flag.

    lora_r: int = field(default=0, metadata={"help": "LoRA's rank with --use_peft; 0 selects 16"})
    lora_alpha: int = field(default=0, metadata={"help": "LoRA's alpha; 0 selects twice the rank"})
    lora_dropout: float = field(default=0.0, metadata={"help": "LoRA's dropout"})
    test_datasets: list[DatasetEntry] = field(
        default_factory=list, metadata={"help": "in a job file, datasets to evaluate on, written like datasets"}
    )
    chat_template: str | None = field(default=None, metadata={"help": "Jinja text that replaces the model's template"})
    truncate_long_rows: bool = field(
        default=False, metadata={"help": "cut rows to --max_length, and skip those left without an answer"}
    )
    drop_unrendered: bool = field(
        default=False, metadata={"help": "train even if the chat template ignores reasoning, tools or a role"}
    )
    map_columns: list[str] = field(
        default_factory=list, metadata={"help": "your names for columns, as in prompt=Frage completion=Antwort"}
    )

    def __post_init__(self) -> None:
        self.datasets = _entries(self.datasets)
        self.test_datasets = _entries(self.test_datasets)
        DatasetMixtureConfig.__post_init__(self)
        ModelConfig.__post_init__(self)
        self.model = self.model_name_or_path or self.model
        if not (self.data or self.datasets):
            raise ConfigError("--data, or `datasets` in a job file, must name the training data, got neither.")
        if self.streaming:
            raise ConfigError("--streaming must be false, because all rows are checked before training, got true.")
        if self.lora < 0:
            raise ConfigError(f"--lora must be a positive rank to train adapters, got {self.lora}.")
        if self.use_bnb_nested_quant and not self.load_in_4bit:
            raise ConfigError("--use_bnb_nested_quant must be false without --load_in_4bit, got true.")
        if not self.has_adapters:
            for item in fields(self):
                is_set = getattr(self, item.name) not in (item.default, [])
                if is_set and (item.name in NEED_ADAPTERS or item.name.startswith("lora_")):
                    raise ConfigError(f"--lora must be a positive rank with --{item.name}, got {self.lora}.")

    @property
    def has_adapters(self) -> bool:
        """Whether LoRA adapters are trained instead of all weights."""
        return bool(self.lora or self.use_peft)


@dataclass
class JobArguments:
    """A mixin for TRL's training arguments, with the method and with defaults that also work without a GPU."""

    decent_opt: str | None = field(
        default=None,
        metadata={
            "help": "a method (allreduce, lossless, sparse, onebit, pd, cpd, blocks), off, a JSON or YAML file, or "
            "JSON text; overrides the block in DeepSpeed's JSON and DECENT_OPT_CONFIG; default: the 4-bit all-reduce"
        },
    )
    report_to: str = field(default="none", metadata={"help": "where to log, such as tensorboard or wandb"})
    # Without use_cpu, each process would train alone on a machine without GPUs.
    use_cpu: bool = not torch.cuda.is_available()
    # With None, TRL enables bf16 unless --fp16 is given.
    bf16: bool | None = None if torch.cuda.is_available() else False
    decent_opt_file = ""  # The job file, if `decent_opt` comes from there. With an annotation, it would be a flag.

    @property
    def decent_opt_source(self) -> Layers | None:
        """`decent_opt`, under the name that errors and warnings use for it: the job file's key, or the flag."""
        if self.decent_opt is None:
            return None
        flag = f"--decent_opt {shlex.quote(str(self.decent_opt))}"
        name = f"decent_opt in {self.decent_opt_file}" if self.decent_opt_file else flag
        return Layers((Layer(Priority.FLAG, name, self.decent_opt),))

    def __post_init__(self: Any) -> None:
        for name in ("deepspeed", "fsdp_config"):
            value = getattr(self, name)
            if isinstance(value, str) and value.endswith((".json", ".yaml", ".yml")):
                read_mapping(f"--{name}", Path(value), is_json=True, section="decent_opt")
        if self.fsdp_config and not (self.fsdp or os.environ.get("ACCELERATE_USE_FSDP") == "true"):
            raise ConfigError("--fsdp must be true with --fsdp_config, which has no effect otherwise, got false.")
        if self.use_cpu and (self.fsdp or self.deepspeed):
            raise ConfigError(
                "--fsdp and --deepspeed need GPUs and --use_cpu false, because on CPUs the Trainer silently uses DDP."
            )
        # TRL sets the old names by default, so transformers would warn of them in every job.
        for name in ("checkpointing", "checkpointing_kwargs"):
            if getattr(self, f"activation_{name}", False) is None:
                setattr(self, f"activation_{name}", getattr(self, f"gradient_{name}", None))
        super().__post_init__()  # type: ignore[misc]


def _entries(datasets: list[Any]) -> list[Any]:
    return [DatasetEntry(**(entry if isinstance(entry, dict) else vars(entry))) for entry in datasets]
