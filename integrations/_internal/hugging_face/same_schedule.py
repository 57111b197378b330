"""Verify that the Trainers of all ranks will run the same collectives in the same order.

Arguments may differ wherever that holds. Under DDP, for example, a host may take more and smaller micro-batches.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from accelerate.data_loader import DataLoaderDispatcher
from transformers.trainer_utils import has_length

from decent_opt.communication import control
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.deepspeed.block_options import stage_of
from decent_opt.integrations._internal.hugging_face.layout import keeps_sharding

_LIBRARIES = ("transformers.", "trl.", "decent_opt.")
_EVALUATION = ("evaluate", "evaluation_loop", "get_eval_dataloader")  # An override may have other collectives.


class _Rule(NamedTuple):
    """A value that all ranks must share if the rule applies on any of them, and the arguments that decide it."""

    applies: bool
    value: object
    arguments: str


def check_same_schedule(trainer: Any, averages_after_epochs: bool) -> None:
    """Raise `Disagreement` on every rank if the Trainers would hang. Call it when training begins. Collective."""
    rules = _rules(trainer, averages_after_epochs)
    transport = control(trainer.args.ddp_timeout)
    answers = transport.gather([(rule.applies, rule.value) for rule in rules.values()])
    for (subject, rule), of_ranks in zip(rules.items(), zip(*answers, strict=True), strict=True):
        applies, values = zip(*of_ranks, strict=True)
        if any(applies) and (rank := next((rank for rank, value in enumerate(values) if value != values[0]), 0)):
            given = transport.gather({name: _argument(trainer, name) for name in rule.arguments.split()})
            pairs = {name: (own, given[rank][name]) for name, own in given[0].items() if own != given[rank][name]}
            pairs = pairs or {subject: (values[0], values[rank])}  # from a subclass's data loader, or a checkpoint
            got = ", and ".join(f"{name}={a!r} on rank 0 but {b!r} on rank {rank}" for name, (a, b) in pairs.items())
            raise Disagreement(f"All ranks must have the same {subject}, got {got}.")


def _rules(trainer: Any, averages_after_epochs: bool) -> dict[str, _Rule]:
    args = trainer.args
    steps = trainer.state.max_steps
    loader = trainer.callback_handler.train_dataloader
    accumulation = args.gradient_accumulation_steps
    batches = min(_length(loader) or math.inf, steps * accumulation)
    loss = getattr(trainer.compute_loss, "__module__", "")
    plugin = trainer.accelerator.state.deepspeed_plugin
    is_sharded = keeps_sharding(trainer.accelerator) and (plugin is None or stage_of(plugin.deepspeed_config) > 1)
    counts_tokens = args.include_num_input_tokens_seen != "no"
    # Whether every micro-batch, and the end of every epoch, has a collective of all ranks.
    in_micro_batch = is_sharded or counts_tokens or loss.startswith("trl.") or isinstance(loader, DataLoaderDispatcher)
    in_epoch = averages_after_epochs or bool(getattr(loader, "rng_types", None))
    in_epoch |= "epoch" in (args.logging_strategy, args.eval_strategy, args.save_strategy)
    evaluates = args.eval_strategy != "no" or args.eval_on_start
    own_classes = [kind for kind in type(trainer).__mro__ if not kind.__module__.startswith(_LIBRARIES)]
    evaluates &= not any(name in vars(kind) for kind in own_classes for name in _EVALUATION)
    samples = args.eval_batch_size * args.world_size
    eval_batches = (args.eval_batch_size, math.ceil((_length(trainer.eval_dataset) or 0) / samples))

    def schedule(event: str, *flags: str) -> _Rule:
        strategy = _argument(trainer, f"{event}_strategy")
        interval = min(getattr(trainer.state, f"{event}_steps"), steps + 1) if strategy == "steps" else None
        value = (strategy, interval, *(getattr(args, flag) for flag in flags))
        return _Rule(True, value, " ".join((f"{event}_strategy {event}_steps", *flags)))

    batch = "per_device_train_batch_size"
    epoch = f"{batch} gradient_accumulation_steps len(train_dataset) dataloader_drop_last"
    return {
        "number of steps": _Rule(True, steps, f"max_steps num_train_epochs {epoch}"),
        "number of steps per epoch": _Rule(in_epoch, math.ceil(batches / accumulation), epoch),
        "number of micro-batches": _Rule(in_micro_batch, (accumulation, batches), epoch),
        "batch size": _Rule(loss.endswith((".dpo_trainer", ".reward_trainer")), args.train_batch_size, batch),
        "logging schedule": schedule("logging", "logging_first_step"),
        "saving schedule": schedule("save", "load_best_model_at_end"),
        "evaluation schedule": schedule("eval", "eval_delay", "eval_on_start"),
        "evaluation batches": _Rule(evaluates, eval_batches, "per_device_eval_batch_size len(eval_dataset)"),
        "way of counting tokens": _Rule(
            True,
            (args.average_tokens_across_devices, counts_tokens),
            "average_tokens_across_devices include_num_input_tokens_seen",
        ),
    }


def _argument(trainer: Any, name: str) -> object:
    if name.startswith("len("):
        return _length(getattr(trainer, name[4:-1]))
    value = getattr(trainer.args, name)
    return getattr(value, "value", value)


def _length(data: Any) -> int | None:
    return len(data) if has_length(data) else None
