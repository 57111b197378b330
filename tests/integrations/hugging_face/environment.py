"""Give a pool's rank the environment of torchrun, and turn the manual's diffs into programs."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import Dataset

from decent_opt.testing import seeded

DOCS = Path(__file__).resolve().parents[3] / "docs"


@contextmanager
def launched() -> Iterator[None]:
    """Accelerate reads the launcher's variables once and keeps what it found in singletons: both are of this block."""
    from accelerate.state import AcceleratorState, GradientState

    size = str(dist.get_world_size())
    variables = {"ACCELERATE_USE_CPU": "true", "LOCAL_WORLD_SIZE": size, "OMP_NUM_THREADS": "1"}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}  # read, not used: the group is there
    AcceleratorState._reset_state(True)
    GradientState._reset_state()
    try:
        with mock.patch.dict(os.environ, variables):  # This also removes what Accelerate's plugins export.
            yield
    finally:
        AcceleratorState._reset_state(True)
        GradientState._reset_state()


def on_hosts(names: str) -> AbstractContextManager[object]:
    """Inside the block rank r runs on the host `names[r]`."""
    return mock.patch("socket.gethostname", return_value=names[dist.get_rank()])


def full_disk(is_affected: Callable[[Path], bool]) -> AbstractContextManager[object]:
    """Inside the block `torch.save` finds no room for some files."""
    save = torch.save

    def save_or_fail(state: Any, file: Any, *args: Any, **kwargs: Any) -> None:
        if is_affected(Path(str(getattr(file, "name", file)) if hasattr(file, "write") else file)):
            raise OSError(errno.ENOSPC, "No space left on device")
        save(state, file, *args, **kwargs)

    return mock.patch("torch.save", save_or_fail)


class Points(Dataset[Tensor]):
    """Item i is a point that depends on i alone."""

    def __init__(self, size: int) -> None:
        self.points = torch.randn(size, 6, generator=torch.Generator().manual_seed(5))

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> Tensor:
        return self.points[index]


def net() -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 2))


def section(page: str, heading: str) -> str:
    """Return the text under a heading of a page of the docs, including its subsections."""
    text = (DOCS / page).read_text("utf-8")
    start = re.search(rf"^(##+) {re.escape(heading)}\n", text, re.MULTILINE)
    assert start is not None, f"docs/{page} has no heading {heading!r}"
    return re.split(rf"^#{{2,{len(start[1])}}} ", text[start.end() :], maxsplit=1, flags=re.MULTILINE)[0]


def diff_of(page: str, heading: str, index: int = 0) -> list[str]:
    """Return the lines of a diff in a section of the docs, by default the first."""
    diffs: list[str] = re.findall(r"```diff\n(.*?)```", section(page, heading), re.DOTALL)
    return diffs[index].splitlines()


def side(diff: list[str], sign: str) -> str:
    """The program before ("-") or after ("+") a diff."""
    return "\n".join(line[1:] for line in diff if not line or line[0] in (" ", sign))


def table(page: str, heading: str) -> dict[str, list[str]]:
    """Return the two-column table in a section of the docs, as a map from a row's first cell to its second's code."""
    rows = [line.strip("| ").split(" | ") for line in section(page, heading).splitlines() if line.startswith("|")][2:]
    return {first: re.findall("`([^`]+)`", second) for first, second in rows}
