"""A tiny Llama under the Trainer with ZeRO or FSDP2, on CPU ranks that play two hosts."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from accelerate import DistributedType, PartialState
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, TrainerCallback
from transformers.integrations.deepspeed import unset_hf_deepspeed_config

from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments
from decent_opt.testing import seeded
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.hugging_face.environment import launched, on_hosts

STEPS = 4
ALLREDUCE = {"algorithm": "allreduce"}
BY_HOST = ALLREDUCE | {"shard_group_size": "host"}
ONE_BIT = {"algorithm": "onebit"}
TEXTS = torch.tensor([[(7 * row + k) % 41 for k in range(8)] for row in range(64)])
ROWS = [{"input_ids": text, "labels": text} for text in TEXTS]
EVALUATED = 8


@dataclass(frozen=True)
class Setup:
    """What a user may choose. `settings` go into DeepSpeed's JSON or `fsdp_config`, `zero` into its ZeRO section."""

    kind: str
    options: dict[str, Any]
    hosts: str = "aabb"
    shared_folder: bool = False
    lora: bool = False
    tied: bool = False
    arguments: dict[str, Any] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)
    zero: dict[str, Any] = field(default_factory=dict)

    def folder(self, root: Path) -> Path:
        return root / ("a" if self.shared_folder else self.hosts[dist.get_rank()])


def save_base(root: Path, tied: bool = False) -> None:
    """Write the pretrained model. Its odd vocabulary makes FSDP2 pad a shard."""
    sizes = {"vocab_size": 41, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    with seeded(0):
        LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, tie_word_embeddings=tied, **sizes)).save_pretrained(
            root / "base"
        )


@contextmanager
def as_on_gpus(kind: str, hosts: str = "aabb") -> Iterator[None]:
    """Make Accelerate take the path that it takes on GPUs, with gloo and the CPU."""
    rank = dist.get_rank()
    variables = {"ACCELERATE_USE_CPU": "false", "ACCELERATE_TORCH_DEVICE": "cpu"}
    variables |= {"LOCAL_RANK": str(hosts[:rank].count(hosts[rank])), "LOCAL_WORLD_SIZE": str(hosts.count(hosts[rank]))}
    if kind.startswith("zero"):
        small_deepspeed.ready()
    with ExitStack() as stack:
        stack.enter_context(launched())
        stack.enter_context(on_hosts(hosts))
        stack.enter_context(mock.patch.dict(os.environ, variables))
        backend = ("gloo", DistributedType.MULTI_GPU)
        stack.enter_context(mock.patch.object(PartialState, "_prepare_backend", return_value=backend))
        stack.enter_context(mock.patch("transformers.training_args.is_torch_bf16_gpu_available", return_value=True))
        stack.callback(unset_hf_deepspeed_config)
        yield


def deepspeed_settings(setup: Setup) -> dict[str, Any]:
    automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
    zero = {"stage": int(setup.kind[-1]), "reduce_bucket_size": "auto"}
    if setup.kind == "zero3":
        zero |= {"stage3_param_persistence_threshold": "auto", "stage3_gather_16bit_weights_on_model_save": True}
    common = {"gradient_clipping": "auto", "bf16": {"enabled": "auto"}, "zero_optimization": zero | setup.zero}
    return dict.fromkeys(automatic, "auto") | common | setup.settings


def arguments_of(root: Path, setup: Setup) -> dict[str, Any]:
    given: dict[str, Any] = {
        "output_dir": str(setup.folder(root)), "max_steps": STEPS, "per_device_train_batch_size": 2, "report_to": [],
        "learning_rate": 0.01, "logging_steps": 2, "save_steps": 2, "eval_strategy": "steps", "eval_steps": 2,
        "per_device_eval_batch_size": 2, "disable_tqdm": True, "dataloader_pin_memory": False, "seed": 3,
    }  # fmt: skip
    if setup.kind == "fsdp":
        given |= {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2} | setup.settings}
    elif setup.kind != "ddp":
        given["deepspeed"] = deepspeed_settings(setup)
    return given | setup.arguments


def trainer_of(root: Path, setup: Setup, kind: Any = DecentTrainer) -> Any:
    """Build a Trainer in the order of a user's script: the arguments, then the pretrained model."""
    args = DecentTrainingArguments(decent_opt=json.dumps(setup.options), **arguments_of(root, setup))
    model = AutoModelForCausalLM.from_pretrained(root / "base")
    if setup.lora:
        from peft import LoraConfig, get_peft_model

        with seeded(1):
            model = get_peft_model(model, LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM"))
    return kind(model=model, args=args, train_dataset=ROWS, eval_dataset=ROWS[:EVALUATED])


def whole_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return this replica's parameters. Collective in its shard group."""
    free_gathered(model)
    parameters = dict(model.named_parameters())
    if any(hasattr(p, "ds_tensor") for p in parameters.values()):
        from deepspeed import zero

        with zero.GatheredParameters(list(parameters.values())):
            return {name: p.detach().clone() for name, p in parameters.items()}
    return {name: (p.full_tensor() if isinstance(p, DTensor) else p).detach().clone() for name, p in parameters.items()}


def shards_of(trainer: Any) -> int:
    """Return into how many shards the trained values are split, judging by the size of this rank's."""
    model = trainer.model
    free_gathered(model)
    trained = [p for p in model.parameters() if p.requires_grad]
    total = sum(getattr(p, "ds_numel", p.numel()) for p in trained)
    if trainer.is_fsdp_enabled:
        return round(total / sum(p.to_local().numel() for p in trained))
    zero = trainer.deepspeed.optimizer
    masters = getattr(zero, "single_partition_of_fp32_groups", None) or zero.fp32_partitioned_groups_flat
    return round(total / sum(master.numel() for master in masters))


class WeightsAtStart(TrainerCallback):
    weights: dict[str, Tensor]

    def on_train_begin(self, *args: Any, model: nn.Module, **kwargs: Any) -> None:
        self.weights = whole_weights(model)


def saved_loss(root: Path, folder: Path) -> float:
    """Return the evaluation loss of the model or adapter in a folder, in plain transformers."""
    is_adapter = (folder / "adapter_config.json").is_file()
    model: Any = AutoModelForCausalLM.from_pretrained(root / "base" if is_adapter else folder, dtype=torch.float32)
    if is_adapter:
        from peft import PeftModel

        model = PeftModel.from_pretrained(model, folder)
    with torch.no_grad():
        return float(model.eval()(input_ids=TEXTS[:EVALUATED], labels=TEXTS[:EVALUATED]).loss)


def logged(history: list[dict[str, float]], name: str) -> list[float]:
    return [entry[name] for entry in history if name in entry]


def are_equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)
