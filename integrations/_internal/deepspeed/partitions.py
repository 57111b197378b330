"""Assemble one rank's ZeRO state from the state that another number of ranks has saved. Nothing here communicates.

A rank keeps its master weights in flat tensors, one per parameter group or, in stage 3, per subgroup. Stages 1 and 2
concatenate the parameters and split the result, while stage 3 splits every parameter. Padding, subgroups and the
round-robin order depend on the number of ranks, so elements are matched by parameter name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import product
from typing import Any

import torch
from torch import Tensor

from decent_opt.errors import ConfigError

_ALIGNMENT = "param_alignment_paddings"
_LAYOUT_KEYS = (_ALIGNMENT, "group_paddings", "param_slice_mappings", "partition_count")

Source = tuple[int, int]  # a saved rank, and the index of one of its flat tensors


@dataclass(frozen=True)
class Piece:
    """The elements `start:stop` of a flattened parameter. Its element i is at `shift + i` in the flat tensor."""

    start: int
    stop: int
    shift: int


class Partition:
    """One rank's ZeRO state and its layout.

    Args:
        state: the ZeRO optimizer's `state_dict()`.
        shapes: for each flat tensor, the shapes of the parameters by name, in their order.
    """

    def __init__(self, state: dict[str, Any], shapes: list[dict[str, torch.Size]], rank: int, ranks: int) -> None:
        self.state = state
        self.shapes = shapes
        self.rank = rank
        self.ranks = ranks
        self.stage = state.get("zero_stage")  # None for `BF16_Optimizer`, which is laid out like stage 1
        self.masters_key = "fp32_flat_groups" if self.stage == 3 else "single_partition_of_fp32_groups"
        self.base_key = "optimizer_state_dict" if self.stage == 3 else "base_optimizer_state"
        self.masters: list[Tensor] = state[self.masters_key]
        self.base = state[self.base_key]

    def size(self, flat: int) -> int:
        """Return the length of a flat tensor with its padding, which stages 1 and 2 strip from the master weights."""
        stripped: int = self.state["group_paddings"][flat] if self.stage in (1, 2) else 0
        return self.masters[flat].numel() + stripped

    def pieces(self, flat: int) -> Iterator[tuple[str, Piece]]:
        """Yield the name and this rank's piece of each parameter of a flat tensor. A piece may be empty."""
        # The saved "param_slice_mappings" would be simpler, but they ignore the round-robin order.
        size = self.size(flat)
        offset = 0 if self.stage == 3 else -self.rank * size
        for index, (name, shape) in enumerate(self.shapes[flat].items()):
            numel = shape.numel()
            if self.stage == 3:
                yield name, _stage3_piece(numel, self.rank, self.ranks, offset)
                offset += _share(numel, self.ranks)
            else:
                yield name, Piece(max(0, -offset), min(numel, size - offset), offset)
                offset += numel + (self.state[_ALIGNMENT][flat][index] if _ALIGNMENT in self.state else 0)

    def describe(self, with_groups: bool) -> dict[str, str]:
        """Describe each parameter by its shape and, optionally, its parameter group."""
        found = {
            name: f"a trained parameter of shape {tuple(shape)}"
            for shapes in self.shapes
            for name, shape in shapes.items()
        }
        if with_groups:
            for index, group in enumerate(self.base["param_groups"]):
                for name in (name for flat in group["params"] for name in self.shapes[flat]):
                    found[name] += f" in group {index}"
        return found


def repartition(saved: Sequence[Partition], target: Partition, with_optimizer: bool) -> dict[str, Any]:
    """Return the saved state in the layout of `target`. The result shares no memory with `saved`.

    Raises:
        ConfigError: if the parameters differ, or the base optimizer's state is requested but is not elementwise.
    """
    first = saved[0]
    _check_compatible(first, target, with_optimizer)
    locations: defaultdict[str, list[tuple[Source, Piece]]] = defaultdict(list)
    for partition, flat in product(saved, range(len(first.shapes))):
        for name, piece in partition.pieces(flat):
            locations[name].append(((partition.rank, flat), piece))

    masters = []
    base: dict[str, Any] = {"state": {}}
    for flat in range(len(target.shapes)):
        moves = [(source, old, new) for name, new in target.pieces(flat) for source, old in locations[name]]
        sizes = {(rank, index): saved[rank].size(index) for (rank, index), _, _ in moves}
        plan = _Plan(target.size(flat), sizes, moves)
        masters.append(plan.tensor({(rank, index): saved[rank].masters[index] for rank, index in sizes}))
        if with_optimizer:
            states = {(rank, index): saved[rank].base["state"].get(index, {}) for rank, index in sizes}
            if any(states.values()):
                base["state"][flat] = plan.state("state", states)
    if with_optimizer:
        groups = zip(first.base["param_groups"], target.base["param_groups"], strict=True)
        base["param_groups"] = [deepcopy(old) | {"params": new["params"]} for old, new in groups]
        base |= deepcopy({key: value for key, value in first.base.items() if key not in base})

    state = {key: target.state[key] for key in _LAYOUT_KEYS if key in target.state}
    state |= {target.masters_key: masters, target.base_key: base}
    return state | deepcopy({key: value for key, value in first.state.items() if key not in state})


def repartition_frozen(fragments: Sequence[Tensor], numel: int, rank: int, ranks: int) -> Tensor:
    """Return one rank's fragment of a frozen stage 3 parameter, given those of all saved ranks."""
    result = fragments[0].new_zeros(_share(numel, ranks))
    for source, fragment in enumerate(fragments):
        _copy_overlap(fragment, _stage3_piece(numel, source, len(fragments)), result, _stage3_piece(numel, rank, ranks))
    return result


@dataclass(frozen=True)
class _Plan:
    """How to fill one flat tensor. Each move names a source, a parameter's piece in it, and the piece to fill."""

    size: int
    source_sizes: dict[Source, int]
    moves: list[tuple[Source, Piece, Piece]]

    def tensor(self, values: Mapping[Source, Tensor]) -> Tensor:
        """Assemble the flat tensor from its sources. Padding is zero."""
        result = next(iter(values.values())).new_zeros(self.size)
        for source, old, new in self.moves:
            _copy_overlap(values[source], old, result, new)
        return result

    def state(self, name: str, values: Mapping[Source, Any]) -> Any:
        """Assemble the optimizer state of the flat tensor, or one entry of it, from that of its sources."""
        first = next(iter(values.values()))
        if all(isinstance(value, dict) and value.keys() == first.keys() for value in values.values()):
            return {key: self.state(key, {source: value[key] for source, value in values.items()}) for key in first}
        if all(_is_elementwise(value, self.source_sizes[source]) for source, value in values.items()):
            return self.tensor(values)
        if all(_is_scalar(value) and value == first for value in values.values()):
            return deepcopy(first)
        raise ConfigError(
            f"optimizer state must be unquantized and elementwise, or a scalar that all ranks share, got {name!r}"
        )


def _check_compatible(saved: Partition, target: Partition, with_optimizer: bool) -> None:
    if with_optimizer and not (isinstance(saved.base, dict) and isinstance(target.base, dict)):
        raise ConfigError("zero_optimization.elastic_checkpoint must be false, got true")
    old = saved.describe(with_optimizer)
    new = target.describe(with_optimizer)
    for name in old | new:
        if old.get(name) != new.get(name):
            raise ConfigError(f"{name} must be {old.get(name, 'frozen')}, got {new.get(name, 'none')}")


def _is_elementwise(value: object, size: int) -> bool:
    # Quantized state is stored in integers, 8-bit floats or a tensor subclass, and has one scale per block.
    return type(value) is Tensor and value.shape == (size,) and value.is_floating_point() and value.itemsize > 1


def _is_scalar(value: object) -> bool:
    return value.numel() == 1 if isinstance(value, Tensor) else isinstance(value, int | float | str | None)


def _share(numel: int, ranks: int) -> int:
    return -(-numel // ranks)


def _stage3_piece(numel: int, rank: int, ranks: int, offset: int = 0) -> Piece:
    share = _share(numel, ranks)
    return Piece(rank * share, min(numel, (rank + 1) * share), offset - rank * share)


def _copy_overlap(source: Tensor, old: Piece, target: Tensor, new: Piece) -> None:
    start = max(old.start, new.start)
    length = min(old.stop, new.stop) - start
    if length > 0:
        target.narrow(0, new.shift + start, length).copy_(source.detach().narrow(0, old.shift + start, length))
