"""A checkpoint passes through host memory one tensor at a time, and neither it nor an average is copied on the GPU."""

import gc
import weakref
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from torch import nn

from decent_opt import Decentralized, checkpoint
from decent_opt.checkpoint.storage import Storage

pytestmark = pytest.mark.emulated

WIDTH = 64
LAYERS = 8


def build(dtype):
    gc.collect()  # Earlier models must not be freed during a measurement.
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, False, "cuda", dtype) for _ in range(2 * LAYERS)))
    model[:LAYERS].requires_grad_(False)
    base = torch.optim.AdamW(model[LAYERS // 2 :].parameters())  # Scripts often pass frozen parameters too.
    return model, Decentralized(base, model=model, algorithm="cpd", period=1, host_size=1)


@contextmanager
def matrices_on_host():
    """Yield a list of how many of the matrices that were written or read are in host memory, after each one."""
    storages = weakref.WeakSet()
    counts = []

    def note(tensor):
        if isinstance(tensor, torch.Tensor) and tensor.dim() == 2:
            storages.add(tensor.untyped_storage())
            counts.append(len(storages))
        return tensor

    save, read = torch.save, Storage.read
    with (
        mock.patch.object(torch, "save", lambda value, file: save(note(value), file)),
        mock.patch.object(Storage, "read", lambda self, name: note(read(self, name))),
    ):
        yield counts


def train_and_save(rank, folder, dtype):
    model, optimizer = build(dtype)
    torch.manual_seed(rank)
    for _ in range(2):
        model(torch.randn(2, WIDTH, device="cuda", dtype=dtype)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    with matrices_on_host() as counts:
        checkpoint.save(folder, model=model, optimizer=optimizer)
    with optimizer.averaged():  # This allocates the lasting scratch memory.
        pass
    before = torch.cuda.memory_allocated()
    with optimizer.averaged():
        added = torch.cuda.memory_allocated() - before
        average = model[-1].weight.detach().cpu()
    own = model[-1].weight.detach().cpu()
    optimizer.close()
    return max(counts), added, own, average


def resume(rank, folder, dtype):
    model, optimizer = build(dtype)
    torch.cuda.reset_peak_memory_stats()
    with matrices_on_host() as counts:
        checkpoint.load(folder, model=model, optimizer=optimizer)
    added = torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()
    optimizer.close()
    return max(counts, default=0), added, model[-1].weight.detach().cpu()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_saves_resumes_and_averages_hold_no_copy_of_the_state(ranks, tmp_path, dtype):
    saved = ranks.run(train_and_save, 2, (tmp_path, dtype))
    resumed = ranks.run(resume, 2, (tmp_path, dtype))
    gradients = LAYERS * WIDTH**2 * dtype.itemsize
    for (written, in_average, own, _), (read, in_resume, loaded) in zip(saved, resumed, strict=True):
        assert written == read == 1
        assert in_average == 0
        assert in_resume <= gradients + 1024  # and a few counters
        assert torch.equal(loaded, own)

    average = saved[0][-1]
    for *_, loaded in ranks.run(resume, 3, (tmp_path, dtype)):
        torch.testing.assert_close(loaded, average)
