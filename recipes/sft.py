"""Supervised fine-tuning of a chat model with TRL's SFTTrainer, in full or with LoRA, under DDP, ZeRO-3 or FSDP2.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.sft --data chats.jsonl --output_dir runs/sft

All flags of `SFTConfig` work. The script communicates as it would under `decent-opt run`, with `--decent_opt` in place
of `--config`. The lines that differ from a plain TRL script are marked with (*).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from accelerate.utils import gather_object
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer

from decent_opt import DecentConfig, enable  # (*)
from decent_opt.errors import ConfigError
from decent_opt.integrations.transformers import DecentTrainerMixin
from decent_opt.recipes.support.chats import load_chats
from decent_opt.recipes.support.models import pretrained
from decent_opt.recipes.support.trainer_report import parse_flags
from decent_opt.recipes.support.workers import leave_together, one_first
from decent_opt.state.lora import freeze_random_factors


@dataclass
class Settings:
    """The model, the data and the adapters."""

    data: list[str] = field(metadata={"help": "chat files (OpenAI, ShareGPT, Alpaca, prompt/completion) or NAME:SPLIT"})
    test: list[str] = field(default_factory=list, metadata={"help": "chat files to evaluate on"})
    model: str = field(
        default="HuggingFaceTB/SmolLM2-135M-Instruct", metadata={"help": "folder or Hub name of a chat model"}
    )
    dtype: str = field(
        default="float32",
        metadata={"help": "dtype of the weights; bfloat16 saves memory with LoRA", "choices": ["float32", "bfloat16"]},
    )
    lora: int = field(default=0, metadata={"help": "rank of the LoRA adapters; 0 trains all weights"})
    target_modules: list[str] = field(
        default_factory=list, metadata={"help": "layers that get adapters; default: all linear layers but the head"}
    )
    freeze_lora_a: bool = field(default=False, metadata={"help": "train only LoRA's B; advised for onebit, pd and cpd"})


@dataclass
class Arguments(SFTConfig):
    """TRL's flags, with defaults that also work without a GPU."""

    decent_opt: str | None = field(  # (*)
        default=None,
        metadata={
            "help": "a method (allreduce, lossless, sparse, onebit, pd, cpd, blocks), a JSON or YAML file, or JSON "
            "text; overrides the block in DeepSpeed's JSON and DECENT_OPT_CONFIG; default: the 4-bit all-reduce"
        },
    )
    report_to: str = "none"
    # Without use_cpu, each process would train alone on a machine without GPUs.
    use_cpu: bool = not torch.cuda.is_available()
    # With None, TRL enables bf16 unless --fp16 is given.
    bf16: bool | None = None if torch.cuda.is_available() else False  # type: ignore[assignment]


class ChatTrainer(DecentTrainerMixin, SFTTrainer):
    """TRL's trainer with decent-opt's communication, for scripts that import it instead of calling `enable`."""


def train(settings: Settings, arguments: Arguments) -> None:
    """Fine-tune the model and save it, or its adapters, in the output folder. All ranks must call this."""
    if settings.lora < 0 or ((settings.target_modules or settings.freeze_lora_a) and not settings.lora):
        raise ConfigError(f"--lora must be a positive rank to train adapters, got {settings.lora}.")
    if arguments.use_cpu and (arguments.fsdp or arguments.deepspeed):
        raise ConfigError("--fsdp and --deepspeed need GPUs, because on CPUs the Trainer silently uses DDP. Omit them.")
    with one_first():
        DecentConfig.load(arguments.decent_opt)  # (*) An options file that one host lacks stops all ranks here.
        tokenizer = pretrained(AutoTokenizer, settings.model)
        train_set, test_set, digests = load_data(settings, arguments, tokenizer)
    # Ranks with different data would take different numbers of steps, and wait for each other forever.
    if len(set(gather_object([digests]))) > 1:
        raise ConfigError("--data and --test must contain the same chats on every host. Copy the same files to all.")

    enable(arguments.decent_opt)  # (*) It must precede `from_pretrained`, which shards the model under ZeRO-3.
    arguments.decent_opt = None  # (*) Options in the Trainer's own arguments would select one replica per host.

    adapters = None
    if settings.lora:
        targets = settings.target_modules or "all-linear"
        adapters = LoraConfig(
            task_type="CAUSAL_LM", r=settings.lora, lora_alpha=2 * settings.lora, target_modules=targets
        )
    options = {"dtype": getattr(torch, settings.dtype), "trust_remote_code": arguments.trust_remote_code}
    trainer: Any = SFTTrainer(
        model=pretrained(AutoModelForCausalLM, settings.model, **options),
        args=arguments,
        train_dataset=train_set,
        eval_dataset=test_set,
        processing_class=tokenizer,
        peft_config=adapters,
    )
    if settings.freeze_lora_a:
        freeze_random_factors(trainer.model.named_parameters())  # (*)
    if len(trainer.train_dataset) == 0:
        raise ConfigError(f"--max_length must leave room for an answer, got {arguments.max_length}. Increase it.")
    trainer.accelerator.print(f"Training on {len(train_set)} chats. The loss covers {loss_covers(trainer)}.")

    trainer.train(resume_from_checkpoint=arguments.resume_from_checkpoint)
    if test_set is not None:
        trainer.log_metrics("eval", trainer.evaluate())
    trainer.save_model()
    trainer.save_state()
    trainer.accelerator.print(f"Saved the {'adapters' if adapters else 'model'} in {arguments.output_dir}.")


def load_data(settings: Settings, arguments: Arguments, tokenizer: Any) -> tuple[Any, Any, tuple[str, str]]:
    """Return the training set, the test set or None, and the digests of their content."""
    if arguments.chat_template_path is not None:
        tokenizer = None  # SFTTrainer replaces the template, so the present one says nothing about the data.
    elif tokenizer.chat_template is None:
        raise ConfigError(
            f"--model must have a chat template, got {settings.model!r}, which has none. Choose an instruction-tuned "
            "model, or pass a Jinja file or another model's name as --chat_template_path."
        )
    train_set, train_digest = load_chats(settings.data, tokenizer)
    test_set, test_digest = load_chats(settings.test, tokenizer) if settings.test else (None, "")
    return train_set, test_set, (train_digest, test_digest)


def loss_covers(trainer: Any) -> str:
    """Describe which tokens are trained on, which depends on the format of the data."""
    if trainer.completion_only_loss:
        return "the completions"
    if trainer.args.assistant_only_loss:
        return "the assistant's messages"
    return "all messages (see --assistant_only_loss)"


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    try:
        with leave_together():
            train(*parse_flags("sft", Settings, Arguments, arguments))
    except ConfigError as error:
        raise SystemExit(f"sft: {error}") from error


if __name__ == "__main__":
    main()
