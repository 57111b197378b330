"""What several ranks hold alike lies in a checkpoint once, and each of them writes a share of it.

Ranks compare what their tensors hold by checksums. Only those that see the same folder share: a machine with a folder
of its own keeps all that its ranks need.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple, cast

import torch
from torch import Tensor

from decent_opt.buckets.collectives import average_
from decent_opt.communication import Transport
from decent_opt.state.checksums import checksums

_BATCH = 64 * 2**20  # bytes that are averaged at once


class Kind(NamedTuple):
    """What a tensor is and holds; `content` is empty where it holds zeros."""

    content: str
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        """Of its values."""
        return torch.Size(self.shape).numel() * self.dtype.itemsize

    def zeros(self) -> Tensor | None:
        """Such a tensor, which takes no room, if it holds nothing else."""
        return None if self.content else torch.zeros((), dtype=self.dtype).expand(self.shape)


class Held(NamedTuple):
    """What a rank tells the others: who it is, whose files it sees, which shard it has, and its tensors by name."""

    rank: int
    machine: str
    sees: tuple[int, ...]
    shard: int
    kinds: dict[str, Kind]


def kinds(tensors: dict[str, Tensor], transport: Transport) -> dict[str, Kind]:
    """Name -> what the tensor is and holds; collective. Only tensors that look alike are read as a whole."""
    looks = {name: _look(tensor) for name, tensor in tensors.items()}
    seen = Counter(look for looked in transport.gather(list(looks.values())) for look in cast("list[str]", looked))
    zeros = {name for name, look in looks.items() if not look.strip("0") and not tensors[name].any()}
    read = {name: tensors[name] for name, look in looks.items() if seen[look] > 1 and name not in zeros}
    whole = checksums(read)
    found = {}
    for name, tensor in tensors.items():
        shape = tuple(tensor.shape)
        text = f"{looks[name]} {whole.get(name)} {tensor.dtype} {shape} {tensor.stride()}"
        content = "" if name in zeros else blake2b(text.encode(), digest_size=8).hexdigest()
        found[name] = Kind(content, shape, tensor.dtype)
    return found


def _look(tensor: Tensor) -> str:
    """The bits of a few elements of the first, the middle and the last row."""
    rows = []
    for place in (0.0, 0.5, 0.999):
        row = tensor.detach()
        while row.dim() > 1 and len(row):
            row = row[int(place * len(row))]
        rows.append(row.reshape(-1)[:8])
    return bytes(torch.cat(rows).cpu().view(torch.uint8).tolist()).hex()


def deal_out(everyone: Sequence[Held], own: Held) -> dict[str, tuple[int, str]]:
    """Name -> the rank whose part has the tensor, and its name there. All ranks find the same."""
    holders: dict[str, dict[int, str]] = defaultdict(dict)  # content -> rank -> its first name for it
    sizes: dict[str, int] = {}
    for held in everyone:
        for name, kind in held.kinds.items() if held.sees == own.sees else ():
            if kind.content:
                holders[kind.content].setdefault(held.rank, name)
                sizes[kind.content] = kind.nbytes
    # First what one rank alone has to write; then the largest to the rank that has the least.
    burden: dict[int, int] = defaultdict(int)
    written: dict[str, tuple[int, str]] = {}
    for content in sorted(holders, key=lambda content: (len(holders[content]) > 1, -sizes[content], content)):
        names = holders[content]
        writer = min(names, key=lambda rank: (burden[rank], rank))
        burden[writer] += sizes[content]
        written[content] = writer, names[writer]
    return {name: written[kind.content] for name, kind in own.kinds.items() if kind.content}


# -- averages ----------------------------------------------------------------------------------------------------------


def with_averages(
    everyone: Sequence[Held], wanted: Callable[[str, Kind], bool], shard: int
) -> tuple[list[Held], set[str]]:
    """What all will hold when the tensors that differ between replicas are averaged; and their names, of one shard."""
    contents: dict[tuple[int, str], list[str]] = defaultdict(list)
    for held in everyone:
        for name, kind in held.kinds.items():
            if wanted(name, kind):
                contents[held.shard, name].append(kind.content)
    replicas = len(everyone) // len({held.shard for held in everyone})
    differing = {place for place, found in contents.items() if len(set(found)) > 1 or len(found) < replicas}
    after = [
        held._replace(
            kinds={
                name: kind._replace(content=f"{name} {held.shard}") if (held.shard, name) in differing else kind
                for name, kind in held.kinds.items()
            }
        )
        for held in everyone
    ]
    return after, {name for place, name in differing if place == shard}


def averages(
    names: Iterable[str], alike: Sequence[Held], tensors: dict[str, Tensor], across: Transport, kept: set[str]
) -> dict[str, Tensor]:
    """The workers' averages, of which this rank keeps its share, in host memory; collective.

    A worker that lacks a tensor, as of a parameter that it has never used, has zeros there.

    Args:
        alike: what the ranks hold that have the same shard.
    """
    known = {name: kind for held in alike for name, kind in held.kinds.items()}
    device = next((tensor.device for tensor in tensors.values() if tensor.device.type != "cpu"), torch.device("cpu"))
    found: dict[str, Tensor] = {}
    for batch in batches({name: known[name].nbytes for name in names}):
        copies = {
            name: tensors[name].to(device, copy=True)
            if name in tensors
            else torch.zeros(known[name].shape, dtype=known[name].dtype, device=device)
            for name in batch
        }
        average_(across, list(copies.values()), _BATCH)
        found.update({name: copy.cpu() for name, copy in copies.items() if name in kept})
    return found


def batches(sizes: dict[str, int]) -> Iterable[list[str]]:
    """Names, so many at a time that their tensors take no more than some memory together."""
    batch, room = list[str](), _BATCH
    for name in sorted(sizes):
        if batch and sizes[name] > room:
            yield batch
            batch, room = [], _BATCH
        batch.append(name)
        room -= sizes[name]
    if batch:
        yield batch


# -- who sees whose files ----------------------------------------------------------------------------------------------


def who_sees(folder: Path, rank: int, transport: Transport) -> tuple[int, ...]:
    """The ranks whose files this one sees in a folder that all of them have made; collective."""
    _mark(folder, rank).touch()
    ranks = cast("list[int]", transport.gather(rank))
    return tuple(other for other in ranks if _mark(folder, other).exists())


def stop_marking(folder: Path, rank: int) -> None:
    """Called when all ranks have looked."""
    _mark(folder, rank).unlink(missing_ok=True)


def _mark(folder: Path, rank: int) -> Path:
    return folder / f".seen-by-rank-{rank}"
