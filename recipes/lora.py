"""Fine-tune a pretrained encoder by LoRA, with the Hugging Face Trainer: only adapters and classifier travel.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.lora --decent_opt configs/decent.yaml --output_dir runs/lora

All flags of `TrainingArguments` work. The adapter is saved in the output folder, and merged into the encoder, for plain
`from_pretrained`, in `merged` there. What differs from a script with the Trainer is marked with (*).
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
from decent_opt.recipes.labelled import Labelled, load_texts
from decent_opt.recipes.models import classifier, pretrained, with_adapters, with_padding
from decent_opt.recipes.report import Run, report
from decent_opt.recipes.text_classification import default_model
from decent_opt.recipes.trainer_report import Start, parse_flags, run_of_trainer
from decent_opt.recipes.workers import leave_together, one_first


@dataclass
class Settings:
    """What the Trainer does not know of."""

    model: str = field(default="", metadata={"help": "folder or hub name of an encoder; default: MiniLM"})
    data: str = field(default="", metadata={"help": "table with the columns text and label; default: Reuters R8"})
    test: str = field(default="", metadata={"help": "the same for the test"})
    all_reduce: bool = field(default=False, metadata={"help": "train with the plain Trainer, to compare with"})
    length: int = field(default=32, metadata={"help": "tokens of a text that are read"})
    rank: int = field(default=8, metadata={"help": "of the adapters"})
    target_modules: list[str] = field(default_factory=lambda: ["query", "value"], metadata={"help": "what they adapt"})


@dataclass
class Arguments(DecentTrainingArguments):  # (*) in the place of TrainingArguments
    """The Trainer's flags, with defaults for a run of minutes on CPUs.

    With 4 workers, three seeds (`python benchmarks/recipe_defaults.py lora --seeds 3 --defaults`), they end at a test
    loss of 0.168 and an accuracy of 94.7 % with `configs/decent.yaml`, at 0.169 and 94.6 % with
    `configs/decent_sign.yaml`, at 0.154 and 95.1 % with the plain Trainer. Other options hardly matter, by the first
    seed: period 16 adds 0.005, 4 nothing; other graphs add 0.002; no warm-up adds 0.008; outer momentum 0.5 takes 0.002
    off; signs with gamma 0.2 instead of 0.4 add 0.006.
    """

    max_steps: int = 150
    learning_rate: float = 1.6e-2
    warmup_steps: float = 30
    per_device_eval_batch_size: int = 32
    eval_strategy: str = "steps"
    eval_steps: float = 75
    save_strategy: str = "no"  # "steps" with --save_steps
    logging_steps: float = 10
    report_to: str = "none"
    # Without it the Trainer takes every process for the only one where there is no GPU.
    use_cpu: bool = not torch.cuda.is_available()
    # With True the plain Trainer logs evaluation losses times the number of workers; ours always sets False.
    average_tokens_across_devices: bool = False


def train(settings: Settings, arguments: Arguments) -> Run:
    """Fine-tune on all processes of torchrun; collective."""
    path = settings.model or default_model()
    tokenizer = pretrained(AutoTokenizer, path)
    with one_first():
        train_set, test_set = load_texts(settings.data, settings.test)
    torch.manual_seed(arguments.seed)
    encoder = classifier(AutoModelForSequenceClassification, path, train_set.names)
    train_set, test_set = (part.in_order(encoder.config.id2label.values()) for part in (train_set, test_set))
    with_padding(tokenizer, encoder)
    model = with_adapters(encoder, settings.rank, "SEQ_CLS", settings.target_modules)  # (*) with one A for all workers

    def encoded(part: Labelled) -> list[dict[str, Any]]:
        tokens = tokenizer(part.inputs, truncation=True, max_length=settings.length)
        return [{**{k: tokens[k][i] for k in tokens}, "label": int(part.labels[i])} for i in range(len(part))]

    kind: Any = Trainer if settings.all_reduce else DecentTrainer  # (*)
    trainer = kind(
        model,
        arguments,
        train_dataset=encoded(train_set),  # the Trainer deals the examples of every pass out to the workers
        eval_dataset=encoded(test_set),
        data_collator=DataCollatorWithPadding(tokenizer),
        compute_metrics=lambda p: {"accuracy": float(np.mean(p.predictions.argmax(1) == p.label_ids))},
        callbacks=[Start()],
    )
    trainer.train(resume_from_checkpoint=arguments.resume_from_checkpoint)
    trainer.evaluate()
    trainer.save_model()
    run = run_of_trainer(trainer, f"LoRA of rank {settings.rank}, {len(train_set.names)} classes")
    if trainer.is_world_process_zero():
        encoder.config.save_pretrained(str(arguments.output_dir))  # the classes' names, which an adapter does not have
        merged = Path(str(arguments.output_dir), "merged")
        model.merge_and_unload().save_pretrained(merged)
        tokenizer.save_pretrained(merged)
    return run


def main(arguments: Sequence[str] | None = None) -> None:
    """Command line; see `--help`."""
    try:
        with leave_together():
            settings, training = parse_flags("lora", Settings, Arguments, arguments)
            run = train(settings, training)
            if training.process_index == 0:
                report([run], training.output_dir)
    except ConfigError as error:
        raise SystemExit(f"lora: {error}") from error


if __name__ == "__main__":
    main()
