"""The quantized all-reduce across FSDP2 replicas, compared with plain HSDP on two replicas of two shards."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock
from weakref import WeakKeyDictionary

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint as recompute

from decent_opt import DecentError, PeerLost, checkpoint
from decent_opt.communication import DistributedTransport
from decent_opt.config import merge
from decent_opt.config.layers import Layer, Priority, export_layers
from decent_opt.integrations.fsdp import decentralize, quantize_all_reduce
from decent_opt.testing import RankPool, seeded
from tests.helpers.combinations import quick
from tests.helpers.torch_features import muon_or_sgd
from tests.integrations.fsdp.small_fsdp import two_by_two

VOCABULARY = 301  # odd, so that the last shard is padded
WIDTH = 128
NAMES = ("replicate", "shard")
# The quantizer's relative error is 0.1 at 4 bits. A gradient that is scaled wrongly or not averaged is off by over 0.4.
TOLERANCE = 0.15

_meshes: WeakKeyDictionary[Any, DeviceMesh] = WeakKeyDictionary()


def shared_mesh() -> DeviceMesh:
    """Return one mesh per world, because every new mesh leaves process groups behind."""
    if dist.group.WORLD not in _meshes:
        _meshes[dist.group.WORLD] = two_by_two()
    return _meshes[dist.group.WORLD]


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.unused = nn.Linear(WIDTH, 3)
        self.gate = nn.Linear(WIDTH, 1)  # the second shard is empty
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(torch.tanh(self.up(x))) * torch.sigmoid(self.gate(x))


class Model(nn.Module):
    """A tiny language model with tied weights."""

    def __init__(self, seed: int = 0, reentrant: bool | None = None) -> None:
        super().__init__()
        self.reentrant = reentrant  # None: no activation checkpointing
        with seeded(seed):
            self.embedding = nn.Embedding(VOCABULARY, WIDTH)
            self.blocks = nn.ModuleList([Block(), Block()])
            self.head = nn.Linear(WIDTH, VOCABULARY)
            nn.init.normal_(self.embedding.weight, std=0.1)
            self.register_buffer("shift", torch.randn(WIDTH) / 100)
        self.head.weight = self.embedding.weight

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        x = x + self.shift.to(x.dtype)
        for block in self.blocks:
            x = block(x) if self.reentrant is None else recompute(block, x, use_reentrant=self.reentrant)
        return nn.functional.cross_entropy(self.head(x).float(), (tokens + 1) % VOCABULARY)


def shard(model: Model, mesh: DeviceMesh, **policies: Any) -> Any:
    for block in model.blocks:
        fully_shard(block, mesh=mesh, **policies)
    return fully_shard(model, mesh=mesh, **policies)


def batch(rank: int, step: int) -> Tensor:
    return torch.randint(VOCABULARY, (32,), generator=torch.Generator().manual_seed(1000 * rank + step))


def shards(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().to_local().flatten() for p in model.parameters()])


def gradients(model: nn.Module) -> dict[str, Tensor]:
    return {name: p.grad.to_local().clone() for name, p in model.named_parameters() if p.grad is not None}


def assert_like_hsdp(results: list[tuple[dict[str, Tensor], dict[str, Tensor]]]) -> None:
    """Check each rank's pair of gradients, ours and HSDP's. The second half of the ranks is the second replica."""
    for rank, (found, exact) in enumerate(results):
        assert found.keys() == exact.keys()
        for name, gradient in found.items():
            assert torch.equal(gradient, results[rank % (len(results) // 2)][0][name]), name
            assert (gradient - exact[name]).norm() <= TOLERANCE * exact[name].norm(), name
        assert any((found[name] - exact[name]).norm() > 0.03 * exact[name].norm() for name in found)  # quantized


def freeze(model: Any) -> None:
    model.embedding.requires_grad_(False)
    model.blocks[0].up.requires_grad_(False)
    model.blocks[1].requires_grad_(False)


def divide_by_three(model: Any) -> None:
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(3.0)
            module.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM


POLICIES: dict[str, dict[str, Any]] = {
    "bf16": {"mp_policy": MixedPrecisionPolicy(param_dtype=torch.bfloat16)},
    "fp16": {"mp_policy": MixedPrecisionPolicy(param_dtype=torch.float16)},
    "no resharding": {"reshard_after_forward": False},
    "offload": {"offload_policy": CPUOffloadPolicy(pin_memory=False)},
    "columns": {"shard_placement_fn": lambda p: Shard(p.ndim - 1) if p.ndim == 2 else None},
}
CHANGES: dict[str, Callable[[Any], object]] = {
    "frozen": freeze,
    "zeros for unused": lambda model: model.set_reduce_scatter_unused_params(True),
    "compiled": lambda model: model.blocks[0].compile(backend="eager"),
    "divide factor": divide_by_three,
    "checkpointing": lambda model: setattr(model, "reentrant", False),
    "reentrant checkpointing": lambda model: setattr(model, "reentrant", True),
}


def one_backward(rank: int, case: str, hybrid: bool) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    mesh = shared_mesh()
    ours = shard(Model(), mesh if hybrid else mesh["shard"], **POLICIES.get(case, {}))
    plain = shard(Model(), mesh, **POLICIES.get(case, {}))
    allreduce = quantize_all_reduce(ours, mesh=None if hybrid else mesh)
    for model in (ours, plain):
        CHANGES.get(case, id)(model)
        model(batch(rank, 0)).backward()
    assert len(allreduce.monitor.records) == 1
    allreduce.close()
    return gradients(ours), gradients(plain)


@pytest.mark.parametrize(
    ("case", "hybrid"),
    quick(
        [("divide factor", True)],
        [(case, hybrid) for case in ("plain", *POLICIES, *CHANGES) for hybrid in (True, False)],
    ),
)
def test_gradients_are_identical_across_replicas_and_close_to_hsdp(ranks: RankPool, case: str, hybrid: bool) -> None:
    if case == "zeros for unused" and not hasattr(FSDPModule, "set_reduce_scatter_unused_params"):
        pytest.skip("needs a newer version of torch")
    assert_like_hsdp(ranks.run(one_backward, 4, (case, hybrid)))


def with_expert(rank: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    mesh = shared_mesh()
    everyone = init_device_mesh("cpu", (4,))
    models = [Model(), Model()]
    for model in models:
        fully_shard(model.blocks[0].up, mesh=everyone)
        shard(model, mesh)
    allreduce = quantize_all_reduce(models[0])
    for model in models:
        model(batch(rank, 0)).backward()
    allreduce.close()
    found, exact = map(gradients, models)
    for name in ("blocks.0.up.weight", "blocks.0.up.bias"):
        assert torch.equal(found.pop(name), exact.pop(name))
    assert torch.equal(models[0].blocks[0].up.weight.to_local(), models[1].blocks[0].up.weight.to_local())
    return found, exact


def test_a_module_that_is_sharded_over_all_ranks_is_left_to_fsdp(ranks: RankPool) -> None:
    assert_like_hsdp(ranks.run(with_expert, 4))


def tensor_parallel(rank: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    mesh = init_device_mesh("cpu", (2, 2, 2), mesh_dim_names=(*NAMES, "tensor"))
    models = [Model(), Model()]
    for model in models:
        for block in model.blocks:
            parallelize_module(block, mesh["tensor"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        shard(model, mesh[NAMES])
    allreduce = quantize_all_reduce(models[0])
    for model in models:
        model(batch(rank // 2, 0)).backward()
    allreduce.close()
    return gradients(models[0]), gradients(models[1])


@pytest.mark.long
def test_tensor_parallelism_inside_a_replica(ranks: RankPool) -> None:
    results = ranks.run(tensor_parallel, 8)
    assert_like_hsdp(results)
    for name in ("embedding.weight", "blocks.0.gate.weight"):  # both tensor-parallel ranks have a copy
        assert torch.equal(results[0][0][name], results[1][0][name])


def accumulate(rank: int, switch: str | None, hybrid: bool) -> tuple[Any, list[int]]:
    mesh = shared_mesh()
    ours = shard(Model(), mesh if hybrid else mesh["shard"])
    plain = shard(Model(), mesh)
    allreduce = quantize_all_reduce(ours, mesh=mesh)
    exchanges = []
    for index in range(3):
        if switch is not None:
            getattr(ours, switch)(index == 2)
            ours.set_is_last_backward(index == 2)
        for model in (ours, plain):
            model(batch(rank, index)).backward()
        exchanges.append(len(allreduce.monitor.records))
    assert len({sum(record.bytes_sent.values()) for record in allreduce.monitor.records}) == 1
    allreduce.close()
    return (gradients(ours), gradients(plain)), exchanges


@pytest.mark.parametrize(
    ("switch", "hybrid", "expected"),
    quick(
        [("set_requires_all_reduce", False, [0, 0, 1])],
        [
            ("set_requires_gradient_sync", True, [0, 0, 1]),
            ("set_requires_all_reduce", True, [0, 0, 1]),
            ("set_requires_all_reduce", False, [0, 0, 1]),
            (None, True, [1, 2, 3]),
        ],
    ),
)
def test_gradient_accumulation(ranks: RankPool, switch: str | None, hybrid: bool, expected: list[int]) -> None:
    results = ranks.run(accumulate, 4, (switch, hybrid))
    assert_like_hsdp([pair for pair, _ in results])
    assert [exchanges for _, exchanges in results] == [expected] * 4


def traffic(rank: int, bits: int) -> tuple[float, list[int]]:
    """Return the bits sent per gradient element, and how often HSDP's group was used without and with us."""
    mesh = shared_mesh()
    model = shard(Model(), mesh)
    count = mesh.get_group("replicate")._get_sequence_number_for_group
    before = count()
    model(batch(rank, 0)).backward()
    calls = [count() - before]
    allreduce = quantize_all_reduce(model, bits=bits)
    before = count()
    model(batch(rank, 1)).backward()
    calls.append(count() - before)
    allreduce.close()
    return 8 * allreduce.monitor.bytes_sent / sum(g.numel() for g in gradients(model).values()), calls


@pytest.mark.parametrize("bits", [2, 4])
def test_quantized_messages_replace_the_all_reduce_of_hsdp(ranks: RankPool, bits: int) -> None:
    for sent, calls in ranks.run(traffic, 4, (bits,)):
        assert bits < sent < bits + 1  # small matrices have relatively many scales and biases
        assert calls == [3, 0]


def with_logged_collectives(rank: int) -> tuple[tuple[dict[str, Tensor], dict[str, Tensor]], list[list[int]]]:
    all_reduce = dist.all_reduce
    groups = []

    def logged(tensor: Tensor, op: Any = dist.ReduceOp.SUM, group: Any = None, async_op: bool = False) -> Any:
        groups.append(dist.get_process_group_ranks(group or dist.group.WORLD))
        return all_reduce(tensor, op, group, async_op)

    with mock.patch.object(dist, "all_reduce", logged):
        return one_backward(rank, "plain", hybrid=True), groups


def test_a_wrapper_of_all_reduce_receives_only_real_process_groups(ranks: RankPool) -> None:
    """Profilers and traffic counters wrap `dist.all_reduce`, and look up the ranks of its group."""
    results = ranks.run(with_logged_collectives, 4)
    assert_like_hsdp([pair for pair, _ in results])
    assert [0, 2] in results[0][1]  # the plain model's all-reduce


class CustomAllReduce:
    """Records the ranks of each group that FSDP2 passes."""

    def __init__(self) -> None:
        self.groups: list[list[int]] = []

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, tensor: Tensor, group: dist.ProcessGroup, op: Any, async_op: bool = False) -> Any:
        self.groups.append(dist.get_process_group_ranks(group))
        return dist.all_reduce(tensor, op, group, async_op)


def with_custom_all_reduce(rank: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    ours, plain = (shard(Model(), shared_mesh()) for _ in range(2))
    allreduce = quantize_all_reduce(ours)
    for model in (ours, plain):
        custom = CustomAllReduce()
        model.blocks[0].set_custom_all_reduce(custom)
        model(batch(rank, 0)).backward()
        assert custom.groups == [[rank % 2, rank % 2 + 2]]
    allreduce.close()
    return gradients(ours), gradients(plain)


def test_a_custom_all_reduce_gets_the_real_group_and_is_not_quantized(ranks: RankPool) -> None:
    if not hasattr(FSDPModule, "set_custom_all_reduce"):
        pytest.skip("needs a newer version of torch")
    results = ranks.run(with_custom_all_reduce, 4)
    assert_like_hsdp(results)
    for found, exact in results:
        assert torch.equal(found["blocks.0.up.weight"], exact["blocks.0.up.weight"])


def overflow(rank: int, fused: bool) -> tuple[list[Tensor], float]:
    model = shard(Model(), shared_mesh())
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=0.01, fused=fused), bits=4)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    path = [shards(model)]
    for step in range(3):
        scaler.scale(model(batch(rank, step)) * (torch.inf if (rank, step) == (3, 1) else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        path.append(shards(model))
    optimizer.close()
    return path, scaler.get_scale()


@pytest.mark.long
@pytest.mark.parametrize("fused", quick([False], [False, True]))
def test_an_overflow_on_one_rank_skips_the_step_on_all(ranks: RankPool, fused: bool) -> None:
    results = ranks.run(overflow, 4, (fused,))
    for rank, (path, scale) in enumerate(results):
        assert scale == 512
        assert [torch.equal(path[step], path[step + 1]) for step in range(3)] == [False, True, False]
        assert (path[3] - path[0]).abs().max() < 0.1
        assert torch.equal(path[3], results[rank % 2][0][3])


def train(rank: int, method: str) -> tuple[list[Tensor], float]:
    """Train with Muon, AdamW, a scheduler and torch's clipping."""
    model = shard(Model(), shared_mesh())
    matrices = [block.up.weight for block in model.blocks]
    others = [p for p in model.parameters() if all(p is not matrix for matrix in matrices)]
    optimizers: Any = [muon_or_sgd(matrices, lr=0.01, ns_steps=2), torch.optim.AdamW(others, lr=0.01)]
    if method == "allreduce":
        optimizers = decentralize(model, optimizers, algorithm="allreduce")
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[1], 3, 0.5)
    assert all(isinstance(p, DTensor) for optimizer in optimizers for p in optimizer.param_groups[0]["params"])
    path = []
    for step in range(5):
        model(batch(rank, step % 2)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        path.append(shards(model))
    with torch.no_grad():
        loss = model(batch(rank, 0)).item()
    if method == "allreduce":
        assert len(optimizers[-1].monitor.records) == 5
        for optimizer in optimizers:
            optimizer.close()
    return path, loss


def test_replicas_stay_bit_identical_and_train_like_hsdp(ranks: RankPool) -> None:
    results = ranks.run(train, 4, ("allreduce",))
    exact = ranks.run(train, 4, ("hsdp",))
    for rank, (path, loss) in enumerate(results):
        assert all(torch.equal(one, other) for one, other in zip(path, results[rank % 2][0], strict=True))
        assert loss < 5  # from 6.3
        assert loss == pytest.approx(exact[rank][1], rel=0.03)


def resume(rank: int, folder: str, hybrid: bool, saver: str) -> tuple[Tensor, Tensor, Tensor]:
    """Return the shards after four steps without and with a restart, and the embedding that was saved."""
    mesh = shared_mesh()
    ends = []
    for first in (0, 2):
        model = shard(Model(seed=first), mesh if hybrid else mesh["shard"])
        model.blocks[0].unused.requires_grad_(False)  # torch cannot load an optimizer that lacks some of its state
        model.blocks[1].unused.requires_grad_(False)
        optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=0.01), mesh=mesh, bits=4)
        if first and saver == "torch":
            state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
            dcp.load(state, checkpoint_id=folder)
            set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        elif first:
            checkpoint.load(folder, model=model, optimizer=optimizer)
        for step in range(first, 4):
            if step == 2 and not first:
                saved = model.embedding.weight.detach().full_tensor()
                if saver == "torch":
                    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
                    dcp.save(state, checkpoint_id=folder)
                else:
                    checkpoint.save(folder, model=model, optimizer=optimizer)
            model(batch(rank, step)).backward()
            optimizer.step()
            optimizer.zero_grad()
        ends.append(shards(model))
        optimizer.close()
    return ends[0], ends[1], saved


@pytest.mark.parametrize(
    ("hybrid", "saver"), quick([(True, "torch")], [(True, "torch"), (False, "torch"), (True, "ours")])
)
def test_a_resumed_run_is_bit_exact(ranks: RankPool, tmp_path: Path, hybrid: bool, saver: str) -> None:
    results = ranks.run(resume, 4, (str(tmp_path / "run"), hybrid, saver))
    assert all(torch.equal(uninterrupted, resumed) for uninterrupted, resumed, _ in results)
    if saver == "torch":
        dcp_to_torch_save(tmp_path / "run", tmp_path / "run.pt")
        state = torch.load(tmp_path / "run.pt", weights_only=True)  # admits no class of ours
        assert torch.equal(state["model"]["embedding.weight"], results[0][2])
        assert state["optimizer"]["state"]["embedding.weight"].keys() == {"step", "exp_avg", "exp_avg_sq"}


def start(rank: int, differ: bool, sync_init: bool) -> tuple[Tensor, int]:
    """Return this rank's values after the start, and the number of elements that were broadcast."""
    model = Model()
    if differ and rank >= 2:
        model.blocks[1].up.requires_grad_(False).weight.add_(1.0)
        model.shift += 1.0
    model.blocks[1].up.requires_grad_(False)
    shard(model, shared_mesh())
    original = DistributedTransport.broadcast_
    with mock.patch.object(DistributedTransport, "broadcast_", autospec=True, side_effect=original) as spy:
        quantize_all_reduce(model, sync_init=sync_init).close()
    sent = sum(tensor.numel() for call in spy.call_args_list for tensor in call.args[1])
    return torch.cat([shards(model), model.shift]), sent


def test_only_tensors_that_differ_are_broadcast_at_the_start(ranks: RankPool) -> None:
    equal = ranks.run(start, 4, (False, True))
    repaired = ranks.run(start, 4, (True, True))
    kept = ranks.run(start, 4, (True, False))
    for rank in range(4):
        assert (equal[rank][1], repaired[rank][1], kept[rank][1]) == (0, WIDTH * WIDTH + WIDTH, 0)
        assert torch.equal(repaired[rank][0], equal[rank][0])
        assert torch.equal(kept[rank][0], equal[rank][0]) == (rank < 2)


def refused(rank: int, case: str) -> str:
    mesh = shared_mesh()
    options: dict[str, Any] = {"bits": 4}
    if case == "other slices":  # ranks 0 and 3 would average the first shard with the second
        model = shard(Model(), mesh["shard"])
        options["mesh"] = DeviceMesh("cpu", [[0, 1], [3, 2]], mesh_dim_names=NAMES)
    elif case == "no replicas":
        model = shard(Model(), mesh["shard"])
    elif case == "meta":
        model = shard(Model().to("meta"), mesh)
    else:
        model = Model() if case == "not sharded" else shard(Model(), mesh)
    if case == "no mesh":
        options["mesh"] = 2
    if rank == 3 and case == "frozen on one rank":
        model.head.requires_grad_(False)
    if rank == 3:
        options = {"other bits": {"bits": 2}, "invalid bits": {"bits": 5}, "rounds": {"algorithm": "pd"}}.get(
            case, options
        )
    with pytest.raises(DecentError) as caught:
        decentralize(model, torch.optim.SGD(model.parameters()), **options)
    return str(caught.value)


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("other slices", "slice of embedding.weight"),
        ("frozen on one rank", "frozen torch.float32"),
        ("no replicas", "init_device_mesh"),
        ("no mesh", "mesh must be a DeviceMesh from init_device_mesh(), got 2"),
        ("not sharded", "fully_shard"),
        ("meta", "Load or initialize"),
        ("other bits", "bits must be the same on all ranks"),
        ("invalid bits", "2, 3 or 4"),
        ("rounds", "algorithm must be the same on all ranks"),
    ],
)
def test_mistakes_raise_on_every_rank(ranks: RankPool, case: str, message: str) -> None:
    for error in ranks.run(refused, 4, (case,)):
        assert message in error


def lose_a_peer(rank: int) -> None:
    model = shard(Model(), shared_mesh())
    allreduce = quantize_all_reduce(model, timeout=1)
    if rank < 2:
        with pytest.raises(PeerLost):
            model(batch(rank, 0)).backward()
    dist.barrier()
    allreduce.close()


@pytest.mark.long
def test_a_missing_replica_raises_from_the_backward_pass(ranks: RankPool) -> None:
    ranks.run(lose_a_peer, 4)


def warnings_under_a_command(rank: int) -> tuple[int, set[str]]:
    model = shard(Model(), shared_mesh())
    with mock.patch.dict(os.environ), mock.patch.object(merge, "_warn") as warn:
        export_layers([Layer(Priority.COMMAND, "--config", '{"algorithm": "allreduce", "bits": 2}')])
        os.environ["DECENT_OPT_CONFIG"] = "onebit"
        optimizer = decentralize(model, torch.optim.AdamW(model.parameters()))
    bits = optimizer.rounds.attachment.allreduce.bits
    optimizer.close()
    return bits, {call.args[0] for call in warn.call_args_list}


def test_the_chosen_method_is_not_reported_as_an_argument_of_the_script(ranks: RankPool) -> None:
    warning = "Ignoring algorithm='onebit' from DECENT_OPT_CONFIG='onebit', in favor of --config."
    assert ranks.run(warnings_under_a_command, 4)[0] == (2, {warning})
