"""The runs of `benchmarks/workers.py` can be repeated, and its Muon is torch's."""

import copy

import pytest
import torch

from benchmarks import jsonl
from benchmarks.tiny_gpt import TinyTask
from benchmarks.workers import DDP, Case, Model, Muon, train, work_quantized
from decent_opt.testing import run_ranks, seeded


def test_the_quantized_all_reduce_follows_ddp_with_a_seventh_of_the_bits():
    case = Case("allreduce:bits=4", 4, 5, 0, "sgd", 0.3, 1.0)
    found = run_ranks(work_quantized, 4, "loopback", (case, TinyTask(4, 5, 0)))
    expected = train(case._replace(options=DDP), TinyTask)
    assert found[0]["loss"] == pytest.approx(expected["loss"], rel=0.003)  # the tolerance of the stored runs below
    # 1.5 messages, with many scales for such narrow matrices
    assert sum(worker["bits"] for worker in found) / 4 == pytest.approx(7.07, abs=0.01)


@pytest.mark.long
@pytest.mark.parametrize("options", [DDP, "allreduce:bits=4"])
def test_stored_tiny_runs_repeat(options):
    case = Case(options, 4, 400, 0, "adamw", TinyTask.adam_lr, 1.0)
    stored = jsonl.find(jsonl.read(TinyTask.results), case._asdict())
    found = train(case, TinyTask)
    assert found["loss"] == pytest.approx(stored["loss"], rel=0.003)  # Other CPUs round differently.
    assert found["bits"] == pytest.approx(stored["bits"], abs=0.04)  # headers


@pytest.mark.long
def test_the_benchmarks_muon_follows_torchs():
    with seeded(0):
        ours = Model(words=16)
    theirs = copy.deepcopy(ours)
    start = ours.blocks[0].out.weight.detach().clone()
    optimizers = [
        Muon(ours, lr=0.01),
        torch.optim.Muon([theirs.blocks[0].out.weight], lr=0.01, weight_decay=0.01, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(theirs.head.parameters(), lr=0.01),
    ]
    generator = torch.Generator().manual_seed(0)
    for _ in range(3):
        for one, other in zip(ours.parameters(), theirs.parameters(), strict=True):
            one.grad = torch.randn(one.shape, generator=generator)
            other.grad = one.grad.clone()
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(ours.head.weight, theirs.head.weight)
    expected = theirs.blocks[0].out.weight
    assert (ours.blocks[0].out.weight - expected).norm() < 0.05 * (expected - start).norm()  # torch uses bfloat16
