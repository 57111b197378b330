"""Read a checkpoint of torch.distributed.checkpoint whose files are spread over the disks of the hosts that saved it.

A rank fetches `.metadata` and the files of its own shards. An entry that is not sharded, such as a step count or a
buffer, is inside the large file of any one rank, so only that entry is sent.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch.distributed as dist
from torch.distributed.checkpoint import LoadPlan, LoadPlanner, Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.futures import Future

from decent_opt.checkpoint.disks import fetch_files, lost_files
from decent_opt.checkpoint.unpickling import METADATA, RestrictedReader, parse_metadata
from decent_opt.communication import control
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks


class CrossHostReader(RestrictedReader):
    """A `RestrictedReader` that needs no shared file system. Construction and loading are collective over all ranks."""

    def __init__(self, path: str | Path) -> None:
        super().__init__(path)
        fetch_files(Path(path), [METADATA], control())
        with raise_on_all_ranks():
            self.metadata = parse_metadata(Path(path, METADATA).read_bytes())

    def read_metadata(self) -> Metadata:
        return self.metadata

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        indices = {item.storage_index for item in plan.items} & self.storage_data.keys()
        shards = {self.storage_data[index].relative_path for index in indices if self._is_sharded(index)}
        fetch_files(Path(self.path), shards, control())
        fetched = self._fetch_entries({index for index in indices if not self._has_entry(index)})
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
        return Path(self.path, self.storage_data[index].relative_path).is_file()

    def _read_entry(self, index: MetadataIndex) -> bytes:
        stored = self.storage_data[index]
        with Path(self.path, stored.relative_path).open("rb") as stream:
            stream.seek(stored.offset)
            return stream.read(stored.length)

    def _fetch_entries(self, missing: set[MetadataIndex]) -> dict[MetadataIndex, bytes]:
        """Return the `missing` entries, each of which the first rank that has it reads. Collective."""
        wanted = {index for indices in all_gather_object(missing) for index in indices}
        if not wanted:
            return {}
        rank = dist.get_rank()
        held = all_gather_object(set(filter(self._has_entry, wanted)))
        if lost := wanted.difference(*held):
            raise lost_files(Path(self.path), {self.storage_data[index].relative_path for index in lost})
        with raise_on_all_ranks():
            own = {index: self._read_entry(index) for index in held[rank].difference(*held[:rank])}
        received = all_gather_object(own)
        return {index: data for entries in received for index, data in entries.items() if index in missing}
