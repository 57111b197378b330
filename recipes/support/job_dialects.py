"""Translate the keys of job files that were written for TRL's CLI, the alignment-handbook or older versions of both."""

from collections.abc import Collection
from typing import Any

from decent_opt.errors import ConfigError

Job = dict[str, Any]

# A key is renamed only if the installed versions lack it and have the other name.
RENAMED = {
    "torch_dtype": "dtype",
    "max_seq_length": "max_length",
    "evaluation_strategy": "eval_strategy",
    "hub_model_revision": "hub_revision",
    "preprocessing_num_workers": "dataset_num_proc",
    "dataset_streaming": "streaming",
    "use_liger": "use_liger_kernel",
    "gradient_checkpointing": "activation_checkpointing",
    "gradient_checkpointing_kwargs": "activation_checkpointing_kwargs",
}
# What to do about the keys that have no equivalent.
ADVICE = {
    **dict.fromkeys(("max_prompt_length", "max_completion_length"), "remove it; TRL now truncates only to max_length"),
    **dict.fromkeys(
        ("num_processes", "num_machines", "machine_rank", "main_process_ip", "main_process_port"),
        "set it in the launch command",
    ),
    **dict.fromkeys(("dataset_config", "dataset_train_split", "dataset_test_split"), "it needs dataset_name"),
    **dict.fromkeys(("dataset_splits", "dataset_configs"), "it needs dataset_mixer"),
    "overwrite_output_dir": "remove it; the recipes always write into an existing folder",
    "logging_dir": "set TENSORBOARD_LOGGING_DIR under env",
    "accelerate_config": "use deepspeed or fsdp",
    **dict.fromkeys(("epochs", "num_epochs"), "use num_train_epochs"),
    **dict.fromkeys(("batch_size", "micro_batch_size"), "use per_device_train_batch_size"),
    "mixed_precision": "use bf16 or fp16",
    "group_by_length": "use train_sampling_strategy: group_by_length",
}
# Removed switches, each with the value that describes what the recipes do anyway.
_DEFAULTS = {
    "overwrite_output_dir": True,
    "save_safetensors": True,
    "group_by_length": False,
    "ignore_bias_buffers": False,
}
_DATA_KEYS = ("data", "datasets", "dataset_name", "dataset_mixture", "dataset_mixer")
_MIXTURE_NAMES = {"id": "path", "config": "name"}
# The keys whose values are text, at the top level or in a mixture.
TEXT_KEYS = {"dataset_name", "dataset_mixer", "hub_model_revision", *_MIXTURE_NAMES}
TEXT_KEYS |= {"dataset_config", "dataset_configs", "dataset_train_split", "dataset_test_split", "dataset_splits"}


def translate(job: Job, known: Collection[str], evaluates: bool) -> Job:
    """Return the job with the recipe's own keys. Those without an equivalent stay, for the caller to report.

    Args:
        known: The recipe's options.
        evaluates: Whether the job asks for evaluation. Otherwise, its test split does not have to exist.
    """
    job = {key: value for key, value in job.items() if value is not None or key in known or key not in ADVICE}
    if (reentrant := job.pop("gradient_checkpointing_use_reentrant", None)) is not None:
        _set(job, "gradient_checkpointing_kwargs", {"use_reentrant": reentrant}, "gradient_checkpointing_use_reentrant")
    for old, new in RENAMED.items():
        if old in job and old not in known and new in known:
            _set(job, new, job.pop(old), old)
    if job.pop("use_flash_attention_2", False):
        _set(job, "attn_implementation", "flash_attention_2", "use_flash_attention_2")
    if job.get("packing_strategy") == "ffd":  # TRL renamed it.
        job["packing_strategy"] = "bfd"
    for key, value in _DEFAULTS.items():
        if job.get(key) is value:
            del job[key]
    if "warmup_ratio" in job and "warmup_ratio" not in known:
        _translate_warmup(job)

    if len(sources := [key for key in _DATA_KEYS if job.get(key)]) > 1:
        raise ConfigError(f"only one of {' and '.join(sources)} may name the data, got {len(sources)}.")
    if name := job.pop("dataset_name", None):
        entry = {"path": name, "name": job.pop("dataset_config", None)}
        job["datasets"] = [entry | {"split": job.pop("dataset_train_split", "train")}]
        _add_test_data(job, [entry | {"split": job.pop("dataset_test_split", "test")}], evaluates)
    if mixture := job.pop("dataset_mixture", None):
        _translate_mixture(job, mixture)
    if mixer := job.pop("dataset_mixer", None):
        _translate_mixer(job, mixer, evaluates)
    if (mixture or mixer) and "shuffle_dataset" in known:  # The handbook mixes the datasets before they are packed.
        job.setdefault("shuffle_dataset", True)
    for split in ("train", "test"):  # These are the names of a mixture's two parts.
        if job.get(f"dataset_{split}_split") == split:
            del job[f"dataset_{split}_split"]
    return job


def _set(job: Job, key: str, value: Any, source: str) -> None:
    if job.setdefault(key, value) != value:
        raise ConfigError(f"{source} and {key} must agree, got {value!r} and {job[key]!r}.")


def _translate_warmup(job: Job) -> None:
    ratio = job.pop("warmup_ratio") or 0
    if not _is_share(ratio) or float(ratio) == 1:
        raise ConfigError(f"warmup_ratio must be at least 0 and less than 1, got {ratio!r}.")
    job["warmup_steps"] = job.get("warmup_steps") or ratio  # As in transformers 4, a number of steps takes precedence.


def _is_share(value: Any) -> bool:
    try:
        return 0 <= float(value) <= 1  # YAML reads 1e-2 as a string.
    except (TypeError, ValueError):
        return False


def _add_test_data(job: Job, entries: list[Job], evaluates: bool) -> None:
    if evaluates and not (job.get("test") or job.get("test_split_size")):
        job.setdefault("test_datasets", entries)


def _translate_mixture(job: Job, mixture: Any) -> None:
    """Translate the handbook's list of datasets, of which each contributes a random share of its rows."""
    entries = mixture.get("datasets") if isinstance(mixture, dict) else None
    if not isinstance(entries, list) or not all(isinstance(entry, dict) and "id" in entry for entry in entries):
        raise ConfigError(f"dataset_mixture must have a list of datasets that each have an id, got {mixture!r:.100}.")
    job["datasets"] = [
        {"seed": mixture.get("seed", 0)} | {_MIXTURE_NAMES.get(key, key): value for key, value in entry.items()}
        for entry in entries
    ]
    if size := mixture.get("test_split_size"):
        _set(job, "test_split_size", size, "dataset_mixture.test_split_size")
    for key, value in mixture.items():
        if key not in ("datasets", "seed", "test_split_size"):
            job[f"dataset_mixture.{key}"] = value


def _translate_mixer(job: Job, mixer: Any, evaluates: bool) -> None:
    """Translate the handbook's older mapping from datasets to shares. A split's name says what it is for."""
    if not isinstance(mixer, dict) or not all(map(_is_share, mixer.values())):
        raise ConfigError(f"dataset_mixer must map datasets to shares from 0 to 1, got {mixer!r:.100}.")
    splits = job.pop("dataset_splits", ["train", "test"])
    if not isinstance(splits, list) or not all("train" in str(split) or "test" in str(split) for split in splits):
        raise ConfigError(f"dataset_splits must be a list of names that contain train or test, got {splits!r}.")
    subsets = job.pop("dataset_configs", None) or [None] * len(mixer)
    if not isinstance(subsets, list) or len(subsets) != len(mixer):
        raise ConfigError(f"dataset_configs must list one subset for each of {len(mixer)} datasets, got {subsets!r}.")
    datasets = zip(mixer, subsets, strict=True)
    entries = [{"path": path, "name": subset, "split": split} for path, subset in datasets for split in splits]
    job["datasets"] = [
        entry | {"weight": float(mixer[entry["path"]])} for entry in entries if "train" in entry["split"]
    ]
    _add_test_data(job, [entry for entry in entries if "train" not in entry["split"]], evaluates)
