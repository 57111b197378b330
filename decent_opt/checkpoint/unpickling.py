"""Read the pickles in a checkpoint of torch.distributed.checkpoint without running code from them.

torch reads `.metadata` with `pickle.load`, and entries that are not tensors with `weights_only=False`. Either calls any
function that the file names.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Mapping
from enum import Enum, EnumMeta
from pathlib import Path, PurePosixPath
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemReader, LoadPlan, LoadPlanner, Metadata
from torch.distributed.checkpoint.planner import LoadItemType
from torch.futures import Future

METADATA = ".metadata"

_ALLOWED = {
    "torch": {"Size", *(name for name, value in vars(torch).items() if isinstance(value, torch.dtype))},
    "torch.serialization": {"_get_layout"},
    "torch.distributed.checkpoint.filesystem": {"_StorageInfo"},
    "torch.distributed.checkpoint.metadata": {
        "BytesStorageMetadata",
        "ChunkStorageMetadata",
        "Metadata",
        "MetadataIndex",
        "StorageMeta",
        "TensorProperties",
        "TensorStorageMetadata",
        "_MEM_FORMAT_ENCODING",
    },
}


def parse_metadata(data: bytes) -> Metadata:
    """Unpickle the contents of a `.metadata` file.

    Raises:
        pickle.UnpicklingError: If it refers to anything but the classes that torch's metadata consist of.
    """
    metadata = _MetadataUnpickler(io.BytesIO(data)).load()
    if not isinstance(metadata, Metadata):
        raise pickle.UnpicklingError(f"it must hold a checkpoint's metadata, got {type(metadata).__name__}")
    return metadata


class RestrictedReader(FileSystemReader):
    """A `FileSystemReader` for `dcp.load` that raises `pickle.UnpicklingError` instead of running code from a file."""

    def read_metadata(self) -> Metadata:  # no **kwargs, so torch does not fall back to per-rank metadata
        return parse_metadata(Path(self.path, METADATA).read_bytes())

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        # The planner unpickles these entries without restrictions, so each must first pass the restricted loader.
        for item in plan.items:
            if item.type == LoadItemType.BYTE_IO:
                stored = self.storage_data[item.storage_index]
                if stored.transform_descriptors:
                    raise pickle.UnpicklingError(f"{item.storage_index.fqn} is encoded and cannot be checked")
                with Path(self.path, stored.relative_path).open("rb") as stream:
                    stream.seek(stored.offset)
                    torch.load(io.BytesIO(stream.read(stored.length)), map_location="cpu", weights_only=True)
        return super().read_data(plan, planner)


class _MetadataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module in ("pathlib", "pathlib._local") and name in ("PosixPath", "WindowsPath"):
            return PurePosixPath  # the folder that was saved to, which is never used
        if (module, name) == ("builtins", "getattr"):  # Python 3.11.2, as in Debian 12, pickles enums by name.
            return _enum_member
        if name not in _ALLOWED.get(module, ()):
            raise pickle.UnpicklingError(f"it refers to {module}.{name}, which is not allowed in checkpoint metadata")
        return super().find_class(module, name)


def _enum_member(owner: object, name: str) -> Enum:
    """Stand in for `getattr`, which would otherwise lead from any class to any function."""
    members: Mapping[str, Enum] = owner.__members__ if isinstance(owner, EnumMeta) else {}
    if name not in members:
        raise pickle.UnpicklingError(f"it reads the attribute {name!r}, which is not allowed in checkpoint metadata")
    return members[name]
