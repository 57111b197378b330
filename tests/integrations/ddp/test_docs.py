"""The diff in docs/local-steps.md runs before and after the change, and sends one bit per parameter at every step."""

from __future__ import annotations

import re
from textwrap import dedent
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt.local_steps.step_scale import FEWEST_COORDINATES
from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import WithLoss, batch
from tests.integrations.hugging_face.environment import DOCS, side

PAGE = (DOCS / "local-steps.md").read_text("utf-8")
STEPS = 12


def follow(rank: int, sign: str) -> tuple[Tensor, list[int]]:
    """Run the program before ("-") or after ("+") the diff: what it evaluates, and the bytes of each round."""
    (diff, *_) = re.findall(r"```diff\n(.*?)```", PAGE.partition("\n## DDP\n")[2], re.DOTALL)
    evaluated: list[Tensor] = []
    scope: dict[str, Any] = {
        "torch": torch,
        "DistributedDataParallel": DistributedDataParallel,
        "model": WithLoss(),
        "data": [batch(rank, step) for step in range(STEPS)],
        "evaluate": lambda model: evaluated.append(flat(model)),
    }
    exec(dedent(side(diff.splitlines(), sign)).replace("cpd", "onebit"), scope)  # with a fixed period
    monitor = getattr(scope["optimizer"], "monitor", None)
    records = monitor.records if monitor else []
    return evaluated[0], [sum(record.bytes_sent.values()) for record in records if record.kind == "gossip"]


def test_the_programs_before_and_after_the_first_diff(ranks: RankPool) -> None:
    before, after = (ranks.run(follow, 4, (sign,)) for sign in "-+")
    start = flat(WithLoss())
    assert all(sent == [] for _, sent in before)
    for model, sent in after:
        assert torch.equal(model, after[0][0])  # the workers' average
        # To each other worker: at most a bit per float, with headers and scales, and the sample of `scale_steps`.
        assert 0 < max(sent) < 3 * (1.1 * start.nbytes / 32 + FEWEST_COORDINATES)
    assert not torch.equal(after[0][0], start)
