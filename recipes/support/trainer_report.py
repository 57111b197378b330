"""Parse the command line of a Trainer recipe, and collect the Trainer's measurements for `report`."""

import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from transformers import HfArgumentParser, TrainerCallback

from decent_opt import Decentralized
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.errors import ConfigError
from decent_opt.integrations.accelerate import decentralized
from decent_opt.monitoring import RoundRecord
from decent_opt.recipes.support.methods import describe
from decent_opt.recipes.support.progress import hide_library_bars_in_pipes
from decent_opt.recipes.support.report import Run

ABOUT_CHECKPOINTS = ("save_steps", "save_total_limit", "save_only_model", "load_best_model_at_end")


class Start(TrainerCallback):
    """Record the step from which a run was resumed, for `run_of_trainer`."""

    step = 0

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Record the global step, which has been restored from the checkpoint by now."""
        self.step = state.global_step


def parse_flags(program: str, settings: Any, training: Any, arguments: Sequence[str] | None = None) -> tuple[Any, Any]:
    """Parse the settings and the training arguments from a command line, by default that of this process.

    Recipes write no checkpoints by default. Any checkpoint flag restores the Trainer's own `save_strategy`, "steps".
    """
    parser = HfArgumentParser((settings, training), prog=program)
    hide_library_bars_in_pipes()
    if not sys.stderr.isatty():
        parser.set_defaults(disable_tqdm=True)  # The Trainer still prints its logs.
    given, _ = parser.parse_known_args(arguments, Namespace(**dict.fromkeys(ABOUT_CHECKPOINTS)))  # None: not given
    if parser.get_default("save_strategy") == "no" and any(getattr(given, name) for name in ABOUT_CHECKPOINTS):
        parser.set_defaults(save_strategy="steps")
    *parsed, unknown = parser.parse_args_into_dataclasses(
        None if arguments is None else list(arguments), return_remaining_strings=True
    )
    if unknown:
        parser.error(f"unrecognized arguments: {' '.join(unknown)}")
    if parsed[1].resume_from_checkpoint in ("true", "True"):  # the plain Trainer would look for a folder of this name
        parsed[1].resume_from_checkpoint = True
    return parsed[0], parsed[1]


def run_of_trainer(trainer: Any, group: str) -> Run:
    """Return the run's measurements after `trainer.evaluate()`, and close its communication. All ranks must call this.

    The plain Trainer does not count bytes, so they are computed for a ring all-reduce in fp32.
    """
    workers, steps = trainer.args.world_size, trainer.state.global_step
    trained = sum(p.numel() for p in trainer.model.parameters() if p.requires_grad)
    run = Run(group, "DDP all-reduce", workers, steps, trained)
    run.counted_after = resumed = (trainer.pop_callback(Start) or Start()).step
    if (optimizer := _wrapper_of(trainer)) is not None:
        config = optimizer.rounds.config
        before = steps - optimizer.decent_step  # decent_step restarts at 0 after a plain Trainer's checkpoint
        records = [replace(record, step=before + record.step) for record in optimizer.monitor.records]
        for host in optimizer.rounds.transports[1:]:  # with host_size, the ranks of a host share the traffic
            run.workers //= host.size
            shares = host.gather([sum(record.bytes_sent.values()) for record in records])
            records = [replace(r, bytes_sent={-1: sum(sizes)}) for r, *sizes in zip(records, *shares, strict=True)]
        run.name = describe(config)
        run.warmup_steps = before + config.warmup_steps
        optimizer.close()  # destroy its process group before the workers start to exit
    else:
        sent = {-1: ring_all_reduce_bytes(4 * trained, workers)}
        records = [RoundRecord("gradient", step, -1, sent, sent, sent[-1]) for step in range(resumed + 1, steps + 1)]
    run.count(records)
    for line in trainer.state.log_history:
        if "eval_loss" in line and line["step"] >= run.counted_after:
            sent_by_then = sum(sum(r.bytes_sent.values()) for r in records if r.step <= line["step"])
            run.curve.append((line["step"], line["eval_loss"], sent_by_then))
            run.loss, run.accuracy = line["eval_loss"], line.get("eval_accuracy")
        run.seconds = line.get("train_runtime", run.seconds)
    return run


def _wrapper_of(trainer: Any) -> Decentralized | None:
    """Return the Trainer's `Decentralized` optimizer. The plain Trainer has none, and neither has a single process."""
    try:
        return decentralized(trainer.optimizer)
    except ConfigError:
        return None
