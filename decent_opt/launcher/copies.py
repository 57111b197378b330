"""Raise if a weight's copies in a script's own tensor-parallel layers drift apart.

No engine knows such copies (`duplicates.py`), so their gradients are quantized, which amplifies rounding errors. They
are recognized by their values. Counterparts, which have the same place in different data-parallel groups,

    1. begin with many different weights, unlike separate trials of one model
    2. begin with the same values in the copy, which are not just a constant
    3. change the copy in nearly the same way, but not in the same

They exchange sketches of their weights in polls, at a few steps, and read them one step later.
"""

from __future__ import annotations

import math
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.communication.votes import Polls
from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import Attachment
from decent_opt.integrations._internal.broadcasts import is_readable
from decent_opt.integrations._internal.duplicates import unmarked_parameters
from decent_opt.monitoring.announcements import launcher_usage

_COLUMNS = 64
_CHUNK_ROWS = 2**16
_STEPS = {4, 16, 64, 256}
_MAX_PLACES = 4  # Only the first ranks of a group compare, which bounds the size of the store.
_MIN_SPLIT_SHARE = 0.25
_DRIFT = (0.01, 0.6)  # relative to the change of the weight; unrelated changes differ by 1.41

Sketches = dict[str, Tensor]


class CopyCheck:
    """Compares one rank's weights of one model with its counterparts'. Nobody waits for another rank."""

    def __init__(self, polls: Polls, topic: str, ranks: set[int]) -> None:
        place = sum(rank < dist.get_rank() for rank in ranks)
        self._polls = polls
        self._topic = f"{topic}/copies of {place} of {len(ranks)}"
        self._start: Sketches | None = None
        self._step = 0
        self._answered: int | None = None
        self._is_done = place >= _MAX_PLACES

    @untraced
    def end_exchange(self, attachment: Attachment) -> None:
        """Take the next step of the comparison, or raise `ConfigError`."""
        quantizes = attachment.is_active and attachment.has_collectives and not attachment.config.lossless
        if self._is_done or not quantizes or attachment.steps.number == self._step:
            return
        self._step = attachment.steps.number
        if self._answered is not None:
            self._compare(self._polls.read(f"{self._topic} at {self._answered}"))
            self._answered = None
        if self._start is None:
            self._start = _sketches(attachment)
            self._is_done = not self._start
        elif self._step in _STEPS:
            now = _sketches(attachment)
            own = {
                name: [_id(start), (now[name] - start).tolist()] for name, start in self._start.items() if name in now
            }
            self._polls.answer(f"{self._topic} at {self._step}", own)
            self._answered = self._step
        elif self._step > max(_STEPS):
            self._is_done = True

    def _compare(self, answers: dict[int, list[Any]]) -> None:
        own = answers.pop(dist.get_rank(), [{}])[0]  # It is missing if it came too late.
        for rank, (other, *_) in answers.items():
            if (name := _drifting(own, other)) is not None:
                raise ConfigError(
                    f"Copies of a weight must stay equal, but those of {name} on ranks {dist.get_rank()} and {rank} "
                    "drift apart, because quantization amplifies the rounding errors of their gradients. Average that "
                    "gradient over the tensor-parallel ranks after the backward pass, or use "
                    f"{launcher_usage().spell(lossless=True)}."
                )


def _drifting(first: dict[str, Any], second: dict[str, Any]) -> str | None:
    """Return the name of a weight that fits all three conditions."""
    names = [name for name in first if name in second]
    copies = [name for name in names if first[name][0] == second[name][0]]
    if len(names) - len(copies) < _MIN_SPLIT_SHARE * len(names):
        return None
    for name in copies:
        change = math.hypot(*first[name][1])
        if _DRIFT[0] * change < math.dist(first[name][1], second[name][1]) < _DRIFT[1] * change:
            return name
    return None


@torch.no_grad()
def _sketches(attachment: Attachment) -> Sketches:
    """Return a linear sketch of this rank's part of each quantized weight, or none if the engine knows the copies."""
    named = [(name, p) for module in attachment.modules[:1] for name, p in module.named_parameters() if p.requires_grad]
    has_plan = any(hasattr(p, "device_mesh") and p.device_mesh.size() > attachment.ranks for _, p in named)
    if has_plan or attachment.adapter.checks_tensor_parallel_peers or unmarked_parameters((p for _, p in named), 2):
        return {}
    sketches = {}
    for name, parameter in named:
        part = getattr(parameter, "ds_tensor", getattr(parameter, "_local_tensor", parameter)).data
        is_quantized = parameter.dim() > 1 or bool(attachment.sharded.active)  # The all-reduce sends vectors exactly.
        has_values = is_readable(part) and part.is_floating_point() and part.untyped_storage().nbytes() > 0
        if is_quantized and has_values and part.numel() >= _COLUMNS:
            rows = part.reshape(-1)[: part.numel() // _COLUMNS * _COLUMNS].view(-1, _COLUMNS)
            sums = [(_signs()[: len(one)].to(one.device) * one.float()).sum(0) for one in rows.split(_CHUNK_ROWS)]
            sketches[name] = torch.stack(sums).sum(0)
    on_cpu = {name: sketch.cpu() for name, sketch in sketches.items()}
    return {name: sketch for name, sketch in on_cpu.items() if sketch.min() < sketch.max()}  # not constant


def _id(sketch: Tensor) -> int:
    return hash(tuple(sketch.tolist()))


@cache
def _signs() -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(2, (_CHUNK_ROWS, 1), generator=generator, device="cpu") * 2.0 - 1
