"""Fine-tune a pretrained encoder with LoRA and the Hugging Face Trainer. Only adapters and classifier are sent.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.lora --decent_opt allreduce --output_dir runs/lora

All flags of `TrainingArguments` work, and `--decent_opt` selects another method. The output folder gets the adapters,
and its subfolder `merged` the merged model. The lines that differ from a plain Trainer script are marked with (*).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding, Trainer

from decent_opt.errors import ConfigError
from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments  # (*)
from decent_opt.recipes.api import (
    Labelled,
    Run,
    Start,
    classifier,
    default_model,
    leave_together,
    load_texts,
    one_first,
    parse_flags,
    pretrained,
    report,
    run_of_trainer,
    sequence_length,
    train_resumably,
    with_adapters,
    with_padding,
)


@dataclass
class Settings:
    """The model and the data."""

    model: str = field(default="", metadata={"help": f"folder or Hub name of an encoder; default: {default_model()}"})
    data: str = field(default="", metadata={"help": "table with the columns text and label; default: Reuters R8"})
    test: str = field(default="", metadata={"help": "test data in the same format"})
    all_reduce: bool = field(default=False, metadata={"help": "train with the plain Trainer, as a baseline"})
    length: int = field(default=0, metadata={"help": "tokens to cut texts to; 0: none of --data, and R8 to 32"})
    rank: int = field(default=8, metadata={"help": "rank of the LoRA adapters"})
    target_modules: list[str] = field(default_factory=lambda: ["query", "value"], metadata={"help": "layers to adapt"})
    freeze_lora_a: bool = field(default=False, metadata={"help": "train only LoRA's B, which needs a higher rate"})
    map_columns: list[str] = field(default_factory=list, metadata={"help": "as in text=review label=stars"})


@dataclass
class Arguments(DecentTrainingArguments):  # (*) instead of TrainingArguments
    """The Trainer's flags, with defaults for a run of minutes on CPUs."""

    max_steps: int = 150
    learning_rate: float = 4e-3
    warmup_steps: float = 30
    per_device_eval_batch_size: int = 32
    eval_strategy: str = "steps"
    eval_steps: float = 75
    save_strategy: str = "no"  # "steps" with --save_steps
    logging_steps: float = 10
    report_to: str = "none"
    # Without use_cpu, each process would train alone on a machine without GPUs.
    use_cpu: bool = not torch.cuda.is_available()
    # With True, the plain Trainer multiplies the logged evaluation loss by the world size.
    average_tokens_across_devices: bool = False


def train(settings: Settings, arguments: Arguments) -> Run:
    """Fine-tune the model. All ranks must call this."""
    path = settings.model or default_model()
    tokenizer = pretrained(AutoTokenizer, path)
    with one_first():
        train_set, test_set = load_texts(settings.data, settings.test, settings.map_columns)
    torch.manual_seed(arguments.seed)
    encoder = classifier(AutoModelForSequenceClassification, path, train_set.names)
    train_set, test_set = (part.in_order(encoder.config.id2label.values()) for part in (train_set, test_set))
    with_padding(tokenizer, encoder)
    with one_first():
        length = sequence_length(settings, ("text", "label"), tokenizer, encoder, default=32)
    model = with_adapters(encoder, settings.rank, "SEQ_CLS", settings.target_modules, settings.freeze_lora_a)

    def encoded(part: Labelled) -> list[dict[str, Any]]:
        tokens = tokenizer(part.inputs, truncation=True, max_length=length)
        return [{**{k: tokens[k][i] for k in tokens}, "label": int(part.labels[i])} for i in range(len(part))]

    kind: Any = Trainer if settings.all_reduce else DecentTrainer  # (*)
    trainer = kind(
        model,
        arguments,
        train_dataset=encoded(train_set),  # the Trainer shards it across the workers
        eval_dataset=encoded(test_set),
        data_collator=DataCollatorWithPadding(tokenizer),
        compute_metrics=lambda p: {"accuracy": float(np.mean(p.predictions.argmax(1) == p.label_ids))},
        callbacks=[Start()],
    )
    train_resumably(trainer)  # calls `trainer.train`; on SIGTERM, it saves a checkpoint and exits
    trainer.evaluate()
    trainer.save_model()
    run = run_of_trainer(trainer, f"LoRA of rank {settings.rank}, {len(train_set.names)} classes")
    if trainer.is_world_process_zero():
        encoder.config.save_pretrained(str(arguments.output_dir))  # adapters do not store the class names
        merged = Path(str(arguments.output_dir), "merged")
        model.merge_and_unload().save_pretrained(merged)
        tokenizer.save_pretrained(merged)
    return run


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    try:
        with leave_together():
            settings, training = parse_flags("lora", Settings, Arguments, arguments)
            run = train(settings, training)
            is_reported = run.steps == run.counted_after and Path(training.output_dir, "report.json").exists()
            if training.process_index == 0 and not is_reported:
                report([run], training.output_dir)
    except ConfigError as error:
        raise SystemExit(f"lora: {error}") from error


if __name__ == "__main__":
    main()
