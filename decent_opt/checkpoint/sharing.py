"""Deduplicate tensors that are identical across ranks, and split the work of writing them.

Ranks compare their tensors by checksum. Only ranks that see the same folder deduplicate, so a machine with a local
folder stores everything that its ranks need.
"""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.checkpoint.disk_full import write_together
from decent_opt.communication import Transport
from decent_opt.replica.checksums import checksums, inner_tensors
from decent_opt.replica.collectives import average_

_BATCH = 64 * 2**20  # bytes that are averaged at once


class Kind(NamedTuple):
    """The content hash, shape and dtype of a tensor. `content` is empty if the tensor is all zeros."""

    content: str
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        """The size of the tensor in bytes."""
        return torch.Size(self.shape).numel() * self.dtype.itemsize

    def zeros(self) -> Tensor | None:
        """Return the tensor as an expanded scalar if it is all zeros, and None otherwise."""
        return None if self.content else torch.zeros((), dtype=self.dtype).expand(self.shape)


class Held(NamedTuple):
    """A rank's report to the others: its host, the ranks whose files it sees, its shard index and its tensors."""

    rank: int
    machine: str
    sees: tuple[int, ...]
    shard: int
    kinds: dict[str, Kind]


def kinds(tensors: dict[str, Tensor], transport: Transport) -> dict[str, Kind]:
    """Return the `Kind` of each tensor. Only tensors whose samples match another's are checksummed. Collective."""
    looks = {name: _look(tensor) for name, tensor in tensors.items()}
    seen = Counter(look for looked in transport.gather(list(looks.values())) for look in looked)
    blank = [name for name, look in looks.items() if not look.strip("0") and not inner_tensors(tensors[name])]
    zeros = {name for name in blank if not tensors[name].any()}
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
    """Return a sample of a tensor: the bits of a few elements of its first, middle and last row."""
    if inner := inner_tensors(tensor):
        return "".join(map(_look, inner))
    rows = []
    for place in (0.0, 0.5, 0.999):
        row = tensor.detach()
        while row.dim() > 1 and len(row):
            row = row[int(place * len(row))]
        rows.append(row.reshape(-1)[:8])
    return bytes(torch.cat(rows).cpu().view(torch.uint8).tolist()).hex()


def deal_out(everyone: Sequence[Held], own: Held) -> dict[str, tuple[int, str]]:
    """Map each tensor's name to the rank that writes it and its name on that rank. All ranks choose alike."""
    holders: dict[str, dict[int, str]] = defaultdict(dict)  # content -> rank -> its first name for it
    sizes: dict[str, int] = {}
    for held in everyone:
        for name, kind in held.kinds.items() if held.sees == own.sees else ():
            if kind.content:
                holders[kind.content].setdefault(held.rank, name)
                sizes[kind.content] = kind.nbytes
    # Assign the tensors that only one rank has, then the others, largest first, to the least loaded rank.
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
    """Return what each rank holds once differing tensors are averaged, and the names of those tensors in `shard`."""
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
    """Average tensors over the workers, and return those named in `kept` in host memory. Collective.

    A worker that lacks a tensor, such as the state of a parameter that it never used, contributes zeros.

    Args:
        alike: The reports of the ranks that hold the same shard.
    """
    known = {name: kind for held in alike for name, kind in held.kinds.items()}
    device = next((tensor.device for tensor in tensors.values() if tensor.device.type != "cpu"), torch.device("cpu"))
    found: dict[str, Tensor] = {}
    for batch in batches({name: known[name].nbytes for name in names}):
        copies = {name: torch.zeros(known[name].shape, dtype=known[name].dtype, device=device) for name in batch}
        for name in copies.keys() & tensors.keys():
            copies[name].copy_(tensors[name])  # This also dequantizes.
        average_(across, list(copies.values()), _BATCH)
        found.update({name: copy.cpu() for name, copy in copies.items() if name in kept})
    return found


def batches(sizes: dict[str, int]) -> Iterable[list[str]]:
    """Yield lists of names whose tensors take at most `_BATCH` bytes together. A larger tensor is yielded alone."""
    batch, room = list[str](), _BATCH
    for name in sorted(sizes):
        if batch and sizes[name] > room:
            yield batch
            batch, room = [], _BATCH
        batch.append(name)
        room -= sizes[name]
    if batch:
        yield batch


# -- detecting a shared file system ------------------------------------------------------------------------------------


def who_sees(folder: Path, rank: int, transport: Transport) -> tuple[int, ...]:
    """Create a folder, and return the ranks whose files this rank can see in it. Collective."""

    def mark() -> tuple[int, str]:
        name = f".seen-by-rank-{rank}-{secrets.token_hex(8)}"  # A killed job may have left markers of other ranks.
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
        return rank, name

    try:
        markers = write_together(transport, folder, mark)
    except Exception:
        stop_marking(folder, rank)
        raise
    return tuple(other for other, marker in markers if (folder / marker).exists())


def stop_marking(folder: Path, rank: int) -> None:
    """Remove this rank's marker file. Call this after all ranks have returned from `who_sees`."""
    for marker in folder.glob(f".seen-by-rank-{rank}-*"):
        marker.unlink(missing_ok=True)
