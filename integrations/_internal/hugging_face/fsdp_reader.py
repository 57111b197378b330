"""Read a checkpoint of torch.distributed.checkpoint whose files are spread over the disks of the hosts that saved it.

Each rank finds its own shards on its disk. But only rank 0 writes `.metadata`, and any one rank writes an entry that is
not sharded, such as a step count or a buffer. Ranks that lack these receive them from a rank that has them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar, cast

import torch.distributed as dist
from torch.distributed.checkpoint import LoadPlan, LoadPlanner, Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.futures import Future

from decent_opt.checkpoint.unpickling import METADATA, RestrictedReader, parse_metadata
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks

_Key = TypeVar("_Key")


class CrossHostReader(RestrictedReader):
    """A `RestrictedReader` that needs no shared file system. Construction and loading are collective over all ranks."""

    def __init__(self, path: str | Path) -> None:
        super().__init__(path)
        file = Path(path, METADATA)
        missing = set() if file.is_file() else {METADATA}
        fetched = _fetch(missing, lambda _: file.is_file(), lambda _: file.read_bytes())
        if missing and not fetched:
            raise ConfigError(f"{str(file)!r} must exist on at least one host, got none.")
        with raise_on_all_ranks():
            self.metadata = parse_metadata(fetched[METADATA] if missing else file.read_bytes())

    def read_metadata(self) -> Metadata:
        return self.metadata

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        # Shards are too large to send to all ranks. If their file is missing, torch names it on every rank.
        unsharded = {item.storage_index for item in plan.items if not self._is_sharded(item.storage_index)}
        missing = {index for index in unsharded if not self._has_entry(index)}
        fetched = _fetch(missing, self._has_entry, self._read_entry)
        with TemporaryDirectory() as folder:
            for number, (index, data) in enumerate(fetched.items()):
                file = Path(folder, str(number))  # An absolute path overrides the checkpoint's folder.
                file.write_bytes(data)
                stored = self.storage_data[index]
                self.storage_data[index] = replace(stored, relative_path=str(file), offset=0, length=len(data))
            return super().read_data(plan, planner)

    def _is_sharded(self, index: MetadataIndex) -> bool:
        entry = self.metadata.state_dict_metadata[index.fqn]
        return isinstance(entry, TensorStorageMetadata) and len(entry.chunks) > 1

    def _has_entry(self, index: MetadataIndex) -> bool:
        return index in self.storage_data and Path(self.path, self.storage_data[index].relative_path).is_file()

    def _read_entry(self, index: MetadataIndex) -> bytes:
        stored = self.storage_data[index]
        with Path(self.path, stored.relative_path).open("rb") as stream:
            stream.seek(stored.offset)
            return stream.read(stored.length)


def _fetch(missing: set[_Key], has: Callable[[_Key], bool], read: Callable[[_Key], bytes]) -> dict[_Key, bytes]:
    """Return those of the `missing` items that another rank has. The first such rank reads each one. Collective."""
    wanted = {key for keys in cast("list[set[_Key]]", all_gather_object(missing)) for key in keys}
    if not wanted:
        return {}
    rank = dist.get_rank()
    held = cast("list[set[_Key]]", all_gather_object(set(filter(has, wanted))))
    with raise_on_all_ranks():
        own = {key: read(key) for key in held[rank].difference(*held[:rank])}
    received = cast("list[dict[_Key, bytes]]", all_gather_object(own))
    return {key: data for items in received for key, data in items.items() if key in missing}
