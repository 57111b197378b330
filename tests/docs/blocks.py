"""Find the code blocks and commands in the manual and its references, and run a block on a rank."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import decent_opt
from decent_opt import checkpoint
from decent_opt.integrations.ddp import decentralize
from tests.integrations.ddp.small_ddp import WithLoss, batch

ROOT = Path(__file__).resolve().parents[2]
MANUAL = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
# The references beside the code. `glob` does not follow the package's symlinks to the other two folders.
REFERENCES = sorted(
    page for folder in ("decent_opt", "integrations", "recipes") for page in ROOT.glob(f"{folder}/**/README.md")
)
PAGES = [*MANUAL, ROOT / "CONTRIBUTING.md", *REFERENCES]


class Block(NamedTuple):
    """A block of code: its page, the line on which it begins, its language, and its text."""

    page: str
    line: int
    language: str
    text: str

    @property
    def place(self) -> str:
        return f"{self.page}:{self.line}"


def blocks_of(path: Path) -> list[Block]:
    text = path.read_text("utf-8")
    found = re.finditer(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    page = path.relative_to(ROOT).as_posix().removeprefix("docs/")
    return [Block(page, text[: block.start()].count("\n") + 1, block[1], block[2]) for block in found]


BLOCKS = [block for page in PAGES for block in blocks_of(page)]
PROGRAMS = [block for block in BLOCKS if block.language in ("python", "diff")]


def stand_ins(rank: int, text: str) -> dict[str, Any]:
    """What a program takes for granted."""
    model: nn.Module = WithLoss()
    ddp_model = DistributedDataParallel(model)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if re.search(r"optimizer\.(averaged|join)|checkpoint\.", text) and "decentralize(" not in text:
        optimizer = decentralize(ddp_model, optimizer, algorithm="onebit")
    parameters = list(model.parameters())
    return {
        "torch": torch, "DistributedDataParallel": DistributedDataParallel, "decentralize": decentralize,
        **{name: getattr(decent_opt, name) for name in decent_opt.__all__}, "checkpoint": checkpoint,
        "rank": rank, "step": 1000,
        "model": model, "ddp_model": ddp_model, "optimizer": optimizer, "gradient": torch.randn(4096),
        "features": torch.randn(8, 3), "labels": torch.ones(8),
        "scheduler": torch.optim.lr_scheduler.ConstantLR(optimizer), "data": [batch(rank, step) for step in range(3)],
        "evaluate": lambda model: float(model(batch(0, 0)).loss),
        "matrices": [p for p in parameters if p.dim() == 2], "others": [p for p in parameters if p.dim() != 2],
    }  # fmt: skip


def run(rank: int, text: str, folder: str) -> None:
    before = os.getcwd()
    os.chdir(folder)
    try:
        exec(compile(text, folder, "exec"), stand_ins(rank, text))
    finally:
        os.chdir(before)


COMMANDS = [
    (block.place, line)
    for block in BLOCKS
    if not block.language
    for line in re.sub(r"\\\n +", "", block.text).splitlines()
]
