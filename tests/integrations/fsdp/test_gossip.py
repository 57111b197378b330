"""FSDP2 inside a host, gossip across hosts: two replicas of two shards on four ranks."""

from __future__ import annotations

import copy
import itertools
import pickle
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, DecentError, Decentralized, LocalAdamW, checkpoint
from decent_opt.integrations import ddp
from decent_opt.integrations.fsdp import decentralize
from decent_opt.testing import RankPool, run_ranks, seeded
from tests.helpers.combinations import quick
from tests.integrations.fsdp.small_fsdp import (
    HOSTS,
    PER_HOST,
    Net,
    loss_of,
    make,
    optimizer_of,
    replica_rows,
    rows,
    sharded,
    two_by_two,
    whole,
)
from tests.integrations.hugging_face.environment import diff_of, side, table

STEPS = 9
CELLS: dict[str, tuple[str, dict[str, Any]]] = {
    "pd": ("sgdm", {"algorithm": "pd", "period": 2}),
    "outer momentum": ("sgdm", {"algorithm": "pd", "period": 3, "outer_momentum": 0.5, "warmup_steps": 2}),
    "momentum_sync": ("sgdm", {"algorithm": "pd", "period": 2, "momentum_sync": "average"}),
    "overlap": ("sgdm", {"algorithm": "pd", "period": 3, "overlap_steps": 1}),
    "adamw": ("adamw", {"algorithm": "pd", "period": 2, "warmup_steps": 3}),
    "cpd, identity": ("sgdm", {"period": 2, "algorithm": "cpd-paper", "compressor": "identity", "gamma": 0.7}),
    "cpd, fresh": ("adamw", {"period": 3, "algorithm": "cpd-paper", "compressor": "identity", "order": "fresh"}),
}


def train(rank: int, cell: str, clip: float | None) -> list[tuple[Tensor, float]]:
    name, options = CELLS[cell]
    net, mesh = sharded(seed=rank)  # rank 0's is what all replicas start from
    optimizer = make(net, mesh, name, topology="complete", timeout=60, **options)
    path = []
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = loss_of(net, rows(rank, step))
        loss.backward()
        if clip is not None:
            nn.utils.clip_grad_norm_(net.parameters(), clip)
        optimizer.step()
        path.append((whole(net), loss.item()))
    optimizer.consensus_()
    path.append((whole(net), optimizer.consensus_distance()))
    optimizer.close()
    return path


def train_whole(rank: int, cell: str, clip: float | None, start: dict[str, Tensor]) -> list[tuple[Tensor, float]]:
    """One worker per replica, with the batches of all its ranks."""
    name, options = CELLS[cell]
    net = Net(0)
    net.load_state_dict(start)
    optimizer = Decentralized(optimizer_of(name, net.parameters()), model=net, topology="complete", **options)
    path = []
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = loss_of(net, replica_rows(rank, step))
        loss.backward()
        if clip is not None:
            nn.utils.clip_grad_norm_(net.parameters(), clip)
        optimizer.step()
        path.append((torch.cat([p.detach().reshape(-1) for p in net.parameters()]).clone(), loss.item()))
    optimizer.consensus_()
    path.append((torch.cat([p.detach().reshape(-1) for p in net.parameters()]), optimizer.consensus_distance()))
    return path


@pytest.mark.parametrize(
    ("cell", "clip"),
    quick(
        [("overlap", None)],
        [*((cell, None) for cell in CELLS), ("pd", 0.1), ("adamw", 0.1)],
    ),
)
def test_sharded_replicas_equal_whole_ones(ranks: RankPool, cell: str, clip: float | None) -> None:
    # A host's first rank holds the first rows of every parameter of ITS seed: what starts is shards of ranks 0 and 1.
    starts = [Net(rank).state_dict() for rank in range(PER_HOST)]
    start = {
        name: torch.cat([starts[place][name].chunk(PER_HOST)[place] for place in range(len(value.chunk(PER_HOST)))])
        for name, value in starts[0].items()
    }
    start["seen"] = starts[0]["seen"]
    results = ranks.run(train, HOSTS * PER_HOST, (cell, clip))
    wanted = run_ranks(train_whole, HOSTS, "loopback", (cell, clip, start))
    for replica in range(HOSTS):
        mine = results[PER_HOST * replica : PER_HOST * (replica + 1)]
        for step in range(STEPS):
            assert torch.equal(mine[0][step][0], mine[1][step][0])
            assert sum(path[step][1] for path in mine) / PER_HOST == pytest.approx(wanted[replica][step][1], abs=1e-5)
            assert (mine[0][step][0] - wanted[replica][step][0]).abs().max() < 1e-5
        assert mine[0][-1][1] == 0
        assert torch.equal(results[0][-1][0], mine[0][-1][0])
    assert not torch.equal(results[0][0][0], results[PER_HOST][0][0]) or CELLS[cell][1].get("warmup_steps")


def distances(rank: int, spec: str) -> tuple[float, float, int, list[float]]:
    net, mesh = sharded()
    optimizer = make(net, mesh, "sgdm", period=2, algorithm="cpd-paper", compressor=spec, timeout=60)
    losses = []
    for step in range(60):
        optimizer.zero_grad()
        loss = loss_of(net, rows(rank, step))
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
    result = optimizer.consensus_distance()
    mine = whole(net)
    with optimizer.averaged():
        square = (mine - whole(net)).square().sum().item()
    sent = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.close()
    return result, square, sent, losses


@pytest.mark.long
@pytest.mark.parametrize("spec", quick(["sign"], ["sign", "topk:share=0.2", "int8", "random-blocks:share=0.5"]))
def test_compressed_shards_train_and_the_distance_is_of_whole_replicas(ranks: RankPool, spec: str) -> None:
    results = ranks.run(distances, 4, (spec,))
    for result, _, _, losses in results:
        assert result == pytest.approx((sum(results[2 * r][1] for r in range(2)) / 2) ** 0.5, rel=1e-4)
        assert sum(losses[-10:]) < 0.7 * sum(losses[:10])
    if spec == "sign":
        pd = 30 * 4 * (42 + 56 + 8) / 2
        assert all(sent < pd for _, _, sent, _ in results)


def evaluate_between(rank: int, evaluates: bool) -> tuple[Tensor, list[float]]:
    net, mesh = sharded()
    if evaluates:
        loss_of(net.eval(), rows(99, 0))  # the root's parameters are no DTensors after it
        net.train()
    optimizer = decentralize(
        net, partial(LocalAdamW, lr=0.01, warmup_steps=3), mesh=mesh, period=2, topology="ring", timeout=60
    )
    assert isinstance(optimizer, LocalAdamW)
    seen = []
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
        if evaluates and step % 2 == 0:
            net.eval()
            # With gradients and no backward pass FSDP2 keeps what it has gathered, before the block and in it.
            loss_of(net, rows(99, 0))
            with optimizer.averaged(), torch.set_grad_enabled(step % 4 == 0):
                seen.append(loss_of(net, rows(99, 0)).item())
                if step == STEPS - 1:
                    exported = get_model_state_dict(net, options=StateDictOptions(full_state_dict=True))
                    plain = Net(5).eval()
                    plain.load_state_dict(exported)
                    assert loss_of(plain, rows(99, 0)).item() == pytest.approx(seen[-1], rel=1e-6)
            net.train()
    optimizer.close()
    return whole(net), seen


@pytest.mark.long
def test_evaluation_sees_the_average_and_leaves_no_trace(ranks: RankPool) -> None:
    with_evaluation = ranks.run(evaluate_between, 4, (True,))
    without = ranks.run(evaluate_between, 4, (False,))
    for (found, seen), (wanted, _) in zip(with_evaluation, without, strict=True):
        assert torch.equal(found, wanted)
        assert seen == with_evaluation[0][1]
    assert not torch.equal(without[0][0], without[2][0])


RESUMED: dict[str, dict[str, Any]] = {
    "pd, in flight": {"algorithm": "pd", "period": 3, "overlap_steps": 2, "outer_momentum": 0.5},
    "cpd": {"period": 2, "algorithm": "cpd-paper", "compressor": "sign"},
}


def interrupted(rank: int, cell: str, cut: int | None, folder: str, life: int) -> Tensor | None:
    net, mesh = sharded(seed=life)
    if cell == "local adamw":
        optimizer = decentralize(net, partial(LocalAdamW, lr=0.01, warmup_steps=3), mesh=mesh, period=2, timeout=60)
    else:
        optimizer = make(net, mesh, "adamw", timeout=60, **RESUMED[cell])
    first = 0
    if life and cut is not None:
        first = checkpoint.load(folder, model=net, optimizer=optimizer)["step"]
    for step in range(first, STEPS):
        if step == cut and not life:
            checkpoint.save(folder, model=net, optimizer=optimizer, extra={"step": step})
            optimizer.close()
            return None
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
    result = torch.cat([whole(net), net.seen])
    optimizer.close()
    return result


@pytest.mark.parametrize(
    ("cell", "cut"),
    quick([(next(iter(RESUMED)), 3), ("local adamw", 4)], itertools.product([*RESUMED, "local adamw"], [3, 4])),
)
def test_resume_bit_exact(ranks: RankPool, tmp_path: Path, cell: str, cut: int) -> None:
    wanted = ranks.run(interrupted, 4, (cell, None, "", 0))
    ranks.run(interrupted, 4, (cell, cut, str(tmp_path / "saved"), 0))
    found = ranks.run(interrupted, 4, (cell, cut, str(tmp_path / "saved"), 1))
    for one, other in zip(found, wanted, strict=True):
        assert one is not None
        assert other is not None
        assert torch.equal(one, other)
    assert not torch.equal(wanted[0], wanted[2])  # type: ignore[arg-type]


def clipped(rank: int, folder: str, resumes: bool) -> tuple[Tensor, ...]:
    """`onebit` with AdamW, from its save on: norms, own norms, factors, the model."""
    net, mesh = sharded(seed=int(resumes))
    optimizer, cut = make(net, mesh, "adamw", algorithm="onebit", timeout=60), 4
    if resumes:
        checkpoint.load(folder, model=net, optimizer=optimizer)
    norms, own, factors = [], [], []
    for step in range(optimizer.decent_step, cut + 3):
        if step == cut and not resumes:
            checkpoint.save(folder, model=net, optimizer=optimizer)
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        before: Any = nn.utils.get_total_norm([p.grad for p in net.parameters() if p.grad is not None])
        gradient = optimizer.param_groups[0]["params"][0].grad
        length = gradient.norm()
        norm: Any = optimizer.clip_grad_norm_(net.parameters(), 0.01)
        if step >= cut:
            norms.append(norm.full_tensor())
            own.append(before.full_tensor())
            factors.append(gradient.norm() / length)
        optimizer.step()
    optimizer.close()
    return torch.stack(norms), torch.stack(own), torch.stack(factors), whole(net)


@pytest.mark.long
def test_shards_are_clipped_by_one_norm_and_resume_bit_exactly(ranks: RankPool, tmp_path: Path) -> None:
    wanted, found = (ranks.run(clipped, 4, (str(tmp_path / "saved"), resumes)) for resumes in (False, True))
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)
    for rank, (norms, own, factors, _) in enumerate(wanted):
        assert torch.equal(norms, wanted[rank - rank % PER_HOST][0])
        torch.testing.assert_close(norms, own)
        torch.testing.assert_close(factors, 0.01 / (norms + 1e-6))  # it is what this very shard was clipped by


def resume_elsewhere(rank: int, folder: str, hosts: int, per_host: int, saves: bool | None) -> Tensor:
    """The model at the checkpoint; `saves`: exactly or not, None opens it and trains on."""
    mesh = init_device_mesh("cpu", (hosts, per_host), mesh_dim_names=("replicate", "shard"))
    net = Net(0)
    fully_shard(net, mesh=mesh["shard"])
    optimizer = make(net, mesh, "adamw", timeout=60, period=2, algorithm="cpd-paper", compressor="sign")
    if saves is None:
        checkpoint.load(folder, model=net, optimizer=optimizer)
    found = whole(net)
    for step in range(3):
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
        assert whole(net).isfinite().all()
    if saves is not None:
        checkpoint.save(folder, model=net, optimizer=optimizer, exact=saves)
        found = whole(net)
    optimizer.close()
    return found


def resume_whole(rank: int, folder: str) -> Tensor:
    """The same checkpoint in a model that nobody shards."""
    net = Net(0)
    optimizer = Decentralized(optimizer_of("adamw", net.parameters()), model=net, algorithm="pd", period=2)
    checkpoint.load(folder, model=net, optimizer=optimizer)
    optimizer.close()
    return torch.cat([p.detach().flatten() for p in net.parameters()])


@pytest.mark.parametrize("exact", [pytest.param(True, marks=pytest.mark.long), False])
def test_shards_open_on_another_mesh_with_the_average(ranks: RankPool, tmp_path: Path, exact: bool) -> None:
    folder = str(tmp_path / "saved")
    saved = ranks.run(resume_elsewhere, 4, (folder, 2, 2, exact))
    mean = (saved[0] + saved[2]) / 2
    assert not torch.equal(saved[0], saved[2])
    for hosts, per_host in ((1, 2), (1, 4), (3, 1)):  # fewer replicas, other shards, and both
        for found in ranks.run(resume_elsewhere, hosts * per_host, (folder, hosts, per_host, None)):
            torch.testing.assert_close(found, mean, rtol=0, atol=1e-6)
    for found in ranks.run(resume_whole, 2, (folder,)):
        torch.testing.assert_close(found, mean, rtol=0, atol=1e-6)


def save_under_ddp(rank: int, folder: str) -> Tensor:
    """A worker's parameters when it has saved."""
    net = Net(0)
    model = DistributedDataParallel(net)
    optimizer = ddp.decentralize(model, optimizer_of("adamw", net.parameters()), algorithm="onebit", timeout=60)
    for step in range(3):
        optimizer.zero_grad()
        loss_of(model, rows(rank, step)).backward()
        optimizer.step()
    checkpoint.save(folder, model=model, optimizer=optimizer)
    optimizer.close()
    return torch.cat([p.detach().flatten() for p in net.parameters()])


def test_a_checkpoint_of_ddp_opens_in_shards(ranks: RankPool, tmp_path: Path) -> None:
    folder = str(tmp_path / "saved")
    first, second = ranks.run(save_under_ddp, 2, (folder,))
    assert not torch.equal(first, second)
    for found in ranks.run(resume_elsewhere, 4, (folder, 2, 2, None)):
        torch.testing.assert_close(found, (first + second) / 2, rtol=0, atol=1e-6)


def mixed_precision(rank: int) -> tuple[Tensor, float, float]:
    net, mesh = sharded(mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    optimizer = make(net, mesh, "adamw", algorithm="pd", period=2, timeout=60)
    losses = []
    for step in range(40):
        optimizer.zero_grad()
        loss = loss_of(net, rows(rank, step, 16).bfloat16())
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
    assert all(p.dtype == torch.float32 for p in net.parameters())
    optimizer.close()
    return whole(net), sum(losses[:5]), sum(losses[-5:])


@pytest.mark.long
def test_bfloat16_with_float32_shards(ranks: RankPool) -> None:
    results = ranks.run(mixed_precision, 4, ())
    assert torch.equal(results[0][0], results[1][0])
    assert all(late < 0.8 * early for _, early, late in results)


def sick(rank: int) -> tuple[Tensor, list[int]]:
    net, mesh = sharded()
    optimizer = make(net, mesh, "sgdm", algorithm="pd", period=2, topology="complete", timeout=60)
    for step in range(4):
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        if rank == 3 and step == 3:  # in the second shard of the second replica alone
            net.first.weight.grad.to_local().fill_(float("nan"))  # type: ignore[union-attr]
        optimizer.step()
    found = [len(record.not_finite) for record in optimizer.monitor.records]
    optimizer.close()
    return whole(net), found


def test_nonfinite_shard_is_restored_from_other_replica(ranks: RankPool) -> None:
    results = ranks.run(sick, 4, ())
    assert [found for _, found in results] == [[0, 0], [0, 0], [0, 0], [0, 1]]
    first, second = results[0][0], results[2][0]
    assert second.isfinite().all()
    assert torch.equal(first, second)  # a round on the complete graph: the sick shard is the healthy replica's


def accumulated(rank: int) -> tuple[Tensor, int]:
    net, mesh = sharded()
    optimizer = make(net, mesh, "sgdm", algorithm="pd", period=2, timeout=60)
    for step in range(8):
        net.set_requires_gradient_sync(step % 2 == 1)  # type: ignore[operator]
        loss_of(net, rows(rank, step)).backward()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
    rounds = optimizer.decent_round
    optimizer.close()
    return whole(net), rounds


def test_the_period_counts_optimizer_steps(ranks: RankPool) -> None:
    results = ranks.run(accumulated, 4, ())
    assert [rounds for _, rounds in results] == [2] * 4
    assert torch.equal(results[0][0], results[1][0])


def refused(rank: int, case: str) -> str:
    mesh, net = two_by_two(), Net(0)
    options: dict[str, Any] = {"algorithm": "cpd", "timeout": 30}
    model: nn.Module = net
    maker: Any = torch.optim.SGD
    if case == "ddp":
        model = DistributedDataParallel(net)
    elif case == "fsdp1":
        model = FullyShardedDataParallel(net, device_id=torch.device("cpu"))
    elif case == "world":
        fully_shard(net, mesh=init_device_mesh("cpu", (4,)))
    elif case == "layers only":
        fully_shard(net.first, mesh=mesh["shard"])
    elif case == "meta":
        fully_shard(net.to("meta"), mesh=mesh["shard"])
    elif case == "one rank":
        if rank != 3:
            fully_shard(net, mesh=mesh["shard"])
    elif case != "plain":
        fully_shard(net, mesh=mesh["shard"])
    if case == "names":
        mesh = init_device_mesh("cpu", (2, 2))
    elif case == "one dimension":
        mesh = init_device_mesh("cpu", (4,), mesh_dim_names=("shard",))
    elif case == "option":
        options["period"] = 0
    elif case == "differs":
        options |= {"algorithm": "pd", "period": 2 + rank % 2}
    elif case == "on_peer_loss":
        options["on_peer_loss"] = "continue"
    elif case == "adafactor":
        maker = torch.optim.Adafactor
        options["algorithm"] = "onebit"
    optimizer = maker(model.parameters(), lr=0.1)
    if case == "mixes already":
        optimizer = LocalAdamW([nn.Parameter(torch.zeros(1))], warmup_steps=2)
    elif case == "no optimizer":
        optimizer = "adamw"
    elif case == "not the model's":
        optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))]})
    try:
        decentral = decentralize(model, optimizer, mesh=None if case == "no mesh" else mesh, **options)
        if case == "scaler":
            decentral.found_inf = torch.zeros(1)  # type: ignore[attr-defined]
            decentral.step()
        elif case == "copy":
            copy.deepcopy(decentral)
        elif case == "pickle":
            pickle.dumps(decentral)
    except (DecentError, TypeError) as error:
        return f"{error}"
    return "accepted"


REFUSED = {
    "plain": "model must be fully sharded, but first.weight is not sharded. Call fully_shard",
    "layers only": "model must be fully sharded, but second.weight is not sharded. Call fully_shard on the root module",
    "ddp": "Use decent_opt.integrations.ddp",
    "fsdp1": "Use torch.distributed.fsdp.fully_shard",
    "world": "mesh must have a dimension across replicas, but the model is sharded over ranks [0, 1, 2, 3]",
    "no mesh": "mesh must be given unless the model is sharded over a mesh with replicate and shard dimensions",
    "one rank": "is not sharded",
    "meta": "must have its weights loaded or initialized, got first.weight on meta",
    "names": "mesh must have at least two named dimensions",
    "one dimension": "mesh must have at least two named dimensions",
    "option": "period must be ",
    "differs": "period",
    "on_peer_loss": 'on_peer_loss="continue" requires ',
    "adafactor": "got Adafactor, which needs whole parameters",
    "mixes already": "functools.partial(LocalAdamW, lr=...)",
    "no optimizer": "optimizer must be a torch optimizer or a factory for a decent-opt optimizer, got str",
    "not the model's": "only the model's parameters, but parameter 0 of group 1 is not one of them",
    "scaler": "GradScaler is not supported with sharded parameters",
    "copy": "cannot be copied",
    "pickle": "cannot be pickled",
}


@pytest.mark.parametrize(
    "case",
    quick(
        [
            "plain",
            "layers only",
            "ddp",
            "fsdp1",
            "world",
            "no mesh",
            "one rank",
            "meta",
            "one dimension",
            "option",
            "differs",
            "on_peer_loss",
            "adafactor",
            "mixes already",
            "no optimizer",
            "not the model's",
            "scaler",
            "copy",
            "pickle",
        ],
        REFUSED,
    ),
)
def test_unsupported_setup_raises_on_every_rank(ranks: RankPool, case: str) -> None:
    for answer in ranks.run(refused, 4, (case,)):
        assert REFUSED[case] in answer
    if case == "one rank":  # DTensor has cached this mesh on some ranks, which would use its groups for later meshes.
        ranks.release_groups()


# The start of each row of the FSDP2 table in integrations/README.md -> the case that triggers it.
ROWS: dict[str, str] = {
    "local steps: one replica": "no mesh",
    "a mesh that is unnamed": "names",
    "FSDP1": "fsdp1",
    "a `DistributedDataParallel` model": "ddp",
    "parameters on the meta device": "meta",
    "a constructed decent-opt optimizer": "mixes already",
    "`on_peer_loss": "on_peer_loss",
    "copying": "pickle",
    "local steps: unsharded parameters": "layers only",
    "local steps: Adafactor": "adafactor",
    "local steps: `GradScaler`": "scaler",
}


@pytest.mark.long
def test_table_lists_unsupported_setups_and_alternatives(ranks: RankPool) -> None:
    for (beginning, case), (row, advice) in zip(
        ROWS.items(), table("../integrations/README.md", "FSDP2 settings").items(), strict=True
    ):
        assert row.startswith(beginning)
        for answer in ranks.run(refused, 4, (case,)):
            # A rank that hears of another one's error is told which it was.
            assert all(part in answer for part in advice), (row, answer)


def test_optimizer_of_another_kind_warns(caplog: pytest.LogCaptureFixture) -> None:
    from decent_opt.integrations._internal.fsdp.integration import check_optimizer

    class Lion(torch.optim.SGD):
        pass

    check_optimizer(Lion([nn.Parameter(torch.zeros(1))], lr=0.1))
    assert "Lion will step this rank's shards" in caplog.text
    with pytest.raises(ConfigError, match=r"optimizer must be torch\.optim\.Muon"):
        check_optimizer(type("Muon", (Lion,), {})([nn.Parameter(torch.zeros(2, 2))], lr=0.1))


class Output(NamedTuple):
    loss: Tensor


class Layered(nn.Module):
    """What the program of the docs trains: it has layers, and returns its loss."""

    def __init__(self) -> None:
        super().__init__()
        with seeded(0):
            self.layers, self.last = nn.ModuleList(nn.Linear(5, 5) for _ in range(2)), nn.Linear(5, 1)

    def forward(self, x: Tensor) -> Output:
        y = x
        for layer in self.layers:
            y = torch.tanh(layer(y))
        return Output((self.last(y) - x.mean(1, keepdim=True)).square().mean())


def program(rank: int, algorithm: str) -> tuple[list[float], int]:
    """The program of the docs, before and after its diff, on the same data."""
    losses: list[float] = []
    for sign in "-+":
        names: dict[str, Any] = {
            "torch": torch, "init_device_mesh": init_device_mesh, "fully_shard": fully_shard, "model": Layered(),
            "hosts": HOSTS, "gpus": PER_HOST, "data": [rows(rank, step) for step in range(20)],
            "evaluate": lambda model: losses.append(model(rows(99, 0, 32)).loss.item()),
        }  # fmt: skip
        text = side(diff_of("local-steps.md", "FSDP2"), sign)
        exec(text.replace('"cuda"', '"cpu"').replace("cpd", algorithm), names)
    names["optimizer"].close()
    return losses, names["optimizer"].decent_round


@pytest.mark.long
def test_the_program_of_the_docs_trains_before_and_after_its_diff(ranks: RankPool) -> None:
    results = ranks.run(program, 4, ("onebit",))
    (before, after), rounds = results[0]
    assert rounds == 20  # one at every step
    assert after == pytest.approx(before, rel=0.1)  # twenty small steps from the same start
    assert results == [results[0]] * 4  # the average is the same model on all ranks


@pytest.mark.long
def test_the_quantized_program_of_the_docs_trains_like_hsdp(ranks: RankPool) -> None:
    results = ranks.run(program, 4, ("allreduce",))
    (before, after), _ = results[0]
    assert after == pytest.approx(before, rel=1e-6)  # matrices this small are sent unquantized
    assert results == [results[0]] * 4


@pytest.mark.parametrize("compiled", quick([False], [False, True]))
def test_parameters_stay_dtensors_of_the_model(ranks: RankPool, compiled: bool) -> None:
    assert ranks.run(kinds, 4, (compiled,)) == [(True, True, True)] * 4


def kinds(rank: int, compiled: bool) -> tuple[bool, bool, bool]:
    """Are they DTensors, do shards share their memory, does what is frozen stay and start alike?"""
    net, mesh = sharded(seed=rank // PER_HOST)
    net.second.weight.requires_grad_(False)
    model: Any = torch.compile(net, backend="eager") if compiled else net
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = decentralize(model, torch.optim.AdamW(trained, lr=0.1), mesh=mesh, algorithm="pd", period=1, timeout=60)
    start = whole(net)
    for step in range(2):
        loss_of(model, rows(rank, step)).backward()
        optimizer.step()
        of_model = all(isinstance(p, DTensor) for p in net.parameters())
        pairs = zip(optimizer.param_groups[0]["params"], trained, strict=True)
        shared = all(shard.data_ptr() == p.to_local().data_ptr() for shard, p in pairs)
        optimizer.zero_grad()
        assert all(p.grad is None for p in net.parameters())
    frozen = torch.equal(net.second.weight.full_tensor(), Net(0).second.weight)  # type: ignore[operator]
    moved = not torch.equal(start, whole(net))
    optimizer.close()
    return of_model, shared, frozen and moved
