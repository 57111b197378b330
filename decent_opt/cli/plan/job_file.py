"""Translate a job file of the sft and dpo recipes into the options of `decent-opt plan`."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

from decent_opt.cli.plan.options import Options, read_choice
from decent_opt.config.sources import read_mapping
from decent_opt.errors import ConfigError
from decent_opt.planner.job import Job

# The options that change how a job trains, besides those that `recipe_flags` translates.
_OVERRIDES = ("model", "engine", "offload", "precision", "optimizer", "micro_batch", "tokens", "no_recompute")


def with_job_file(options: Options, path: Path, ranks: int) -> tuple[Options, str, str]:
    """Return the options with the file's values where no flag is given, those values as flags, and the edits it needs.

    The edits make the file match the flags, as far as `recipe_flags` cannot.
    """
    recipe, job = _parse(path, options.trl)
    found: dict[str, Any] = {"trl": recipe, "pretrained": True, "learning_rate": job.learning_rate}
    if options.parameters is None:
        found["model"] = job.model_name_or_path or job.model
    if (job.lora or job.use_peft) and options.lora is None and options.qlora is None:
        found["qlora" if job.load_in_4bit else "lora"] = job.lora or job.lora_r or 16
    if job.max_length is not None:
        sequences = job.per_device_train_batch_size * (2 if recipe == "dpo" else 1)  # chosen and rejected
        found["micro_batch"] = sequences * job.max_length
        found["tokens"] = found["micro_batch"] * job.gradient_accumulation_steps * ranks
    elif options.tokens is None:
        raise ConfigError(f"--tokens must be given, because {path} sets no max_length.")
    if job.max_steps > 0:
        found["steps"] = max(10, job.max_steps)

    on_cpu = job.use_cpu and options.gpu is None
    if on_cpu:
        found["device"] = "cpu"
    is_mixed = job.fp16 or (not on_cpu if job.bf16 is None else job.bf16)
    found["precision"] = "bf16-mixed" if is_mixed else "fp32"
    if job.dtype != "float32":  # The recipes' default. With "auto", nearly all chat models have 16 bits.
        found["precision"] = "bf16"
    found["optimizer"] = getattr(job.optim, "value", job.optim)
    fsdp = _mapping("fsdp_config", job.fsdp_config, path)
    recomputes = getattr(job, "activation_checkpointing", None)
    recomputes = job.gradient_checkpointing if recomputes is None else recomputes
    found["no_recompute"] = not (recomputes or fsdp.get("activation_checkpointing"))
    if job.fsdp:
        found |= {"engine": "fsdp2", "offload": bool(fsdp.get("cpu_offload")) or "offload" in str(job.fsdp)}
    match _mapping("deepspeed", job.deepspeed, path):
        case {"zero_optimization": {"stage": stage, "offload_optimizer": {"device": "cpu" | "nvme"}}} if stage:
            found |= {"engine": f"zero{stage}", "offload": True}
        case {"zero_optimization": {"stage": stage}} if stage:
            found["engine"] = f"zero{stage}"

    given = {name: getattr(options, name) for name in _OVERRIDES}
    changed = _as_flags({name: value for name, value in given.items() if value and str(value) != str(found.get(name))})
    edits = [f"match `{changed}`"] if changed else []
    if options.qlora is not None and found.pop("engine", None):
        found.pop("offload", None)
        edits.append("remove `fsdp` and `fsdp_config`" if job.fsdp else "remove `deepspeed`")
    taken = {name: value for name, value in found.items() if value is not False and not getattr(options, name)}
    texts: dict[str, Any] = {name: value is True or str(value) for name, value in taken.items()}
    return replace(options, **texts), _as_flags(taken), ", and to ".join(edits)


def recipe_flags(options: Options, job: Job) -> str:
    """Return the recipe's flags for the options that override a job file, each after a space."""
    flags = f" --lora {job.lora_rank}" * options.has_adapters + " --load_in_4bit" * (options.qlora is not None)
    return flags + (f" --learning_rate {job.learning_rate:g}" if options.learning_rate else "")


def _as_flags(values: dict[str, Any]) -> str:
    return " ".join(f"--{name.replace('_', '-')}" + f" {one}" * (one is not True) for name, one in values.items())


def _parse(path: Path, trl: str | None) -> tuple[str, Namespace]:
    """Return the recipe that accepts the file, and its flags. Creating the Trainer's arguments would need the GPUs."""
    recipes = (
        sorted(["sft", "dpo"], key=lambda name: name not in path.stem) if trl is None else [read_choice("trl", trl)]
    )
    errors = []
    for recipe in recipes:
        try:
            arguments = import_module(f"decent_opt.recipes.{recipe}").Arguments
        except ModuleNotFoundError as error:
            raise ConfigError(f"--job needs the recipes: {error}") from None
        from decent_opt.recipes.support.job_file import JobParser

        parser = JobParser(recipe, arguments)
        parser.set_defaults(use_cpu=False, bf16=None)  # The recipes' defaults depend on this machine's GPUs.
        try:
            return recipe, parser.parse_args(parser.flags_with_job(["--config", str(path)]))
        except ConfigError as error:
            errors.append(str(error))
    raise ConfigError(errors[0].replace("--config", "--job"))


def _mapping(key: str, value: Any, job_file: Path) -> Any:
    """Return an engine's settings. Their file is relative to the recipe's folder, which usually holds `jobs/`."""
    if not isinstance(value, str) or not value:
        return value if isinstance(value, dict) else {}
    places = (folder / value for folder in (Path(), *job_file.resolve().parents[:2]))
    file = next(filter(Path.is_file, places), Path(value))
    return read_mapping(f"{job_file}: {key}", file, is_json=True, section="decent_opt")
