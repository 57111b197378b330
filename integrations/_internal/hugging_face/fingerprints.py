"""Fingerprints of weights and data that do not depend on paths, devices or the number of ranks.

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
_MAX_ROWS = 2**20  # Larger datasets are sampled evenly.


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


def data_digest(dataset: Any, uses_tokens: bool) -> str:
    """Return a digest of a dataset's rows, or only of its length if reading a row would run the script's code.

    Args:
        uses_tokens: Whether a tokenized dataset is described by its tokens, and not by its text.
    """
    length = len(dataset) if hasattr(dataset, "__len__") else 0
    rows = range(0, length, length // _MAX_ROWS + 1)
    if isinstance(dataset, list | tuple) and uses_tokens:
        return digest(dataset[:: rows.step], skips_paths=True)
    if not hasattr(dataset, "select"):
        return digest(length)
    types = {field.name: str(field.type) for field in dataset.features.arrow_schema}
    columns = [name for name in types if "binary" not in types[name]]  # Images and audio would be decoded.
    if any(name.endswith("_ids") for name in columns):
        columns = [name for name in columns if ("string" in types[name]) != uses_tokens]
    if not columns:  # The number of packed rows depends on the tokens.
        return digest(length if uses_tokens else None)
    batches = dataset.with_format("numpy", columns).select(rows, keep_in_memory=True).iter(1024)
    return digest(batches, skips_paths=True)


def digest(value: object, skips_paths: bool = False) -> str:
    """Hash the integers and strings in nested containers, without floats, whose last bits vary by host.

    Args:
        skips_paths: Whether to leave out the absolute paths of files, such as a dataset's images, which may move.
    """
    hasher = hashlib.sha256()
    for leaf in _leaves(value, skips_paths):
        hasher.update(len(leaf).to_bytes(8, "little") + leaf)
    return f"checksum {hasher.hexdigest()[:12]}"


def _leaves(value: Any, skips_paths: bool) -> Iterator[bytes]:
    if isinstance(value, Tensor):
        value = None if value.is_floating_point() else value.numpy(force=True)
    if isinstance(value, int | np.integer) or (isinstance(value, list) and set(map(type, value)) == {int}):
        value = np.array(value)
    if isinstance(value, np.ndarray) and (value.ndim == 0 or value.dtype.kind in "biuf"):
        yield value.astype("<i8").tobytes() if value.dtype.kind in "biu" else b""
    elif isinstance(value, Mapping):
        yield from _leaves([(key, value[key]) for key in sorted(value, key=str)], skips_paths)
    elif isinstance(value, list | tuple | np.ndarray | Iterator):
        for item in value:
            yield from _leaves(item, skips_paths)
    else:
        is_text = isinstance(value, str) and not (skips_paths and os.path.isabs(value) and os.path.isfile(value))
        yield value.encode("utf-8", "replace") if is_text else b""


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
