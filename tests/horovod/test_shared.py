"""`compression=SharedCompression(...)` in Horovod's own optimizer, in real processes, against numpy."""

from __future__ import annotations

import copy
from typing import Any

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import horovod.torch as hvd
import horovod.torch.optimizer as hvd_optimizer
import numpy as np
import torch
from torch import Tensor, nn

from decent_opt import ConfigError
from decent_opt.compression import Layout
from decent_opt.compression.blocks import EvenBlocks
from decent_opt.errors import Disagreement
from decent_opt.integrations.horovod import SharedCompression
from tests.helpers.training import flat
from tests.horovod.pool import HorovodPool
from tests.horovod.shared_checks import (
    BLOCKS,
    ELEMENTS,
    STEPS,
    Words,
    Worlds,
    check_matches_numpy,
    horovod_optimizer,
    masks,
    reference,
    shared,
    train,
)
from tests.integrations.ddp.small_ddp import batch, net

pytestmark = pytest.mark.long  # test_smoke.py runs one case of each method.


@pytest.mark.parametrize(
    ("n", "spec", "error_feedback"),
    [(2, BLOCKS, False), (2, ELEMENTS, True), (4, BLOCKS, True), (4, ELEMENTS, False)],
)
@pytest.mark.parametrize(
    "horovods",
    [{}, {"backward_passes_per_step": 2}, {"groups": 2}, {"gradient_predivide_factor": 2.0}, {"op": hvd.Sum}],
    ids=lambda horovods: next(iter(horovods), "plain"),
)
def test_equals_numpy(worlds: Worlds, n: int, spec: str, error_feedback: bool, horovods: dict[str, Any]) -> None:
    check_matches_numpy(worlds, n, spec, error_feedback, horovods)


def whole_and_plain(rank: int, spec: str | None, error_feedback: bool, horovods: dict[str, Any]) -> bool:
    plain, whole = net(), net()
    train(plain, horovod_optimizer(plain, hvd.Compression.none, **horovods), rank, range(STEPS))
    compression = shared(whole, spec, error_feedback=error_feedback)
    train(whole, horovod_optimizer(whole, compression, **horovods), rank, range(STEPS))
    return torch.equal(flat(plain), flat(whole)) and not torch.equal(flat(plain), flat(net()))


@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize(
    ("spec", "error_feedback"), [("random-blocks:share=1", True), ("randk:share=1,unbiased=yes", False)]
)
@pytest.mark.parametrize("horovods", [{}, {"gradient_predivide_factor": 3.0}, {"groups": 1}])
def test_full_share_is_bit_identical_to_no_compression(
    worlds: Worlds, n: int, spec: str, error_feedback: bool, horovods: dict[str, Any]
) -> None:
    assert all(worlds[n].run(whole_and_plain, spec, error_feedback, horovods))


def counted(rank: int, spec: str | None) -> tuple[list[tuple[str, int, int]], int, int]:
    """(name, elements of the parameter, elements given to Horovod) of every all-reduce; bytes as counted by us."""
    given: list[tuple[str, int, int]] = []
    original, model = hvd_optimizer.allreduce_async_, net()
    sizes = {name: p.numel() for name, p in model.named_parameters()}

    def reduce(tensor: Tensor, name: str, **options: Any) -> int:
        given.append((name, sizes[name], tensor.numel()))
        return original(tensor, name=name, **options)

    hvd_optimizer.allreduce_async_ = reduce
    try:
        compression = shared(model, spec)
        train(model, horovod_optimizer(model, compression), rank, range(2))
    finally:
        hvd_optimizer.allreduce_async_ = original
    return given, compression.bytes_sent, len(sizes)


@pytest.mark.parametrize("n", [2, 4])
def test_horovod_gets_exactly_k_blocks(worlds: Worlds, n: int) -> None:
    for spec, share in ((BLOCKS, 0.25), (None, 1 / n)):  # by default the share is 1 / n
        for given, nbytes, parameters in worlds[n].run(counted, spec):
            assert len(given) == 2 * parameters
            for _, elements, sent in given:
                blocks = EvenBlocks.at_least(int(np.ceil(32 / share)), elements, 64 if spec else 16384)
                assert sent == max(1, round(share * blocks.count)) * blocks.length
            assert nbytes == 4 * sum(sent for _, _, sent in given)
            assert nbytes < 1.05 * share * 4 * sum(elements for _, elements, _ in given)


def mean_of_draws(rank: int, spec: str, draws: int) -> list[float]:
    """How far the mean of many draws is from each gradient, in standard errors' bounds."""
    model = net()
    compression = shared(model, spec)
    distances = []
    for parameter in model.parameters():
        gradient = torch.randn(parameter.shape, generator=torch.Generator().manual_seed(3))
        total = torch.zeros_like(gradient, dtype=torch.float64)
        for _ in range(draws):
            parameter.grad = gradient
            total += compression.decompress(*compression.compress(parameter.grad))
        omega = compression.compressor.omega(Layout.of(parameter.shape)) or 0.0
        bound = (omega / draws) ** 0.5 * float(gradient.norm())
        distances.append(float((total / draws - gradient).norm()) / max(bound, 1e-6))
    return distances


@pytest.mark.parametrize("spec", [BLOCKS, ELEMENTS])
def test_the_expectation_is_the_gradient(worlds: Worlds, spec: str) -> None:
    # E ||mean - g||^2 = omega ||g||^2 / draws exactly, so the ratio is near 1; biased choices would make it grow
    (distances,) = worlds[1].run(mean_of_draws, spec, 1500)
    assert all(distance < 1.6 for distance in distances)
    assert max(distances) > 0.5


# -- what else a model may have ----------------------------------------------------------------------------------------


def unused(rank: int) -> tuple[float, bool, Tensor]:
    """`middle` is used by rank 0 alone in even steps and by nobody in odd ones."""
    model, moved = net(), 0.0
    optimizer = horovod_optimizer(model, shared(model, "random-blocks:share=1"))
    before = model.middle.weight.detach().clone()
    for step in range(2):
        model.skip = step == 1 or rank == 1
        train(model, optimizer, rank, range(step, step + 1))
        moved = float((model.middle.weight - before).norm())
    compressed = net()
    state = shared(compressed, BLOCKS, error_feedback=True)
    compressed.skip = rank == 1
    train(compressed, horovod_optimizer(compressed, state, momentum=0), rank, range(4))
    steps_equal = len(set(state.state_dict()["steps"].values())) == 1
    return moved, steps_equal, flat(compressed)


def test_unused_parameters(worlds: Worlds) -> None:
    results = worlds[2].run(unused)
    assert all(moved > 0 and steps_equal for moved, steps_equal, _ in results)
    assert torch.equal(results[0][2], results[1][2])


def sparse_gradients(rank: int) -> tuple[Tensor, Tensor, str, str]:
    ids = torch.tensor([[1, 2, 2], [2, 7, 9]][rank])
    model = Words()
    named = list(model.named_parameters())
    compression = SharedCompression(named, BLOCKS)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), named, compression=compression)
    model(ids).backward()
    own = model.table.weight.grad.to_dense().clone()  # type: ignore[union-attr]
    optimizer.step()
    expected = Words().table.weight - 0.1 * hvd.allreduce(own, name="expected")
    refusals = []
    for option in ("sparse_as_dense", "groups"):
        other = Words()  # each has hooks of its own
        named = [(f"{option}.{name}", p) for name, p in other.named_parameters()]
        value: Any = True if option == "sparse_as_dense" else [[other.table.weight, other.out.weight]]
        base, compression = torch.optim.SGD(other.parameters(), lr=0.1), SharedCompression(named, BLOCKS)
        kept = hvd.DistributedOptimizer(base, named, compression=compression, **{option: value})
        with pytest.raises(ConfigError) as caught:
            other(ids).backward()
        refusals.append(str(caught.value))
        del kept
    hvd.barrier()  # what was started before the refusal has ended
    return model.table.weight.detach(), expected.detach(), refusals[0], refusals[1]


def test_sparse_gradients_are_averaged_whole_or_rejected(worlds: Worlds) -> None:
    pool = HorovodPool(2)  # of its own: what is refused in the middle of a backward pass leaves operations behind
    try:
        for found, expected, dense, grouped in pool.run(sparse_gradients):
            assert torch.allclose(found, expected, atol=1e-7)
            assert dense.startswith("compression must be applied only to the gradients of named_parameters")
            assert "sparse_as_dense=False" in dense
            assert grouped.startswith(
                "groups must not contain groups.table.weight, because Horovod cannot group sparse"
            )
    finally:
        pool.close()


def sixteen_bits(rank: int, dtype: torch.dtype, spec: str) -> tuple[Tensor, Tensor, list[torch.dtype]]:
    """One step's gradients of 16-bit parameters; and what they are from the float32 mean."""
    model = net().to(dtype)
    state = shared(model, spec)
    optimizer = horovod_optimizer(model, state)
    model(batch(rank, 0).to(dtype)).square().mean().backward()
    optimizer.synchronize()  # type: ignore[attr-defined]
    gradients = [p.grad.clone() for p in model.parameters()]  # type: ignore[union-attr]
    reference = net().to(dtype)
    reference(batch(rank, 0).to(dtype)).square().mean().backward()
    own = [hvd.allreduce(p.grad.float(), name=f"own.{i}") for i, p in enumerate(reference.parameters())]  # type: ignore[union-attr]
    expected = []
    for index, mean in enumerate(own):
        mask, scale = masks(spec, mean.shape, 1, index) if spec == BLOCKS else (np.ones(mean.numel()), 1.0)
        expected.append(mean.reshape(-1) * torch.from_numpy(scale * mask))
    found = torch.cat([g.reshape(-1).double() for g in gradients])
    return found, torch.cat(expected), [g.dtype for g in gradients]


@pytest.mark.parametrize("spec", [BLOCKS, "random-blocks:share=1"])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_sixteen_bit_parameters(worlds: Worlds, dtype: torch.dtype, spec: str) -> None:
    for found, expected, dtypes in worlds[2].run(sixteen_bits, dtype, spec):
        assert set(dtypes) == {dtype}
        assert found.any()
        # two roundings, of the sum (float16) and of the result
        assert torch.allclose(found, expected, rtol=3 * torch.finfo(dtype).eps, atol=1e-6)


def with_an_empty_parameter(rank: int) -> Tensor:
    model = net().bfloat16()
    model.register_parameter("nothing", nn.Parameter(torch.zeros(0, 3, dtype=torch.bfloat16)))
    train(model, horovod_optimizer(model, shared(model, BLOCKS, error_feedback=True), momentum=0), rank, range(2))
    return flat(model)


def test_an_empty_parameter_in_sixteen_bits(worlds: Worlds) -> None:
    first, second = worlds[2].run(with_an_empty_parameter)
    assert torch.equal(first, second)
    assert not torch.equal(first, flat(net().bfloat16()))


def alone(rank: int) -> tuple[bool, int]:
    plain, compressed = net(), net()
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9), rank, range(3))
    state = shared(compressed, BLOCKS)
    train(compressed, horovod_optimizer(compressed, state), rank, range(3))
    return torch.equal(flat(plain), flat(compressed)), state.bytes_sent


def test_single_worker_sends_nothing(worlds: Worlds) -> None:
    assert worlds[1].run(alone) == [(True, 0)]


def in_a_process_set(rank: int) -> Tensor:
    members = hvd.add_process_set([1, 2])
    try:
        model = net().double()
        if rank in (1, 2):
            state = shared(model, BLOCKS, process_set=members)
            train(model, horovod_optimizer(model, state, process_set=members), rank - 1, range(STEPS))
        hvd.barrier()
        return flat(model)
    finally:
        hvd.remove_process_set(members)


def test_in_a_process_set(worlds: Worlds) -> None:
    results = worlds[4].run(in_a_process_set)
    assert torch.equal(results[1], results[2])
    assert np.abs(results[1].numpy() - reference(BLOCKS, 2, False, 1, total=False)).max() < 1e-12


def overflow(rank: int) -> tuple[list[bool], bool, bool]:
    """Rank 1 has a gradient that is infinite in its second step: no residual moves, and the whole gradient is NaN."""
    model = net()
    state = shared(model, BLOCKS, error_feedback=True)
    optimizer = horovod_optimizer(model, state, momentum=0)
    train(model, optimizer, rank, range(1))
    before = state.state_dict()["residuals"]
    optimizer.zero_grad()
    (model(batch(rank, 1)).square().mean() * (torch.inf if rank == 1 else 1)).backward()
    optimizer.synchronize()  # type: ignore[attr-defined]
    bad = [bool(p.grad.isnan().all()) for p in model.parameters()]  # type: ignore[union-attr]
    after = state.state_dict()["residuals"]
    kept = all(torch.equal(before[name], after[name]) for name in before)
    return bad, kept, any(bool(e.any()) for e in after.values())


def test_nonfinite_values_keep_residuals_clean(worlds: Worlds) -> None:
    for bad, kept, any_residual in worlds[2].run(overflow):
        assert all(bad) and kept and any_residual


def with_momentum(rank: int) -> None:
    for kind, spec, is_late in [
        (torch.optim.SGD, BLOCKS, False),
        (torch.optim.RMSprop, ELEMENTS, False),
        (torch.optim.SGD, ELEMENTS, True),
    ]:
        model = net()
        base = kind(model.parameters(), lr=0.01, momentum=0 if is_late else 0.9)
        compression = shared(model, spec, error_feedback=True)
        optimizer = hvd.DistributedOptimizer(base, model.named_parameters(), compression=compression)
        if is_late:
            train(model, optimizer, rank, range(1))
            optimizer.param_groups[0]["momentum"] = 0.9
        before = flat(model)
        with pytest.raises(ConfigError, match=r"momentum must be 0 with SharedCompression.* got 0\.9"):
            train(model, optimizer, rank, range(1))
        assert torch.equal(flat(model), before)
        optimizer.synchronize()


def test_error_feedback_with_momentum_is_rejected(worlds: Worlds) -> None:
    worlds[2].run(with_momentum)


def resumed(rank: int) -> tuple[bool, str]:
    model = net()
    state = shared(model, BLOCKS, error_feedback=True)
    optimizer = horovod_optimizer(model, state, momentum=0)
    train(model, optimizer, rank, range(3))
    saved = copy.deepcopy([model.state_dict(), optimizer.state_dict(), state.state_dict()])
    train(model, optimizer, rank, range(3, 6))

    again = net()
    other = shared(again, BLOCKS, error_feedback=True)
    optimizer = horovod_optimizer(again, other, momentum=0)
    again.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    other.load_state_dict(saved[2])
    train(again, optimizer, rank, range(3, 6))
    late = {**saved[2], "steps": dict.fromkeys(saved[2]["steps"], 3 + rank)}
    with pytest.raises(Disagreement) as caught:
        other.load_state_dict(late)
    return torch.equal(flat(model), flat(again)), str(caught.value)


def test_resume(worlds: Worlds) -> None:
    for equal, message in worlds[2].run(resumed):
        assert equal
        assert message.startswith("step of first.weight must be the same on all ranks")


def refusals(rank: int) -> list[str]:
    model = net()
    named = list(model.named_parameters())
    calls: list[Any] = [
        lambda: SharedCompression(named, "sign"),
        lambda: SharedCompression(named, "random-blocks:share=2"),
        lambda: SharedCompression(named, seed=rank),
        lambda: hvd.allreduce(torch.ones(3), name="other", compression=SharedCompression(named)),
    ]
    messages = []
    for call in calls:
        with pytest.raises((ConfigError, Disagreement)) as caught:
            call()
        messages.append(str(caught.value))
    adasum = horovod_optimizer(model, SharedCompression(named, BLOCKS), op=hvd.Adasum)
    with pytest.raises(ConfigError) as caught:
        train(model, adasum, rank, range(1))
    return [*messages, str(caught.value)]


def test_errors_reach_all_ranks(worlds: Worlds) -> None:
    begins = [
        "compressor must be random-blocks or randk",
        "share",
        "seed must be the same on all ranks",
        "compression must be applied only",
        "op must be hvd.Average or hvd.Sum, got Adasum",
    ]
    for messages in worlds[2].run(refusals):
        for message, begin in zip(messages, begins, strict=True):
            assert begin in message[: len(begin) + 20], message
