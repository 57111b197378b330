"""What the recipes that classify texts or images share."""

from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from decent_opt.recipes.support.labelled import Labelled
from decent_opt.recipes.support.workers import world


@torch.no_grad()
def evaluate(model: nn.Module, encoded: Any, test_set: Labelled, size: int = 32) -> tuple[float, float]:
    """Return the mean loss and the accuracy. All ranks must call this with the same model."""
    rank, workers = world()
    total = torch.zeros(3, dtype=torch.float64)
    model.eval()
    mine = torch.arange(len(test_set))[rank::workers]
    for rows in mine.split(size) if len(mine) else ():
        inputs = encoded(test_set[rows])
        answer = model(**inputs)
        right = (answer.logits.argmax(1) == inputs["labels"]).sum()
        total += torch.tensor([float(answer.loss) * len(rows), float(right), len(rows)], dtype=torch.float64)
    model.train()
    if workers > 1:
        total = total.to(next(model.parameters()).device)
        dist.all_reduce(total)
    loss, right, count = total.tolist()
    return loss / count, right / count


def count_of(model: nn.Module) -> int:
    """Count the trainable parameters."""
    return sum(p.numel() for p in model.parameters() if p.requires_grad)


def default_model() -> str:
    """Return the Hub name of the default encoder."""
    return "sentence-transformers/all-MiniLM-L6-v2"
