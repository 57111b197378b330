"""Supervised fine-tuning of a chat model with TRL's SFTTrainer, in full or with LoRA, under DDP, ZeRO-3 or FSDP2.

    torchrun --nproc-per-node 2 sft.py --config jobs/sft_135m_laptop.yaml
    torchrun --nproc-per-node 4 sft.py --data chats.jsonl --decent_opt allreduce --output_dir runs/sft

It takes the options of TRL's `SFTConfig`, `ModelConfig` and dataset mixtures, from a job file or as flags, which
override the file. `decent_opt` selects the method. The lines that a plain TRL script needs for it are marked with (*).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

try:
    from trl import SFTConfig, SFTTrainer
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}. Run `pip install 'decent-opt[recipes]'`.", name=error.name) from None

from decent_opt import enable  # (*)
from decent_opt.errors import ConfigError
from decent_opt.recipes.api import (
    FreeSavedWeights,
    JobArguments,
    Settings,
    adapter_config,
    export_model,
    freeze_random_factors,
    is_raw,
    leave_together,
    load_data,
    load_inputs,
    load_model,
    parse_job,
    train_resumably,
)


@dataclass
class Arguments(JobArguments, SFTConfig):  # type: ignore[misc]
    """TRL's training arguments, and `decent_opt`."""


def train(settings: Settings, arguments: Arguments) -> None:
    """Fine-tune the model and save it, or its adapters, in the output folder. All ranks must call this."""
    tokenizer, train_set, test_set = load_inputs(settings, arguments, load_data)

    enable(arguments.decent_opt_source)  # (*) It must precede `from_pretrained`, which shards the model under ZeRO-3.

    model = load_model(settings, arguments)
    arguments.model_init_kwargs = None  # They have been applied, but TRL would warn that it ignores them.
    trainer: Any = SFTTrainer(
        model=model,
        args=arguments,
        train_dataset=train_set,
        eval_dataset=test_set,
        processing_class=tokenizer,
        peft_config=adapter_config(settings),
        callbacks=[FreeSavedWeights()],
    )
    if settings.freeze_lora_a:
        freeze_random_factors(trainer.model.named_parameters())
    noun = ("text" if is_raw(train_set) else "chat") + ("" if len(train_set) == 1 else "s")
    trainer.accelerator.print(
        f"Training on {len(train_set)} {noun}. The loss covers {loss_covers(trainer, train_set)}."
    )

    train_resumably(trainer)  # calls `trainer.train`; on SIGTERM, it saves a checkpoint and exits
    if test_set is not None:
        trainer.log_metrics("eval", trainer.evaluate())
    export_model(trainer, settings)


def loss_covers(trainer: Any, train_set: Any) -> str:
    """Describe which tokens are trained on, which depends on the format of the data."""
    if trainer.completion_only_loss:
        return "the completions"
    if trainer.args.assistant_only_loss:
        return "the assistant's messages"
    if is_raw(train_set):
        return "all tokens"
    if "prompt_length" in train_set.column_names and trainer.args.completion_only_loss is None:
        return "the completions, and all messages of whole conversations"
    return "all messages (see --assistant_only_loss)"


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    try:
        with leave_together():
            train(*parse_job("sft", Arguments, arguments))
    except ConfigError as error:
        raise SystemExit(f"sft: {error}") from error


if __name__ == "__main__":
    main()
