"""Direct preference optimization of a chat model with TRL's DPOTrainer, in full or with LoRA.

    sbatch --nodes 2 --gpus-per-node 8 --mem 0 launch/slurm.sh dpo.py --config jobs/dpo_8b_zero3.yaml
    torchrun --nproc-per-node 4 dpo.py --data pairs.jsonl --decent_opt allreduce --output_dir runs/dpo

It takes the options of TRL's `DPOConfig`, `ModelConfig` and dataset mixtures, from a job file or as flags, which
override the file. `decent_opt` selects the method. The lines that a plain TRL script needs for it are marked with (*).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

try:
    from trl import DPOConfig, DPOTrainer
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
    leave_together,
    load_data,
    load_inputs,
    load_model,
    parse_job,
    to_preference,
    train_resumably,
)


@dataclass
class Arguments(JobArguments, DPOConfig):  # type: ignore[misc]
    """TRL's training arguments, and `decent_opt`."""


def train(settings: Settings, arguments: Arguments) -> None:
    """Fine-tune the model and save it, or its adapters, in the output folder. All ranks must call this."""
    tokenizer, train_set, test_set = load_inputs(settings, arguments, partial(load_data, convert=to_preference))

    enable(arguments.decent_opt_source)  # (*) It must precede `from_pretrained`, which shards the model under ZeRO-3.

    model = load_model(settings, arguments)
    # With adapters, the reference is the model without them. Precomputing uses the untrained model, except with FSDP.
    is_own_reference = settings.has_adapters or (arguments.precompute_ref_log_probs and not arguments.fsdp)
    reference = None if is_own_reference else load_model(settings, arguments)
    arguments.model_init_kwargs = None  # They have been applied, but TRL would warn that it ignores them.
    trainer: Any = DPOTrainer(
        model=model,
        ref_model=reference,
        args=arguments,
        train_dataset=train_set,
        eval_dataset=test_set,
        processing_class=tokenizer,
        peft_config=adapter_config(settings),
        callbacks=[FreeSavedWeights()],
    )
    if settings.freeze_lora_a:
        freeze_random_factors(trainer.model.named_parameters())
    noun = "pair" if len(trainer.train_dataset) == 1 else "pairs"
    trainer.accelerator.print(f"Training on {len(trainer.train_dataset)} {noun}.")

    train_resumably(trainer)  # calls `trainer.train`; on SIGTERM, it saves a checkpoint and exits
    if test_set is not None:
        trainer.log_metrics("eval", trainer.evaluate())
    export_model(trainer, settings)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    try:
        with leave_together():
            train(*parse_job("dpo", Arguments, arguments))
    except ConfigError as error:
        raise SystemExit(f"dpo: {error}") from error


if __name__ == "__main__":
    main()
