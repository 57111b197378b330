"""`onebit` resumes bit-exactly with parameters of mixed dtypes and any memory layout."""

import pytest
import torch
from torch import nn

from decent_opt import Decentralized, checkpoint
from decent_opt.testing import run_ranks

KINDS = {
    "float64": lambda x: x.double(),
    "transposed": lambda x: x.transpose(0, 1),
    "channels_last": lambda x: x.to(memory_format=torch.channels_last),
}


def make(kind, options):
    model = nn.ParameterList([torch.ones(900), KINDS[kind](torch.ones(8, 4, 3, 3))])
    return model, Decentralized(
        torch.optim.AdamW(model.parameters(), lr=0.01), model=model, **{"algorithm": "onebit", **options}
    )


def train(rank, model, optimizer, steps):
    for step in steps:
        generator = torch.Generator().manual_seed(100 * step + rank)
        for p in model.parameters():
            p.grad = torch.empty_like(p).copy_(torch.randn(p.shape, generator=generator))
        optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def resumes(rank, kind, options, folder):
    model, optimizer = make(kind, options)
    train(rank, model, optimizer, range(3))
    checkpoint.save(folder, model=model, optimizer=optimizer)
    whole = train(rank, model, optimizer, range(3, 6))
    model, optimizer = make(kind, options)
    checkpoint.load(folder, model=model, optimizer=optimizer)
    return torch.equal(train(rank, model, optimizer, range(3, 6)), whole)


@pytest.mark.parametrize(("kind", "options"), [*((kind, {}) for kind in KINDS), ("float64", {"period": 8})])
def test_resume_bit_exact(kind, options, tmp_path):
    assert all(run_ranks(resumes, 3, "loopback", (kind, options, str(tmp_path / "saved")), timeout=100))


@pytest.mark.parametrize("buffer", [torch.ones(()).expand(1), torch.ones(4)[::2], torch.ones(0, 3), torch.tensor(True)])
def test_buffers_of_any_layout_are_loaded(tmp_path, buffer):
    model = nn.Module()
    model.register_buffer("buffer", buffer)
    checkpoint.save(tmp_path, model=model)
    expected = buffer.clone()
    buffer.zero_()
    checkpoint.load(tmp_path, model=model)
    assert torch.equal(model.buffer, expected)
