"""Host memory that counts as released is no longer resident."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import json, mmap
from pathlib import Path
from types import SimpleNamespace

import torch

from decent_opt.exchange.loaded import drop_loaded_shards, fill_cache, keep_shards
from decent_opt.collectives.memory import MemoryPool
from decent_opt.config import DecentConfig

NUMEL = 2**18
CPU = torch.device("cpu")
group = SimpleNamespace(owners=[0, 1])
pool = MemoryPool(DecentConfig(algorithm="allreduce", cache_gb=1))
whole = torch.ones(2 * NUMEL)
parameters = [torch.empty(0) for _ in range(64)]
lasting = []


def resident():
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def keep():
    for parameter in parameters:
        keep_shards(parameter, whole, NUMEL, group, pool)


def resident_share(action):
    lasting.append(torch.empty(4 * NUMEL))  # A heap cannot shrink below its last block.
    held, before = pool.nbytes, resident()
    action()
    pool.clear()
    return 1 - (before - resident()) / held


torch.empty(2**24, dtype=torch.uint8)  # After freeing this, glibc serves smaller blocks from its heap.
shares = {}
keep()
during = []
cache = SimpleNamespace(group=group, weights=SimpleNamespace(preload=lambda *_: during.append(resident())))
shares["filled"] = resident_share(lambda: fill_cache(cache, dict(enumerate([p] for p in parameters)), CPU))
shares["half filled"] = 1 - (during[0] - during[64]) / (64 * NUMEL * 4)
keep()
shares["dropped"] = resident_share(drop_loaded_shards)
buffers = [pool.allocate(NUMEL, torch.float32, CPU).zero_() for _ in range(128)]
shares["cleared"] = resident_share(buffers.clear)
print(json.dumps(shares))
"""


@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="reads resident memory from /proc")
def test_released_shards_and_buffers_return_to_the_system():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    shares = json.loads(done.stdout)
    # The heap keeps a few temporary copies of a shard, each under 2% of the released memory.
    assert max(shares.values()) < 0.25, shares
