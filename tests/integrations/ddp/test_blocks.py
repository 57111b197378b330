"""m/n blocks on real DDP models and gloo ranks, against a plain simulation and against DDP itself."""

from __future__ import annotations

import contextlib
import copy
import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError
from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook
from decent_opt.monitoring import RoundRecord
from decent_opt.sparsification import BlockSampler
from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.ddp import small_ddp
from tests.integrations.ddp.small_ddp import BUCKET, batch, net, sgd, train

ESTIMATORS = ["unbiased", "error_feedback", "control_variate"]
MEMORIES = {
    "unbiased": [],
    "error_feedback": ["residuals"],
    "control_variate": ["control_variates", "mean_control_variates"],
}
STEPS = 5


def wrap(model: nn.Module, options: dict[str, Any], **ddp: Any) -> tuple[Any, BlockSparseState]:
    """A DDP model with the hook, and the hook's state."""
    wrapped = DistributedDataParallel(model, **{"bucket_cap_mb": BUCKET, **ddp})
    state = BlockSparseState(**{"model": wrapped, **options})
    wrapped.register_comm_hook(state, block_sparse_hook)
    return wrapped, state


Orders = list[list[list[str]]]  # step -> bucket -> names


def distributed(
    rank: int, options: dict[str, Any], ddp: dict[str, Any]
) -> tuple[Tensor, dict[str, dict[str, Tensor]], Orders]:
    wrapped = DistributedDataParallel(net(), **{"bucket_cap_mb": BUCKET, **ddp})
    names = {p: name for name, p in wrapped.module.named_parameters()}
    state = BlockSparseState(**{"model": wrapped, **options})
    orders: Orders = []

    def watched(state: BlockSparseState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        if bucket.index() == 0:
            orders.append([])
        orders[-1].append([names[p] for p in bucket.parameters()])
        return block_sparse_hook(state, bucket)

    watched.__annotations__ = {"bucket": dist.GradBucket, "return": torch.futures.Future[Tensor]}
    wrapped.register_comm_hook(state, watched)
    train(wrapped, sgd(wrapped), rank, range(STEPS))
    saved = state.state_dict()
    memories = {kind: {name: m.clone() for name, m in saved[kind].items()} for kind in MEMORIES[options["estimator"]]}
    return flat(wrapped), memories, orders


def simulated(options: dict[str, Any], n: int, orders: Orders) -> tuple[Tensor, list[dict[str, dict[str, Tensor]]]]:
    """The equations, one process, float64 between the gradients: each bucket is one vector."""
    model = net()
    optimizer, parameters = sgd(model), dict(model.named_parameters())
    index = {name: place for place, name in enumerate(parameters)}
    estimator, block = options["estimator"], options.get("block", 1024)
    zeros = {name: torch.zeros_like(p, dtype=torch.float64) for name, p in parameters.items()}
    kinds = MEMORIES[estimator]
    memory = [{kind: {name: z.clone() for name, z in zeros.items()} for kind in kinds} for _ in range(n)]
    for step in range(STEPS):
        gradients = []
        for rank in range(n):
            optimizer.zero_grad()
            model(batch(rank, step)).square().mean().backward()
            gradients.append({name: p.grad.double() for name, p in parameters.items()})
        for names in orders[step]:
            held = [parameters[name] for name in names]
            sampler = BlockSampler.over(
                sum(p.numel() for p in held),
                options["tau"],
                block=block,
                masks=options.get("masks", "independent"),
                seed=7,
                tensor=index[names[0]],
            )
            cut = sampler.blocks
            m, k = cut.count, sampler.kept
            total = torch.zeros(sum(p.numel() for p in held), dtype=torch.float64)
            for rank in range(n):
                mask = torch.zeros_like(total)
                for b in sampler.chosen(step + 1, rank).tolist():
                    mask[b * cut.length : (b + 1) * cut.length] = 1
                g = torch.cat([gradients[rank][name].reshape(-1) for name in names])
                old = [torch.cat([memory[rank][kind][name].reshape(-1) for name in names]) for kind in kinds]
                v = {"unbiased": g, "error_feedback": g + sum(old), "control_variate": g - (old or [0])[0]}[estimator]
                q = mask * v
                total += q
                new = {"error_feedback": [v - q], "control_variate": [old[0] + q, None] if old[1:] else []}
                for kind, values in zip(kinds, new.get(estimator, []), strict=True):
                    if values is not None:
                        put(memory[rank][kind], names, values)
            gradient = total * (m / k / n if estimator != "error_feedback" else 1 / n)
            if estimator == "control_variate":
                mean = torch.cat([memory[0][kinds[1]][name].reshape(-1) for name in names])
                gradient += mean
                for rank in range(n):
                    put(memory[rank][kinds[1]], names, mean + total / n)
            mine = {name: torch.zeros_like(p) for name, p in parameters.items()}
            put(mine, names, gradient)
            for name in names:
                parameters[name].grad = mine[name]
        optimizer.step()
    return flat(model), memory


def put(tensors: dict[str, Tensor], names: list[str], values: Tensor) -> None:
    for name, piece in zip(names, values.split([tensors[name].numel() for name in names]), strict=True):
        tensors[name].copy_(piece.view_as(tensors[name]))


CASES: list[tuple[int, dict[str, Any]]] = [
    *((2, {"estimator": e, "aggregation": a}) for e in ESTIMATORS for a in ("gather", "server")),
    *((4, {"estimator": e, "masks": "permutation"}) for e in ESTIMATORS),
    (4, {"estimator": "error_feedback", "masks": "shared", "aggregation": "server"}),
    (8, {"estimator": "unbiased", "tau": 1 / 8}),
    (8, {"estimator": "control_variate", "tau": 1 / 8, "aggregation": "server"}),
    (3, {"estimator": "control_variate", "block": 7}),
]


@pytest.mark.parametrize(("n", "options"), CASES)
def test_equals_the_plain_simulation(ranks: RankPool, n: int, options: dict[str, Any]) -> None:
    options = {"tau": 0.3, "seed": 7, **options}
    results = ranks.run(distributed, n, (options, {}))
    expected, memories = simulated(options, n, results[0][2])
    for rank, (parameters, found, orders) in enumerate(results):
        assert torch.equal(parameters, results[0][0])  # all ranks sum in the same order, so they are bit-identical
        assert orders == results[0][2] and len({len(buckets) for buckets in orders}) == 2  # buckets were rebuilt
        tolerance = 1e-5  # float32
        assert torch.allclose(parameters, expected, rtol=tolerance, atol=tolerance / 10)
        assert list(found) == MEMORIES[options["estimator"]]
        for kind, tensors in found.items():
            for name, tensor in tensors.items():
                assert torch.allclose(tensor.double(), memories[rank][kind][name], rtol=1e-4, atol=tolerance / 10)
            assert any(bool(tensor.any()) for tensor in tensors.values())


def against_ddp(rank: int, variant: str, options: dict[str, Any]) -> float:
    """Relative distance between plain DDP and the hook."""
    ddp_options: dict[str, Any] = {"find_unused_parameters": True} if variant == "unused" else {}
    ddp_options.update({"static_graph": True} if variant == "static" else {})
    models = [net(skip=variant == "unused") for _ in range(2)]
    if variant == "unused":
        for model in models:  # nothing in them, and one is in a bucket of its own
            model.none, model.wide_none = (
                nn.Parameter(torch.empty(0, dtype=t)) for t in (torch.float32, torch.float64)
            )
    pair = [DistributedDataParallel(models[0], **ddp_options), wrap(models[1], options, **ddp_options)[0]]
    return small_ddp.distance_after_training(*pair, rank, 3 if variant == "no_sync" else 1)


@pytest.mark.parametrize("variant", ["plain", "unused", "no_sync", "static"])
@pytest.mark.parametrize(
    "options",
    [
        {"estimator": "unbiased", "aggregation": "gather"},
        pytest.param({"estimator": "error_feedback", "aggregation": "server"}, marks=pytest.mark.long),
        pytest.param({"estimator": "control_variate", "aggregation": "gather"}, marks=pytest.mark.long),
    ],
)
def test_all_blocks_are_an_all_reduce(ranks: RankPool, variant: str, options: dict[str, Any]) -> None:
    # float32: DDP divides each gradient by n and then sums; a control variate subtracts and adds again
    assert max(ranks.run(against_ddp, 3, (variant, {"tau": 1.0, **options}))) <= 1e-6


def warmed_up(rank: int) -> list[int]:
    model, state = wrap(net(), {"estimator": "error_feedback", "warmup_steps": 2})
    train(model, sgd(model), rank, range(4))
    return [sum(record.bytes_sent.values()) for record in state.monitor.records]


def test_warmup_sends_whole_gradients(ranks: RankPool) -> None:
    dense = 2 * 3 * 4 * len(flat(net()))  # a ring all-reduce, over all four workers
    sent = torch.tensor(ranks.run(warmed_up, 4)).sum(dim=0).tolist()
    assert sent[:2] == [dense, dense]
    assert sent[2] == sent[3] < 0.6 * dense  # 3 quarters of the gradient to gather, and what is filled up


def in_sixteen_bits(rank: int, estimator: str) -> tuple[Tensor, Tensor, bool]:
    """bfloat16 parameters: all blocks next to DDP, and a share of them for a while."""
    plain = DistributedDataParallel(net().bfloat16())
    ours, _ = wrap(net().bfloat16(), {"tau": 1.0, "estimator": estimator})
    some, state = wrap(net().bfloat16(), {"tau": 0.25, "estimator": estimator, "block": 16})
    for model in (plain, ours, some):
        optimizer = sgd(model)
        for step in range(4):
            optimizer.zero_grad()
            model(batch(rank, step).bfloat16()).square().mean().backward()
            optimizer.step()
    wide = all(m.dtype == torch.float32 for kind in MEMORIES[estimator] for m in state.state_dict()[kind].values())
    return flat(plain).float(), flat(ours).float(), wide and bool(flat(some).isfinite().all())


@pytest.mark.parametrize("estimator", ESTIMATORS)
def test_sixteen_bit_parameters_are_summed_in_float32(ranks: RankPool, estimator: str) -> None:
    for plain, ours, fine in ranks.run(in_sixteen_bits, 3, (estimator,)):
        assert fine
        # DDP rounds each summand to 8 bits, this hook the sum: a few units of 2^-9 of the gradients in four steps
        assert float((plain - ours).norm() / plain.norm()) < 4 * 2**-9


def steps_counted(rank: int) -> tuple[int, int]:
    model, state = wrap(net(), {})
    for micro in range(9):
        with model.no_sync() if micro % 3 < 2 else contextlib.nullcontext():
            model(batch(rank, micro)).square().mean().backward()
    return state.step, len(state.monitor.records)


def test_steps_are_exchanged_backward_passes(ranks: RankPool) -> None:
    assert ranks.run(steps_counted, 2) == [(3, 3)] * 2


@pytest.mark.parametrize(
    "options",
    [
        {"estimator": "unbiased"},
        {"estimator": "error_feedback", "warmup_steps": 5},  # saved when the warm-up has just ended
        {"estimator": "control_variate"},
    ],
)
def test_resume_is_exact(ranks: RankPool, tmp_path: Path, options: dict[str, Any]) -> None:
    memories = MEMORIES[options["estimator"]]
    assert ranks.run(small_ddp.resumes_exactly, 3, (str(tmp_path), wrap, options, memories)) == [True] * 3


def copied(rank: int, how: str, options: dict[str, Any]) -> tuple[bool, str]:
    """Half of a training with one state, half with a copy of it on another DDP model."""
    straight, _ = wrap(net(), options)
    optimizer = sgd(straight)
    train(straight, optimizer, rank, range(8))
    first, state = wrap(net(), options)
    optimizer = sgd(first)
    train(first, optimizer, rank, range(4))
    clone = copy.deepcopy(state) if how == "deepcopy" else pickle.loads(pickle.dumps(state))
    second = DistributedDataParallel(first.module, bucket_cap_mb=BUCKET)
    second.register_comm_hook(clone, block_sparse_hook)
    with pytest.raises(ConfigError) as error:
        second(batch(rank, 0)).sum().backward()
    # A failed backward pass leaves a DDP model unusable; and the new one's first buckets are others, see `resumed`.
    second = DistributedDataParallel(first.module, bucket_cap_mb=BUCKET)
    second(batch(rank, 0)).sum().backward()
    clone.bind(second)
    second.register_comm_hook(clone, block_sparse_hook)
    train(second, optimizer, rank, range(4, 8))
    return torch.equal(flat(straight), flat(second)), str(error.value)


@pytest.mark.parametrize("how", ["deepcopy", "pickle"])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"estimator": "control_variate", "aggregation": "server"}, marks=pytest.mark.long),
        {"estimator": "error_feedback"},
    ],
)
def test_copy_continues_from_original_state(ranks: RankPool, how: str, options: dict[str, Any]) -> None:
    for same, complaint in ranks.run(copied, 2, (how, options)):
        assert same and complaint == "A copied BlockSparseState must be bound before use. Call bind(ddp_model) first."


def overflow(rank: int, bad: float, options: dict[str, Any]) -> tuple[list[Tensor], list[float]]:
    """Step 2 overflows on rank 1, in one bucket. A scaler has to skip it on both, and go on."""
    model, state = wrap(net(), options)
    optimizer, scaler = sgd(model), torch.amp.GradScaler("cpu", init_scale=8.0)
    seen, scales = [], []
    kinds = MEMORIES[options["estimator"]]

    def memories(name: str) -> list[Tensor]:
        saved = state.state_dict()
        return [saved[kind][name].clone() for kind in kinds]

    for step in range(4):
        optimizer.zero_grad()
        before = {name: memories(name) for name in ("last.bias", "first.weight")}
        output = model(batch(rank, step))
        if rank == 1 and step == 2:
            model.module.last.bias.register_hook(lambda g: torch.full_like(g, bad))
        scaler.scale(output.square().mean()).backward()
        if step == 2:
            bad_ones = [name for name, p in model.module.named_parameters() if not bool(p.grad.isfinite().all())]
            assert bad_ones and "first.weight" not in bad_ones
            assert all(map(torch.equal, before["last.bias"], memories("last.bias")))
            assert not any(map(torch.equal, before["first.weight"], memories("first.weight")))
            model.module.last.bias._backward_hooks.clear() if rank == 1 else None
        scaler.step(optimizer)
        scaler.update()
        seen.append(flat(model))
        scales.append(scaler.get_scale())
    saved = state.state_dict()
    assert all(bool(e.isfinite().all()) for kind in kinds for e in saved[kind].values())
    return seen, scales


@pytest.mark.parametrize(("bad", "aggregation"), [(float("inf"), "gather"), (float("nan"), "server")])
@pytest.mark.parametrize("estimator", ESTIMATORS)
def test_overflow_reaches_all_ranks_and_keeps_state_clean(
    ranks: RankPool, bad: float, estimator: str, aggregation: str
) -> None:
    options = {"estimator": estimator, "aggregation": aggregation, "tau": 0.1, "block": 16}
    (first, scales), (second, other_scales) = ranks.run(overflow, 2, (bad, options))
    assert scales == other_scales == [8.0, 8.0, 4.0, 4.0]
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    assert torch.equal(first[1], first[2]) and bool(first[3].isfinite().all()) and not torch.equal(first[2], first[3])


def recorded(rank: int, options: dict[str, Any]) -> tuple[list[RoundRecord], list[list[int]]]:
    sizes: list[list[int]] = []
    wrapped = DistributedDataParallel(net(), bucket_cap_mb=BUCKET)
    state = BlockSparseState(**{"model": wrapped, "sinks": [(seen := []).append], **options})

    def watched(state: BlockSparseState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        if bucket.index() == 0:
            sizes.append([])
        sizes[-1].append(bucket.buffer().numel())
        return block_sparse_hook(state, bucket)

    watched.__annotations__ = {"bucket": dist.GradBucket, "return": torch.futures.Future[Tensor]}
    wrapped.register_comm_hook(state, watched)
    train(wrapped, sgd(wrapped), rank, range(3))
    return seen, sizes


@pytest.mark.parametrize("aggregation", ["gather", "server"])
def test_bytes_are_those_of_the_chosen_blocks(ranks: RankPool, aggregation: str) -> None:
    n, tau, block = 4, 0.25, 16
    options = {"tau": tau, "block": block, "aggregation": aggregation}
    for rank, (records, sizes) in enumerate(ranks.run(recorded, n, (options,))):
        assert [record.step for record in records] == [1, 2, 3] and {r.kind for r in records} == {"gradient"}
        for record, buckets in zip(records, sizes, strict=True):
            contribution = answer = 0
            for numel in buckets:
                length = min(block, numel // 16)  # 16 = 4 / tau blocks at least
                m = -(-numel // length)
                k = round(tau * m)
                contribution += 4 * k * length  # no indices
                answer += 4 * numel
            sent, received = sum(record.bytes_sent.values()), sum(record.bytes_received.values())
            if aggregation == "gather":
                assert sent == received == (n - 1) * contribution
            elif rank == 0:
                assert (sent, received) == ((n - 1) * answer, (n - 1) * contribution)
            else:
                assert (sent, received) == (contribution, answer)


def refusals(rank: int) -> list[str]:
    texts, other = [], net()
    attempts: list[dict[str, Any]] = [
        {"tau": 2},
        {"estimator": "cyclic"},
        {"masks": "mine"},
        {"block": "tensor"},
        {"aggregation": "ring"},
        {"warmup_steps": -1 if rank else 0},
        {"tau": 0.5 if rank else 0.25},
        {"aggregation": "server" if rank else "gather"},
    ]
    for options in attempts:
        with pytest.raises(ConfigError) as error:
            BlockSparseState(**options)
        texts.append(str(error.value))
    with pytest.raises(ConfigError) as error:
        BlockSparseState(estimator="error_feedback").state_dict()
    texts.append(str(error.value))
    for model, options in ((net(), {"model": other}), (nn.EmbeddingBag(5, 3, sparse=True), {})):
        ddp, _ = wrap(model, options)
        with pytest.raises((ConfigError, RuntimeError)) as error:
            ddp(torch.tensor([[1, 2]]) if isinstance(model, nn.EmbeddingBag) else batch(rank, 0)).sum().backward()
        texts.append(str(error.value))
    return texts


def test_invalid_arguments_raise(ranks: RankPool) -> None:
    for texts in ranks.run(refusals, 2):
        assert texts[0].startswith("tau must be ")
        assert texts[1:5] == [
            "estimator must be one of unbiased, error_feedback, control_variate, got 'cyclic'",
            "masks must be one of independent, permutation, shared, got 'mine'",
            "block must be a positive integer, got 'tensor'",
            "aggregation must be one of gather, server, got 'ring'",
        ]
        assert "warmup_steps must be " in texts[5]
        assert texts[6].startswith("tau must be the same on all ranks")
        assert texts[7].startswith("aggregation must be the same on all ranks")
        assert texts[8].startswith("model must be given to save the residuals, which are stored by parameter name")
        assert "Pass the DDP model that the hook is registered on" in texts[9]
        assert "Build embeddings with sparse=False" in texts[10]


def residuals_in(rank: int, memory_format: torch.memory_format) -> list[Tensor]:
    """Return saved residuals, their copy after a load, and the gradient that they alone give if all is sent."""
    ddp, state = wrap(nn.Conv2d(4, 8, 3).to(memory_format=memory_format), {"tau": 1.0, "estimator": "error_feedback"})
    saved = state.state_dict()
    saved["residuals"]["weight"] = torch.arange(288.0).view(8, 4, 3, 3)
    state.load_state_dict({**saved, "block": "tensor", "value_dtype": "torch.bfloat16"})  # options that are gone
    again = state.state_dict()["residuals"]["weight"]
    ddp(torch.zeros(2, 4, 5, 5)).sum().backward()
    return [saved["residuals"]["weight"], again, ddp.module.weight.grad]


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last], ids=str)
def test_saved_residuals_are_sent_in_any_memory_order(ranks: RankPool, memory_format: torch.memory_format) -> None:
    for saved, again, gradient in ranks.run(residuals_in, 2, (memory_format,)):
        assert torch.equal(again, saved) and torch.equal(gradient, saved)


def warnings(rank: int) -> list[str]:
    with small_ddp.logged() as texts:
        for tau, aggregation in ((0.9, "gather"), (1 / 3, "gather"), (1 / 3, "server")):
            model, _ = wrap(net(), {"tau": tau, "aggregation": aggregation})
            train(model, sgd(model), rank, range(2))
    return texts


def test_inefficient_settings_warn(ranks: RankPool) -> None:
    (dear,), *others = ranks.run(warnings, 3)
    assert dear.startswith("m/n blocks with tau=0.9 save no traffic on 3 workers")
    assert others == [[], []]


def one_worker(rank: int) -> bool:
    model, _ = wrap(net(), {"estimator": "error_feedback"})
    reference = net()
    for each in (model, reference):
        train(each, sgd(each), rank, range(3))
    return torch.equal(flat(model), flat(reference))


def test_single_worker_is_unchanged(ranks: RankPool) -> None:
    assert ranks.run(one_worker, 1) == [True]
