"""`gather_compressed` behind Horovod's own optimizer, in real processes, against a plain simulation."""

from __future__ import annotations

import copy
from typing import Any

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import horovod.torch as hvd
import numpy as np
import torch
from torch import Tensor

from decent_opt import ConfigError
from decent_opt.compression import Key
from decent_opt.compression.blocks import EvenBlocks, draw
from decent_opt.errors import Disagreement
from decent_opt.integrations.horovod import GatheredCompression, gather_compressed
from tests.helpers.training import flat
from tests.horovod.gather_checks import BLOCKS, Worlds, check_matches_simulation, gathered, simulated, trained
from tests.horovod.shared_checks import STEPS, Words, train
from tests.integrations.ddp.small_ddp import batch, net

pytestmark = pytest.mark.long  # test_smoke.py runs one case of each method.


@pytest.mark.parametrize(("n", "error_feedback"), [(2, False), (4, True)])
@pytest.mark.parametrize("spec", ["sign", BLOCKS, "topk:share=0.1", "int8"])
def test_equals_the_plain_simulation(worlds: Worlds, spec: str, n: int, error_feedback: bool) -> None:
    check_matches_simulation(worlds, spec, n, error_feedback)


@pytest.mark.parametrize("horovods", [{"backward_passes_per_step": 2}, {"op": hvd.Sum}], ids=["two passes", "sum"])
def test_options_of_horovods_optimizer(worlds: Worlds, horovods: dict[str, Any]) -> None:
    found = worlds[2].run(trained, "sign", True, horovods)[0][0]
    passes, total = horovods.get("backward_passes_per_step", 1), "op" in horovods
    assert torch.allclose(found, simulated("sign", 2, True, passes, total), rtol=0, atol=1e-9)


def independent_blocks_in_numpy(n: int) -> np.ndarray:
    """The gradient of `first.weight` in the first step: each worker's own k of m blocks, scaled by m / k."""
    mean = np.zeros(6 * 64)
    for rank in range(n):
        model = net().double()
        model(batch(rank, 0).double()).square().mean().backward()
        g = model.first.weight.grad.numpy().reshape(-1)  # type: ignore[union-attr]
        blocks = EvenBlocks.at_least(128, g.size, 64)
        kept = round(0.25 * blocks.count)
        for block in draw(Key(7, 1, rank, 0), blocks.count, kept).tolist():
            part = slice(block * blocks.length, (block + 1) * blocks.length)
            mean[part] += g[part] * blocks.count / kept / n
    return mean


def first_gradient(rank: int) -> np.ndarray:
    model = net().double()
    optimizer, _ = gathered(model, BLOCKS, False)
    model(batch(rank, 0).double()).square().mean().backward()
    optimizer.synchronize()
    return model.first.weight.grad.numpy().reshape(-1)  # type: ignore[union-attr]


def test_blocks_are_independent(worlds: Worlds) -> None:
    expected = independent_blocks_in_numpy(4)
    for found in worlds[4].run(first_gradient):
        assert np.abs(found - expected).max() < 1e-14
    # four quarters, drawn independently, cover more than one quarter and less than all
    assert 0.4 < np.count_nonzero(expected) / expected.size < 0.9


def test_signs_are_packed(worlds: Worlds) -> None:
    nbytes = worlds[2].run(trained, "sign", True, {})[0][1]
    elements, parameters = len(flat(net())), len(list(net().parameters()))
    # a bit an element, and for each parameter the header, scales per row of a large matrix, and padding to whole words
    assert STEPS * elements / 8 < nbytes < STEPS * (elements / 8 + 8 * (64 + 16 * parameters))
    assert nbytes < STEPS * 8 * elements / 16


def unused_and_sparse(rank: int) -> tuple[Tensor, bool, Tensor, Tensor]:
    model = net()
    model.skip = rank == 1
    optimizer, state = gathered(model, "sign", True)
    train(model, optimizer, rank, range(4))
    counted_alike = len(set(state.state_dict()["steps"].values())) == 1

    words, ids = Words(), torch.tensor([[1, 2, 2], [2, 7, 9]][rank])
    optimizer, _ = gathered(words, "sign", False)
    words(ids).backward()
    own = words.table.weight.grad.to_dense().clone()  # type: ignore[union-attr]
    optimizer.step()
    expected = Words().table.weight - 0.1 * hvd.allreduce(own, name="expected")
    return flat(model), counted_alike, words.table.weight.detach(), expected.detach()


def test_unused_parameters_and_sparse_gradients(worlds: Worlds) -> None:
    results = worlds[2].run(unused_and_sparse)
    for parameters, counted_alike, table, expected in results:
        assert torch.equal(parameters, results[0][0]) and counted_alike
        assert torch.allclose(table, expected, atol=1e-7)


def sixteen_bits(rank: int, dtype: torch.dtype) -> tuple[list[torch.dtype], Tensor, Tensor]:
    model = net().to(dtype)
    optimizer, _ = gathered(model, "identity", False)
    model(batch(rank, 0).to(dtype)).square().mean().backward()
    own = [p.grad.float().clone() for p in model.parameters()]  # type: ignore[union-attr]
    optimizer.synchronize()
    gradients = [p.grad for p in model.parameters()]
    means = [hvd.allreduce(g, name=f"own.{i}") for i, g in enumerate(own)]
    found = torch.cat([g.reshape(-1) for g in gradients])  # type: ignore[union-attr]
    return [g.dtype for g in gradients], found, torch.cat([m.reshape(-1) for m in means])  # type: ignore[union-attr]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_sixteen_bit_parameters(worlds: Worlds, dtype: torch.dtype) -> None:
    for dtypes, found, expected in worlds[2].run(sixteen_bits, dtype):
        assert set(dtypes) == {dtype}
        assert torch.equal(found, expected.to(dtype))  # summed in float32 and rounded once


def overflow(rank: int) -> tuple[bool, bool]:
    model = net()
    optimizer, state = gathered(model, "sign", True)
    train(model, optimizer, rank, range(1))
    before = state.state_dict()["residuals"]
    optimizer.zero_grad()
    (model(batch(rank, 1)).square().mean() * (torch.inf if rank == 1 else 1)).backward()
    optimizer.synchronize()
    after = state.state_dict()["residuals"]
    kept = all(torch.equal(before[name], after[name]) and before[name].any() for name in before)
    return all(bool(p.grad.isnan().all()) for p in model.parameters()), kept  # type: ignore[union-attr]


def test_nonfinite_values_keep_residuals_clean(worlds: Worlds) -> None:
    assert worlds[2].run(overflow) == [(True, True)] * 2


def resumed(rank: int) -> tuple[bool, str]:
    model = net()
    optimizer, state = gathered(model, "sign", True)
    train(model, optimizer, rank, range(3))
    saved = copy.deepcopy([model.state_dict(), optimizer.state_dict(), state.state_dict()])
    train(model, optimizer, rank, range(3, 6))
    # Released states have flat residuals, and do not name their generator.
    saved[2]["residuals"] = {name: residual.flatten() for name, residual in saved[2]["residuals"].items()}
    del saved[2]["draws"]
    again = net()
    optimizer, other = gathered(again, "sign", True)
    for part, value in zip((again, optimizer, other), saved, strict=True):
        part.load_state_dict(value)
    train(again, optimizer, rank, range(3, 6))
    with pytest.raises(ConfigError) as caught:
        other.load_state_dict({**saved[2], "rank": 5})
    return torch.equal(flat(model), flat(again)), str(caught.value)


def test_resume(worlds: Worlds) -> None:
    for rank, (is_equal, message) in enumerate(worlds[2].run(resumed)):
        assert is_equal and message.startswith(f"rank must be {rank} in the saved state, got 5.")


def alone(rank: int) -> tuple[bool, int]:
    plain, compressed = net(), net()
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9), rank, range(3))
    optimizer, state = gathered(compressed, "sign", True)
    assert isinstance(state, GatheredCompression)
    train(compressed, optimizer, rank, range(3))
    return torch.equal(flat(plain), flat(compressed)), state.bytes_sent


def test_single_worker_sends_nothing(worlds: Worlds) -> None:
    assert worlds[1].run(alone) == [(True, 0)]


def refusals(rank: int) -> list[str]:
    messages = []
    calls: list[tuple[str, dict[str, Any]]] = [
        ("sign", {"op": hvd.Adasum}),
        ("sign", {"op": hvd.Max}),
        ("sign", {"groups": 2}),
        ("sign", {"sparse_as_dense": True}),
        ("sign", {"gradient_predivide_factor": 2.0}),
        ("zip", {}),
        (f"topk:share=0.{rank + 1}", {}),
    ]
    for spec, horovods in calls:
        with pytest.raises((ConfigError, Disagreement)) as caught:
            gathered(net(), spec, True, **horovods)
        messages.append(str(caught.value))
    with pytest.raises(ConfigError) as caught:
        gather_compressed(torch.optim.SGD(net().parameters()), "sign")
    return [*messages, str(caught.value)]


def test_errors_reach_all_ranks(worlds: Worlds) -> None:
    fields = ["op", "op", "groups", "sparse_as_dense", "gradient_predivide_factor"]
    begins = [
        *(f"{field} must be " for field in fields),
        "compressor must be one of ",
        "compressor must be the same on all ranks",
        "optimizer must come from",
    ]
    for messages in worlds[2].run(refusals):
        for message, begin in zip(messages, begins, strict=True):
            assert message.startswith(begin), message
