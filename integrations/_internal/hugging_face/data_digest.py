"""A digest of a training set that does not depend on how it is stored, and takes little memory.

Checkpoints store it, so its values must never change. It covers integers, text and a table's bytes. Floats are left
out, because those that a script computes differ in their last bits between hosts. So are images and audio, which a
table may embed, or name by a path in the host's cache.
"""

from __future__ import annotations

import dataclasses
import hashlib
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset
from transformers.trainer_utils import has_length

from decent_opt._upgrades import digested_by_0_6_0
from decent_opt.integrations._internal.hugging_face.fingerprints import digest, is_file_path

_SUFFIX = " (format 2)"
_MAX_ROWS = 2**20  # Larger datasets are sampled evenly.
_CHUNK_ELEMENTS = 2**18
_CHUNK_TEXTS = 16
_BYTES_PER_VALUE = 4096  # Only the length of the rest counts, because it may be a whole video.
_MEDIA_FIELDS = {"bytes", "path"}
_TOKENS = {"input_ids", "chosen_ids", "chosen_input_ids", "completion_ids", "completion_input_ids"}


def data_digest(dataset: Any, uses_tokens: bool) -> str:
    """Return a digest of a dataset's rows, or only of its length if reading a row would run the script's code.

    Args:
        uses_tokens: Whether a tokenized dataset is described by its tokens, and not by its text.
    """
    return digest(_content(dataset, uses_tokens), skips_paths=True) + _SUFFIX


def is_of_0_6_0(value: str) -> bool:
    """Return whether a stored digest is a result of `data_digest_of_0_6_0`."""
    return not value.endswith(_SUFFIX)


def data_digest_of_0_6_0(dataset: Any, uses_tokens: bool) -> str:
    """Return the digest that version 0.6.0 has stored, to compare a job with its checkpoints."""
    return digest(digested_by_0_6_0(dataset, len(dataset) if has_length(dataset) else 0, uses_tokens), skips_paths=True)


def _content(dataset: Any, uses_tokens: bool) -> object:
    """Return what `digest` should read of a dataset."""
    length = len(dataset) if has_length(dataset) else 0
    step = length // _MAX_ROWS + 1
    if isinstance(dataset, getattr(sys.modules.get("datasets"), "Dataset", ())):
        return _table_content(dataset, step, uses_tokens)
    # Subclasses of torch's datasets do not always call their constructors.
    if isinstance(dataset, Subset) and hasattr(dataset, "indices") and hasattr(dataset, "dataset"):
        indices = list(dataset.indices[::step]) if isinstance(dataset.indices, range) else dataset.indices
        return length, indices, _content(dataset.dataset, uses_tokens)
    if isinstance(dataset, ConcatDataset) and hasattr(dataset, "datasets"):
        return [_content(part, uses_tokens) for part in dataset.datasets]
    if isinstance(dataset, TensorDataset) and hasattr(dataset, "tensors"):
        return [_content(tensor, uses_tokens) for tensor in dataset.tensors]
    if not uses_tokens:
        return length
    if isinstance(dataset, list | tuple):
        return length, map(_fields, dataset[::step])
    if isinstance(dataset, np.ndarray) or (isinstance(dataset, Tensor) and dataset.layout == torch.strided):
        return list(dataset.shape), dataset[::step]
    return length


def _fields(row: Any) -> object:
    """Return the fields of a row that is a plain record, such as a dataclass."""
    if dataclasses.is_dataclass(row):
        return {field.name: getattr(row, field.name, None) for field in dataclasses.fields(row)}
    return vars(row) if isinstance(row, SimpleNamespace) else row


def _table_content(dataset: Any, step: int, uses_tokens: bool) -> Mapping[str, object]:
    """Hash each nested field of a Hugging Face `Dataset` by itself, so that the size of a chunk does not matter."""
    types = {field.name: str(field.type) for field in dataset.features.arrow_schema}
    columns = list(types)
    if _TOKENS.intersection(columns):
        texts = [name for name in columns if "string" in types[name]]
        unused = {name for name in texts if not name.startswith("label")}  # A collator may encode the labels.
        columns = [name for name in columns if name not in unused] if uses_tokens else texts
    if not columns:  # The number of packed rows depends on the tokens.
        return {"": len(dataset) if uses_tokens else None}
    hashers: dict[str, Any] = defaultdict(hashlib.sha256)
    sample = dataset.with_format("arrow", columns).select(range(0, len(dataset), step), keep_in_memory=True)
    for table in sample.iter(1024):  # These refer to the dataset's own memory.
        for column in columns:
            for path, data in _arrow_bytes(table[column], column):
                hashers[path].update(data)
    return {"": len(dataset)} | {path: hasher.hexdigest() for path, hasher in hashers.items()}


def _arrow_bytes(values: Any, path: str) -> Iterator[tuple[str, bytes]]:
    """Yield the integers, texts, bytes and lengths of lists in a chunked Arrow array, each with its field's path."""
    import pyarrow as pa
    import pyarrow.compute as pc

    kind = values.type
    if isinstance(kind, pa.BaseExtensionType):
        yield from _arrow_bytes(pa.chunked_array([chunk.storage for chunk in values.chunks], kind.storage_type), path)
    elif pa.types.is_struct(kind):
        if {field.name for field in kind} == _MEDIA_FIELDS:
            return
        for field, child in zip(kind, values.flatten(), strict=True):
            yield from _arrow_bytes(child, f"{path}.{field.name}")
    elif isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType):
        yield from _arrow_bytes(pc.list_value_length(values), f"{path}#")
        if not pa.types.is_floating(kind.value_type):
            yield from _arrow_bytes(pc.list_flatten(values), f"{path}[]")
    elif pa.types.is_integer(kind) or pa.types.is_boolean(kind):
        for start in range(0, len(values), _CHUNK_ELEMENTS):
            integers = values.slice(start, _CHUNK_ELEMENTS).cast(pa.int64(), safe=False).fill_null(-(2**63))
            yield path, integers.to_numpy().astype("<i8", copy=False).tobytes()
    elif "binary" in str(kind) and not pa.types.is_dictionary(kind):
        for value in values:
            content = value.as_buffer() if value.is_valid else b""
            yield path, len(content).to_bytes(8, "little") + bytes(content[:_BYTES_PER_VALUE])
    elif "string" in str(kind):
        for start in range(0, len(values), _CHUNK_TEXTS):
            for text in values.slice(start, _CHUNK_TEXTS).to_pylist():
                data = text.encode() if isinstance(text, str) and not is_file_path(text) else b""
                yield path, len(data).to_bytes(8, "little") + data
