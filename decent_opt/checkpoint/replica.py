"""Read one saved replica in the layout of the current rank, as full tensors or as this rank's shards."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decent_opt.checkpoint.files import Part, filled, names_in
from decent_opt.checkpoint.layout import RankLayout, ShardSpec
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.param_groups import KEEPERS, SHARD
from decent_opt.replica.checksums import inner_tensors


class Replica:
    """One replica in a checkpoint. Tensors are read on demand.

    Args:
        folder: The folder of the checkpoint.
        ranks: The number of ranks that saved the checkpoint.
        members: The ranks that saved this replica.
        home: The member whose rank-local state is used, such as counters and `extra`.
        here: The layout of the reading rank, or None to read tensors as they were saved.

    Raises:
        ConfigError: If the replica cannot be read. The methods raise it too.
    """

    def __init__(self, folder: Path, ranks: int, members: Sequence[int], home: int, here: RankLayout | None) -> None:
        self.home, self._here = Part(folder, home, ranks), here
        self._others = [(folder, member, ranks) for member in members if member != home]

    @cached_property
    def _parts(self) -> list[Part]:
        return sorted([self.home, *(Part(*other) for other in self._others)], key=lambda part: part.rank)

    @cached_property
    def _keepers(self) -> list[Part]:
        """The parts that together hold the full optimizer state."""
        return self._parts if self.home.about.shard_state and self.home.rest["optimizer"] else [self.home]

    @cached_property
    def rest(self) -> dict[str, Any]:
        """The saved state, with each tensor replaced by its name."""
        if len(self._keepers) == 1:
            return self.home.rest
        state = {index: entries for part in self._keepers for index, entries in part.rest["optimizer"]["state"].items()}
        groups = self.home.rest["optimizer"]["param_groups"]
        groups = [{key: value for key, value in group.items() if key not in (SHARD, KEEPERS)} for group in groups]
        return {**self.home.rest, "optimizer": {"state": dict(sorted(state.items())), "param_groups": groups}}

    @cached_property
    def names(self) -> set[str]:
        """The names of the saved tensors."""
        return set(names_in(self.rest))

    def state(self, keys: Iterable[str], place: Callable[[str, Tensor], Tensor]) -> dict[str, Any]:
        """Return the saved state, with the tensors under `keys` read one at a time and passed through `place`."""
        wanted = {key: self.rest[key] for key in keys}
        tensors = {name: place(name, self.read([name])[name]) for name in names_in(wanted)}
        return {**self.rest, **filled(wanted, tensors)}

    def read(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Read tensors by name, resharded for the reading rank."""
        wanted = {name: self._wanted(name) for name in names}
        found = self._read_whole([name for name, cut in wanted.items() if cut is None])
        cuts = {name: cut for name, cut in wanted.items() if cut is not None}
        pieces: dict[str, list[Tensor]] = {name: [] for name in cuts}
        for part in self._parts if any(name in self.home.about.cuts for name in cuts) else [self.home]:
            spans = {name: span for name, cut in cuts.items() if (span := _span(part.about.cuts.get(name), cut))}
            for name, tensor in (self._read_whole(spans) if part is self.home else part.read(spans)).items():
                pieces[name].append(dequantized(tensor).narrow(cuts[name].dimension, *spans[name]))
        sizes = self.sizes() if not all(pieces.values()) else {}  # a shard may be empty
        for name, cut in cuts.items():
            found[name] = (
                torch.cat(pieces[name], cut.dimension) if pieces[name] else torch.empty_like(sizes[name], device="cpu")
            )
        return found

    def _read_whole(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Read tensors without resharding, from the home part if it has them and otherwise from their owner's."""
        missing, found = set(names), dict[str, Tensor]()
        for part in (self.home, *self._keepers):
            found |= part.read((missing - found.keys()) & part.names)
        return found

    @cached_property
    def _saved_sizes(self) -> dict[str, Tensor]:
        return {name: size for part in self._keepers for name, size in part.sizes().items()}

    def sizes(self) -> dict[str, Tensor]:
        """Return a meta tensor with the shape and dtype of each tensor that `read` returns."""
        found = dict(self._saved_sizes)
        for name, tensor in found.items():
            if (wanted := self._wanted(name)) is not None:
                shape = list(tensor.shape)
                shape[wanted.dimension] = wanted.size
                found[name] = torch.empty(shape, dtype=tensor.dtype, device="meta")
        return found

    def _wanted(self, name: str) -> ShardSpec | None:
        """Return the slice of a tensor to read, or None to read it as it was saved."""
        if self._here is None:
            return None
        saved, live = self.home.about.cuts.get(name), self._here.cut_of(name)
        if saved is None:
            return live if name in self._to_be_cut else None
        wanted = live or ShardSpec(saved[0], 0, saved[3], saved[3])
        return None if tuple(wanted) == tuple(saved) else wanted

    @cached_property
    def _to_be_cut(self) -> set[str]:
        """The names of the tensors that were saved unsharded but are sharded on the reading rank."""
        found = set()
        for name, tensor in self._saved_sizes.items():
            cut = None if self._here is None else self._here.cut_of(name)
            if cut is None or name in self.home.about.cuts or tensor.dim() <= cut.dimension:
                continue
            if tensor.shape[cut.dimension] == cut.whole:
                found.add(name)
            elif name.startswith("/model"):
                raise ConfigError(
                    f"The checkpoint has a shard of {name.removeprefix('/model/')} without its position, as saved by "
                    "earlier releases. Shard the model over as many ranks as the saved run."
                )
        return found


def dequantized(tensor: Tensor) -> Tensor:
    """Return an ordinary tensor with the values of one that may be quantized, and so cannot be sliced or summed."""
    if not inner_tensors(tensor):
        return tensor
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor)


def _span(saved: Sequence[int] | None, wanted: ShardSpec) -> tuple[int, int] | None:
    """Return the overlap of a saved and a wanted shard as (offset in the saved shard, length), or None."""
    first, size = (saved[1], saved[2]) if saved else (0, wanted.whole)
    start, end = max(first, wanted.first), min(first + size, wanted.first + wanted.size)
    return (start - first, end - start) if start < end else None
