"""The budget of the cache follows the host's memory and its cgroups, and is shared by the models of a process."""

from weakref import WeakSet

import pytest
import torch

from decent_opt.collectives import host_claims, memory
from decent_opt.config import DecentConfig

CPU = torch.device("cpu")
VERSION_1 = {"memory/memory.limit_in_bytes": "5000", "memory/memory.stat": "cache 4000\ntotal_rss 1000"}
VERSION_2 = {"job/memory.max": "5000", "job/memory.stat": "anon 2000\nfile 3000", "job/step/memory.max": "max"}


def available(tmp_path, cgroups, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {**files, "proc/meminfo": "MemAvailable:  10 kB", "proc/self/cgroup": cgroups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    return memory.available_host_bytes(tmp_path)


@pytest.mark.parametrize(
    ("cgroups", "files", "expected"),
    [
        ("0::/", {}, 10240),
        ("0::/job/step", VERSION_2, 3000),
        ("0::/job/step", VERSION_2 | {"job/memory.high": "4000"}, 2000),
        ("0::/job/step", VERSION_2 | {"job/memory.max": "max", "job/memory.high": "1000"}, 0),
        ("3:cpu:/\n2:memory:/docker/abc", VERSION_1, 4000),
        ("2:memory:/", VERSION_1 | {"memory/memory.stat": "total_rss 1000\nhierarchical_memory_limit 3000"}, 2000),
        ("2:memory:/", VERSION_1 | {"memory/memory.kmem.usage_in_bytes": "500"}, 3500),
    ],
)
def test_available_memory_respects_every_enclosing_cgroup(tmp_path, cgroups, files, expected):
    assert available(tmp_path, cgroups, files) == expected


@pytest.mark.parametrize(
    ("version", "counters"),
    [
        pytest.param(2, "anon 1000, file 3000, shmem 2000", id="pinned"),
        pytest.param(1, "total_rss 1000, total_cache 3000, total_shmem 2000", id="pinned in version 1"),
        pytest.param(2, "anon 1000, file 3000, inactive_anon 1000, unevictable 2000", id="locked files"),
        pytest.param(1, "total_rss 1000, total_active_anon 1000, total_unevictable 2000", id="locked in version 1"),
        pytest.param(2, "anon 3000, active_anon 1000, unevictable 2000", id="locked memory counts once"),
        pytest.param(2, "anon 1000, hugetlb 2000", id="huge pages"),
        pytest.param(2, "anon 1000, kernel 2500, slab_reclaimable 1000, pagetables 700, sock 500", id="kernel"),
        pytest.param(2, "anon 1000, slab_unreclaimable 1300, pagetables 700", id="kernel before Linux 5.18"),
    ],
)
def test_memory_that_a_cgroup_cannot_reclaim_is_not_available(tmp_path, version, counters):
    stat = counters.replace(", ", "\n")
    files = {**VERSION_1, **VERSION_2, "memory/memory.stat": stat, "job/memory.stat": stat}
    assert available(tmp_path, "0::/job" if version == 2 else "2:memory:/", files) == 2000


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


def test_processes_that_name_one_folder_share_the_budget_of_one(monkeypatch, tmp_path):
    monkeypatch.setattr(host_claims, "_process", host_claims._Process(tmp_path))
    monkeypatch.setattr(memory, "available_host_bytes", lambda: 4000)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")

    def pool_of_a_new_process(config, reserved_bytes=0):
        monkeypatch.setattr(memory, "pools", WeakSet())
        return memory.MemoryPool(config, reserved_bytes)

    (tmp_path / "killed").write_bytes(b"\1" * 16)
    actor = pool_of_a_new_process(DecentConfig(), reserved_bytes=400)
    critic = pool_of_a_new_process(DecentConfig())
    assert actor.allocate(1000, torch.uint8, CPU) is not None
    assert critic.allocate(801, torch.uint8, CPU) is None
    assert critic.allocate(800, torch.uint8, CPU) is not None
    assert pool_of_a_new_process(DecentConfig(cache_gb=1.0)).allocate(5000, torch.uint8, CPU) is not None
    del actor, critic
    assert [path.name for path in tmp_path.iterdir()] == ["killed"]
