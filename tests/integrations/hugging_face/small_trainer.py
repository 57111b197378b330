"""A tiny GPT-2, its dataset and a Trainer for both."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.utils.data import Dataset
from transformers import GPT2Config, GPT2LMHeadModel

from decent_opt.testing import seeded

STEPS, PERIOD = 20, 3
NEW = int(transformers.__version__.partition(".")[0]) >= 5  # what older ones lack is tried with newer ones only
SGDM = (torch.optim.SGD, {"lr": 0.1, "momentum": 0.9})


class Texts(Dataset[dict[str, Tensor]]):
    """Item i is a text that depends on i alone; some of its labels do not count, and not as many in each."""

    def __init__(self, size: int, seed: int = 0) -> None:
        generator = torch.Generator().manual_seed(seed)
        self.texts = torch.randint(41, (size, 8), generator=generator)

    def __len__(self) -> int:
        return len(self.texts)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        labels = self.texts[index].clone()
        labels[: index % 4] = -100
        return {"input_ids": self.texts[index], "labels": labels}


def gpt2(dropout: float = 0.0, width: int = 8) -> GPT2LMHeadModel:
    config = GPT2Config(
        vocab_size=41, n_positions=8, n_embd=width, n_layer=1, n_head=2, attn_implementation="eager",
        resid_pdrop=dropout, embd_pdrop=dropout, attn_pdrop=dropout, bos_token_id=0, eos_token_id=0, use_cache=False,
    )  # fmt: skip
    with seeded(0):
        return GPT2LMHeadModel(config)


def arguments(folder: Path | str, **options: Any) -> Any:
    from decent_opt.integrations.transformers import DecentTrainingArguments

    given: dict[str, Any] = {
        "max_steps": STEPS, "per_device_train_batch_size": 2, "use_cpu": True, "report_to": [], "disable_tqdm": True,
        "save_strategy": "no", "logging_steps": 10, "dataloader_pin_memory": False, "seed": 3,
    }  # fmt: skip
    return DecentTrainingArguments(output_dir=str(folder), **(given | options))


def trainer_of(folder: Path | str, model: nn.Module | None = None, kind: Any = None, **options: Any) -> Any:
    """A trainer on 64 texts; `decent_opt` and the Trainer's arguments among the options."""
    from decent_opt.integrations.transformers import DecentTrainer

    own = {name: options.pop(name) for name in ("callbacks", "optimizer_cls_and_kwargs") if name in options}
    method = {"algorithm": "pd", "period": PERIOD, **options.get("decent_opt", {})}
    if method["period"] is None:  # The preset chooses.
        del method["period"]
    options["decent_opt"] = json.dumps(method)
    return (kind or DecentTrainer)(
        model=gpt2() if model is None else model,
        args=arguments(folder, **options),
        train_dataset=Texts(64),
        eval_dataset=Texts(6),
        **own,
    )
