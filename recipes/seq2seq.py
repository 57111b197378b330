"""Train or fine-tune T5 with the Hugging Face Seq2SeqTrainer.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.seq2seq --decent_opt allreduce --output_dir runs/t5

By default a small byte-level T5 learns to restore the spaces in lines of the King James Bible. All flags of
`Seq2SeqTrainingArguments` work, and `--decent_opt` selects another method. The lines that differ from a plain Trainer
script are marked with (*).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    ByT5Tokenizer,
    DataCollatorForSeq2Seq,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
)

from decent_opt.errors import ConfigError
from decent_opt.integrations.transformers import DecentArguments, DecentTrainerMixin  # (*)
from decent_opt.recipes.api import (
    Run,
    Start,
    leave_together,
    one_first,
    parse_flags,
    pretrained,
    read_columns,
    read_text,
    report,
    run_of_trainer,
    sequence_length,
    split,
    train_resumably,
)

COLUMNS = ("source", "target")


class DecentSeq2SeqTrainer(DecentTrainerMixin, Seq2SeqTrainer):  # (*) the mixin also works with your own subclass
    """The Seq2SeqTrainer with decent-opt's communication."""


@dataclass
class Settings:
    """The model and the data."""

    model: str = field(default="", metadata={"help": "folder or Hub name of a T5; default: a small new byte-level T5"})
    data: str = field(
        default="",
        metadata={"help": "table with the columns source and target; default: restoring spaces in the Bible"},
    )
    test: str = field(default="", metadata={"help": "test data in the same format"})
    all_reduce: bool = field(default=False, metadata={"help": "train with the plain Seq2SeqTrainer, as a baseline"})
    length: int = field(default=0, metadata={"help": "tokens to cut texts to; 0: none of --data, and verses to 48"})
    layers: int = field(default=2, metadata={"help": "encoder and decoder layers of a new model"})
    width: int = field(default=64, metadata={"help": "hidden size of a new model"})
    map_columns: list[str] = field(default_factory=list, metadata={"help": "as in source=en target=fr"})


@dataclass
class Arguments(DecentArguments, Seq2SeqTrainingArguments):  # (*) adds --decent_opt
    """The Trainer's flags, with defaults for a run of minutes on CPUs."""

    max_steps: int = 200
    learning_rate: float = 1e-2
    warmup_steps: float = 20
    per_device_train_batch_size: int = 16
    per_device_eval_batch_size: int = 32
    eval_strategy: str = "steps"
    eval_steps: float = 100
    save_strategy: str = "no"  # "steps" with --save_steps
    logging_steps: float = 10
    report_to: str = "none"
    # Without use_cpu, each process would train alone on a machine without GPUs.
    use_cpu: bool = not torch.cuda.is_available()
    # With True, the plain Trainer multiplies the logged evaluation loss by the world size.
    average_tokens_across_devices: bool = False


def train(settings: Settings, arguments: Arguments) -> Run:
    """Train the model. All ranks must call this."""
    tokenizer: Any = pretrained(AutoTokenizer, settings.model) if settings.model else ByT5Tokenizer()
    torch.manual_seed(arguments.seed)
    if settings.model:
        model: Any = pretrained(AutoModelForSeq2SeqLM, settings.model, dtype=torch.float32)
    else:
        model = new_model(settings, tokenizer)
    with one_first():
        trained, tested = load_pairs(settings.data, settings.test, settings.map_columns)
        length = sequence_length(settings, COLUMNS, tokenizer, model, default=48)

    def encoded(pairs: list[tuple[str, ...]]) -> list[dict[str, Any]]:
        sources, targets = zip(*pairs, strict=True)
        inputs = tokenizer(list(sources), truncation=True, max_length=length)
        labels = tokenizer(text_target=list(targets), truncation=True, max_length=length)["input_ids"]
        return [{**{k: inputs[k][i] for k in inputs}, "labels": labels[i]} for i in range(len(pairs))]

    # Without this, `generate` on the saved model would stop after 20 tokens.
    model.generation_config.max_new_tokens = length

    kind: Any = Seq2SeqTrainer if settings.all_reduce else DecentSeq2SeqTrainer  # (*)
    trainer = kind(
        model,
        arguments,
        train_dataset=encoded(trained),  # the Trainer shards it across the workers
        eval_dataset=encoded(tested),
        data_collator=DataCollatorForSeq2Seq(tokenizer, model),
        callbacks=[Start()],
    )
    train_resumably(trainer)  # calls `trainer.train`; on SIGTERM, it saves a checkpoint and exits
    trainer.evaluate()
    trainer.save_model()
    if trainer.is_world_process_zero():
        tokenizer.save_pretrained(str(arguments.output_dir))
    return run_of_trainer(trainer, "T5")


def load_pairs(
    data: str = "", test: str = "", mapped: Sequence[str] = ()
) -> tuple[list[tuple[str, ...]], list[tuple[str, ...]]]:
    """Return the (source, target) pairs for training and for testing.

    Raises:
        ConfigError: If a file is missing or lacks these columns, or the default text is not installed.
    """
    if bool(data) != bool(test):
        raise ConfigError("--data and --test must be given together. Pass both, or neither for the default data.")
    if not data:
        parts = [[line.strip() for line in part.splitlines() if len(line) > 20] for part in split(read_text())]
        pairs: list[list[tuple[str, ...]]] = [[(line.replace(" ", ""), line) for line in part] for part in parts]
        return pairs[0][:8000], pairs[1][:256]
    return read_columns(data, COLUMNS, mapped), read_columns(test, COLUMNS, mapped)


def new_model(settings: Settings, tokenizer: Any) -> Any:
    """Create a randomly initialized T5."""
    config = T5Config(
        vocab_size=len(tokenizer),
        d_model=settings.width,
        d_kv=settings.width // 4,
        d_ff=2 * settings.width,
        num_heads=4,
        num_layers=settings.layers,
        dropout_rate=0.0,
        pad_token_id=tokenizer.pad_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    config.decoder_start_token_id = tokenizer.pad_token_id
    return AutoModelForSeq2SeqLM.from_config(config)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    try:
        with leave_together():
            settings, training = parse_flags("seq2seq", Settings, Arguments, arguments)
            run = train(settings, training)
            is_reported = run.steps == run.counted_after and Path(training.output_dir, "report.json").exists()
            if training.process_index == 0 and not is_reported:
                report([run], training.output_dir)
    except ConfigError as error:
        raise SystemExit(f"seq2seq: {error}") from error


if __name__ == "__main__":
    main()
