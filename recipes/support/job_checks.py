"""Find the mistakes that transformers and TRL ignore, or report only after a large model has been loaded."""

import re
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import get_token
from transformers import Trainer, get_scheduler
from transformers.integrations.integration_utils import get_available_reporting_integrations

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.job_file import check_keys
from decent_opt.recipes.support.job_options import Settings

# Those that transformers reads, apart from XLA's.
FSDP_KEYS = [
    *("version", "auto_wrap_policy", "transformer_layer_cls_to_wrap", "min_num_params", "reshard_after_forward"),
    *("cpu_ram_efficient_loading", "cpu_offload", "state_dict_type", "activation_checkpointing"),
    *("forward_prefetch", "backward_prefetch", "limit_all_gathers", "sync_module_states", "use_orig_params"),
]


def check_training_options(settings: Settings, arguments: Any) -> None:
    """Raise `ConfigError` if the Trainer would fail with these arguments, or would ignore one."""
    for name in ("per_device_train_batch_size", "per_device_eval_batch_size", "gradient_accumulation_steps"):
        if (value := getattr(arguments, name)) < 1:
            raise ConfigError(f"--{name} must be at least 1, got {value}.")
    if arguments.eval_strategy != "no" and not (settings.test or settings.test_datasets or settings.test_split_size):
        raise ConfigError(
            f"--eval_strategy must be no without --test or --test_split_size, got {arguments.eval_strategy.value}."
        )
    if getattr(arguments, "packing", False) and arguments.max_length is None:
        raise ConfigError("--max_length must be a number with --packing, got none.")
    if Path(arguments.output_dir).is_file():
        raise ConfigError(f"--output_dir must be a folder, got the file {arguments.output_dir!r}.")
    if arguments.use_liger_kernel and find_spec("liger_kernel") is None:
        raise ConfigError("--use_liger_kernel requires Liger. Run `pip install liger-kernel`.")
    installed = get_available_reporting_integrations() if arguments.report_to else []
    for name in arguments.report_to:
        if name not in installed:
            raise ConfigError(f"--report_to must be installed ({', '.join([*installed, 'none'])}), got {name!r}.")
    if arguments.fsdp:
        keys = [key for key in arguments.fsdp_config if not key.startswith("xla")]
        with settings.job_file.inside("fsdp_config"):
            check_keys(keys, FSDP_KEYS, "an option of the Trainer in fsdp_config")
    if settings.chat_template and "{" not in settings.chat_template:
        raise ConfigError(f"--chat_template must be Jinja text, got {settings.chat_template!r:.60}.")
    if settings.chat_template and getattr(arguments, "chat_template_path", None):
        raise ConfigError("Only one of --chat_template and --chat_template_path may be set, got both.")
    if arguments.push_to_hub and arguments.process_index == 0 and not (arguments.hub_token or get_token()):
        raise ConfigError("--push_to_hub must be false without a login, got true. Run `hf auth login`.")
    _check_optimizer(arguments)
    _check_scheduler(arguments)
    _check_dpo_losses(arguments)


def check_data_options(arguments: Any, tokenizer: Any, train_set: Any) -> None:
    """Raise `ConfigError` if an option of `SFTConfig` does not suit the tokenizer or the format of the data."""
    if getattr(arguments, "completion_only_loss", None) and "messages" in train_set.column_names:
        raise ConfigError(
            "--completion_only_loss must be unset for whole conversations, which have no completion, got true. Use "
            "--assistant_only_loss."
        )
    token = getattr(arguments, "eos_token", None)
    # Another model's template brings its own tokens.
    if token and not arguments.chat_template_path and token not in tokenizer.get_vocab():
        raise ConfigError(f"--eos_token must be in the model's vocabulary, got {token!r}.")


def _check_optimizer(arguments: Any) -> None:
    try:
        with suppress(ValueError, NotImplementedError):  # Some optimizers can be selected only with the model.
            Trainer.get_optimizer_cls_and_kwargs(arguments)
    except ImportError as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"--optim must be installed, got {arguments.optim.value!r} ({reason}).") from None


def _check_scheduler(arguments: Any) -> None:
    if options := arguments.lr_scheduler_kwargs:
        optimizer = torch.optim.SGD([torch.zeros(1)], arguments.learning_rate)
        try:
            get_scheduler(arguments.lr_scheduler_type, optimizer, 0, 10**9, dict(options))
        except (TypeError, ValueError) as error:
            raise ConfigError(f"--lr_scheduler_kwargs must suit the scheduler, got {options} ({error}).") from None


def _check_dpo_losses(arguments: Any) -> None:
    if isinstance(getattr(arguments, "loss_type", None), list):  # TRL lists the choices only in its help.
        known = re.findall(r"'(\w+)'", arguments.__dataclass_fields__["loss_type"].metadata["help"])
        for name in arguments.loss_type:
            if known and name not in known:
                raise ConfigError(f"--loss_type must be one of {', '.join(known)}, got {name!r}.")
