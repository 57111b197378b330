"""Describe what a Trainer's checkpoints depend on but do not contain, and compare such descriptions.

A description maps names to text, or to sketches of weights. It omits paths, the logging and the number of steps.
"""

from __future__ import annotations

import json
from typing import Any

import torch
from transformers import PretrainedConfig

from decent_opt._signatures import get_annotations, signature
from decent_opt.communication import Transport, agreement, gather_results
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.hugging_face.data_digest import data_digest, data_digest_of_0_6_0, is_of_0_6_0
from decent_opt.integrations._internal.hugging_face.fingerprints import digest, is_same_sketch, sketch_weights
from decent_opt.integrations._internal.hugging_face.layout import has_own_parallelism, is_fsdp1
from decent_opt.integrations._internal.hugging_face.recovery_copy import frozen_adapters, unwrapped_name

BATCH = "the global batch size"
TRAINED = "the trained parameters"
ROWS_DIGEST = "decent_rows_digest"  # an attribute of the recipes' arguments, of the rows before TRL packs them
_DATA = "the training data"
_REFERENCES = ("ref_model", "teacher_model", "reward_model")  # attributes of TRL's trainers
_ARGUMENTS = """
    learning_rate lr_scheduler_type lr_scheduler_kwargs warmup_steps warmup_ratio optim weight_decay adam_beta1
    adam_beta2 adam_epsilon max_grad_norm label_smoothing_factor neftune_noise_alpha data_seed dataloader_drop_last
    group_by_length train_sampling_strategy max_length truncation_mode completion_only_loss assistant_only_loss
    loss_type loss_weights beta label_smoothing
"""


def describe_job(trainer: Any, transport: Transport, has_fixed_start: bool) -> dict[str, Any]:
    """Return the description of a Trainer's job before it loads a checkpoint. Collective.

    Args:
        has_fixed_start: Whether every launch builds the same initial model, which then belongs to the job.

    Raises:
        Disagreement: On every rank, if the hosts' jobs differ.
    """
    args = trainer.args
    with agreement(transport):
        models = _weights(trainer, has_fixed_start)
        has_weights = not any(weight.is_meta for weights in models.values() for weight in weights.values())
        # Under FSDP, only each host's first rank may have loaded the model.
        speaks_for_host = transport.rank == 0 or (args.local_process_index == 0 and has_weights)
        sketches = {name: sketch_weights(weights, args.device, speaks_for_host) for name, weights in models.items()}
        own = _settings(trainer) | _data(trainer) if speaks_for_host else None
    batch = args.train_batch_size * args.gradient_accumulation_steps
    answers = transport.gather((own, sketches, batch, args.seed))
    described, sketched, batches, seeds = zip(*answers, strict=True)
    jobs: dict[int, dict[str, Any]] = {rank: job for rank, job in enumerate(described) if job is not None}
    for name in set.intersection(*map(set, sketched)):
        of_shards = torch.stack([of_rank[name][1] for of_rank in sketched]).mean(0)
        for rank, job in jobs.items():
            job[name] = (sketched[rank][name][0] + of_shards).tolist()
    if not _splits_one_dataset(trainer) and len({job[_DATA] for job in jobs.values()}) > 1:
        del jobs[0][_DATA]
    for rank, job in jobs.items():
        if changes := differences(job, jobs[0]):
            raise Disagreement(
                f"All hosts must run the same job, but rank {rank} differs from rank 0 in "
                f"{', '.join(changes.values())}. Give them the same model files, data and options, and seed any "
                "random weights or data."
            )
    return jobs[0] | {BATCH: str(batches[0] if trainer.accelerator.split_batches else sum(batches)), "seed": seeds[0]}


def has_data_of_0_6_0(job: dict[str, Any]) -> bool:
    """Return whether a stored description has the digest of the data that version 0.6.0 calculated."""
    return _DATA in job and is_of_0_6_0(job[_DATA])


def as_of_0_6_0(job: dict[str, Any], trainer: Any, transport: Transport) -> dict[str, Any]:
    """Return a description that can be compared with one of version 0.6.0. Collective."""
    if _DATA not in job:
        return job

    def own_digest() -> str | None:
        return data_digest_of_0_6_0(trainer.train_dataset, not _has_date(trainer)) if transport.rank == 0 else None

    return job | {_DATA: gather_results(transport, own_digest)[0]}


def differences(job: dict[str, Any], other: dict[str, Any]) -> dict[str, str]:
    """Return a phrase for each entry that differs. Entries that one lacks, as with other libraries, do not count."""
    changes = {}
    for name in filter(other.__contains__, job):
        if isinstance(job[name], list):
            if not is_same_sketch(job[name], other[name]):
                changes[name] = name
        elif job[name] != other[name]:
            is_digest = str(job[name]).startswith("checksum")
            changes[name] = name if is_digest else f"{name} ({job[name]} instead of {other[name]})"
    return changes


def _weights(trainer: Any, has_fixed_start: bool) -> dict[str, dict[str, Any]]:
    """Return, by model, the weights that define the job. A checkpoint without adapters has its frozen weights."""
    if has_own_parallelism(trainer.accelerator, trainer.model):
        return {}
    models = {}
    parameters = _parameters(trainer, trainer.model)
    if hasattr(trainer.model, "peft_config"):
        adapters = frozen_adapters(trainer.model)
        # PEFT keeps the unused, often random original of a module that it trains in full.
        base = {name: p for name, p in parameters.items() if name not in adapters and ".original_module." not in name}
        models["the base model's weights"] = {name: p for name, p in base.items() if not p.requires_grad}
    elif has_fixed_start:
        models["the model's initial weights"] = parameters
    for name in _REFERENCES:
        if isinstance(model := getattr(trainer, name, None), torch.nn.Module) and not is_fsdp1(trainer.accelerator):
            models[f"the weights of {name}"] = _parameters(trainer, model)
    return models


def _parameters(trainer: Any, model: torch.nn.Module) -> dict[str, Any]:
    model = trainer.accelerator.unwrap_model(model, keep_torch_compile=False)
    free_gathered(model)
    return {unwrapped_name(name): parameter for name, parameter in model.named_parameters()}


def _settings(trainer: Any) -> dict[str, str]:
    model = trainer.model
    values = {name: vars(trainer.args)[name] for name in _ARGUMENTS.split() if name in vars(trainer.args)}
    values["optim"] = values["optim"].removesuffix("_fused")
    configs = {f"the {name} adapter's": vars(config) for name, config in getattr(model, "peft_config", {}).items()}
    configs["the model's"] = _architecture(getattr(model, "config", None))
    deepspeed = getattr(trainer.accelerator.state.deepspeed_plugin, "deepspeed_config", {})
    configs |= {
        f"the DeepSpeed {key}'s": deepspeed.get(key, {}).get("params", {}) for key in ("optimizer", "scheduler")
    }
    for owner, config in configs.items():
        for name, value in config.items():
            is_setting = type(value) in (int, float) or name.startswith(("rope_", "alpha_pattern", "use_rslora"))
            if is_setting and not name.endswith(("token_id", "total_num_steps")):  # The Trainer sets these.
                values[f"{owner} {name}"] = value
    trained = {name: p for name, p in _parameters(trainer, model).items() if p.requires_grad}
    shapes = {name: list(getattr(parameter, "ds_shape", parameter.shape)) for name, parameter in trained.items()}
    return {TRAINED: digest(shapes)} | {name: _as_text(value) for name, value in values.items()}


def _architecture(config: object) -> dict[str, Any]:
    """Return the fields that a config of transformers declares. Scripts keep anything else there, such as the rank."""
    if not isinstance(config, PretrainedConfig):
        return {}
    declared = {"rope_theta", "rope_scaling", "rope_parameters"}
    for kind in type(config).__mro__:
        declared |= {*get_annotations(kind), *signature(kind.__init__).parameters}  # type: ignore[misc]
    return {name: value for name, value in vars(config).items() if name in declared}


def _as_text(value: object) -> str:
    return json.dumps(value, sort_keys=True, default=lambda item: type(item).__name__).removesuffix(".0")


def _tokenizer(trainer: Any) -> Any:
    return getattr(trainer.processing_class, "tokenizer", trainer.processing_class)


def _has_date(trainer: Any) -> bool:
    """Return whether the tokens change every day, as with the chat template of Llama 3.2."""
    return "strftime_now" in str(getattr(_tokenizer(trainer), "chat_template", None))


def _data(trainer: Any) -> dict[str, str]:
    tokenizer = _tokenizer(trainer)
    template = getattr(tokenizer, "chat_template", None)
    has_date = _has_date(trainer)
    data = {_DATA: data_digest(trainer.train_dataset, uses_tokens=not has_date)}
    if has_date and hasattr(trainer.args, ROWS_DIGEST):
        data["the text of the training data"] = digest(getattr(trainer.args, ROWS_DIGEST))
    if hasattr(tokenizer, "get_vocab"):
        data |= {"the vocabulary": digest(tokenizer.get_vocab()), "the chat template": digest(template)}
    return data


def _splits_one_dataset(trainer: Any) -> bool:
    """Return whether all ranks need the same dataset. A subclass's data loader may read each host's own."""
    is_usual_loader = trainer.get_train_dataloader.__module__.startswith(("transformers.", "trl."))
    return bool(is_usual_loader and not trainer.accelerator.dispatch_batches)
