"""The budget of the cache follows the host's memory and its cgroups, and is shared by the models of a process."""

from weakref import WeakSet

import pytest
import torch

from decent_opt.algorithms.sharded import memory
from decent_opt.config import DecentConfig

CPU = torch.device("cpu")
VERSION_1 = {"memory/memory.limit_in_bytes": "5000", "memory/memory.stat": "cache 4000\ntotal_rss 1000"}
VERSION_2 = {"job/memory.max": "5000", "job/memory.stat": "anon 2000\nfile 3000", "job/step/memory.max": "max"}


@pytest.mark.parametrize(
    ("cgroups", "files", "expected"),
    [("0::/", {}, 10240), ("0::/job/step", VERSION_2, 3000), ("3:cpu:/\n2:memory:/docker/abc", VERSION_1, 4000)],
)
def test_available_memory_respects_every_enclosing_cgroup(tmp_path, cgroups, files, expected):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {**files, "proc/meminfo": "MemAvailable:  10 kB", "proc/self/cgroup": cgroups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert memory.available_host_bytes(tmp_path) == expected


def test_models_share_half_of_what_the_ranks_and_offloading_leave(monkeypatch):
    monkeypatch.setattr(memory, "pools", WeakSet())
    monkeypatch.setattr(memory, "available_host_bytes", lambda: 4000)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    first = memory.MemoryPool(DecentConfig())
    second = memory.MemoryPool(DecentConfig(), reserved_bytes=200)
    assert first.allocate(75, torch.float32, CPU) is not None
    assert second.allocate(101, torch.uint8, CPU) is None and second.is_exhausted
    del first
    assert second.allocate(400, torch.uint8, CPU) is not None
