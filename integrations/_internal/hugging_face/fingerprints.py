"""Fingerprints of weights and settings that do not depend on paths, devices or the number of ranks.

Checkpoints store them, so their values must never change. Weights get a linear sketch instead of a hash, because the
sketches of shards add up to the model's, and because weights that a script computes, such as the embeddings of added
tokens, differ in their last bits between launches.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor, Shard

from decent_opt.integrations._internal.broadcasts import is_readable
from decent_opt.integrations._internal.deepspeed.equal_start import local_part

_PROJECTIONS = 16
_COLUMNS = 4096
_CHUNK_ELEMENTS = 2**22
_LARGEST = 256.0  # Masks and packed quantized weights would otherwise hide all other values.
_TOLERANCE = 1e-4  # relative; rounding to bf16 changes weights by more than ten times as much


def sketch_weights(weights: Mapping[str, Any], device: torch.device, reads_whole: bool) -> Tensor:
    """Return two sketches: of the unsharded weights, and of this rank's shards, which must be averaged over all ranks.

    Each weight is rounded to bf16 and reshaped to a matrix W. A projection is u^T W v, with random signs in u and v.
    """
    sketches = torch.zeros(2, _PROJECTIONS, device=device)
    v = _signs("", _COLUMNS, device)
    for name, weight in weights.items():
        part, start, shards = _own_part(weight)
        if not (is_readable(part) and part.numel() and (shards > 1 or reads_whole)):
            continue
        u = _signs(name, math.ceil((start + part.numel()) / _COLUMNS), device)
        for chunk in part.reshape(-1).split(_CHUNK_ELEMENTS):
            row, column = divmod(start, _COLUMNS)
            start += len(chunk)
            values = chunk.to(device).bfloat16().float().nan_to_num_().clamp_(-_LARGEST, _LARGEST)
            matrix = torch.nn.functional.pad(values, (column, -start % _COLUMNS)).view(-1, _COLUMNS)
            with torch.autocast(device.type, enabled=False):
                sketches[int(shards > 1)] += shards * (u[row : row + len(matrix)] * (matrix @ v)).sum(0)
    return sketches.cpu()


def is_same_sketch(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two sketches are of the same weights. Their distance estimates that of the weights."""
    return math.dist(first, second) <= _TOLERANCE * math.hypot(*first)


def digest(value: object, skips_paths: bool = False) -> str:
    """Hash the integers and strings in nested containers, without floats, whose last bits vary by host.

    Args:
        skips_paths: Whether to leave out the absolute paths of files, such as a dataset's images, which may move.
    """
    hasher = hashlib.sha256()
    for data in _leaves(value, skips_paths):
        hasher.update(data)
    return f"checksum {hasher.hexdigest()[:12]}"


def is_file_path(text: str) -> bool:
    """Return whether a text is the absolute path of a file."""
    return os.path.isabs(text) and os.path.isfile(text)


def _leaves(value: Any, skips_paths: bool) -> Iterator[bytes]:
    """Yield the size and then the bytes of each leaf, those of a large array in chunks."""
    if isinstance(value, Tensor):
        value = None if value.is_floating_point() else value.numpy(force=True)
    if isinstance(value, int | np.integer) or (isinstance(value, list) and set(map(type, value)) == {int}):
        value = np.array(value)
    if isinstance(value, np.ndarray) and (value.ndim == 0 or value.dtype.kind in "biuf"):
        size = value.size if value.dtype.kind in "biu" else 0
        yield (8 * size).to_bytes(8, "little")
        flat = value.reshape(-1) if value.flags.c_contiguous else value.flat
        for start in range(0, size, _CHUNK_ELEMENTS):
            yield flat[start : start + _CHUNK_ELEMENTS].astype("<i8").tobytes()
    elif isinstance(value, Mapping):
        yield from _leaves([(key, value[key]) for key in sorted(value, key=str)], skips_paths)
    elif isinstance(value, list | tuple | np.ndarray | Iterator):
        for item in value:
            yield from _leaves(item, skips_paths)
    else:
        is_text = isinstance(value, str) and not (skips_paths and is_file_path(value))
        data = value.encode("utf-8", "replace") if is_text else b""
        yield len(data).to_bytes(8, "little") + data


def _own_part(weight: Any) -> tuple[Tensor, int, int]:
    """Return this rank's part of a weight, its offset and the number of shards. It is empty for other layouts."""
    if isinstance(weight, DTensor):
        if [placement for placement in weight.placements if not placement.is_replicate()] != [Shard(0)]:
            return torch.empty(0), 0, 1
        dim = weight.placements.index(Shard(0))
        shards = weight.device_mesh.size(dim)
        size = math.ceil(len(weight) / shards) * weight.shape[1:].numel()
        return weight.to_local().detach(), weight.device_mesh.get_local_rank(dim) * size, shards
    if hasattr(weight, "ds_tensor"):
        group = weight.ds_process_group
        part = local_part(weight) if weight.ds_tensor.final_location is None else torch.empty(0)  # on NVMe
        return part, dist.get_rank(group) * weight.ds_tensor.numel(), dist.get_world_size(group)
    return weight.data, 0, 1


def _signs(seed: str, rows: int, device: torch.device) -> Tensor:
    """Return random signs that are the same in all versions of torch. More rows leave the first ones unchanged."""
    data = hashlib.shake_128(seed.encode()).digest(rows * _PROJECTIONS // 8)
    return torch.from_numpy(np.unpackbits(np.frombuffer(data, np.uint8))).to(device).float().view(rows, -1) * 2 - 1
