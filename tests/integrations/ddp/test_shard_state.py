"""`shard_state`: the ranks of a host divide the optimizer's state and the rounds, and the host trains as one worker."""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, Disagreement, checkpoint
from decent_opt.checkpoint.export import export
from decent_opt.integrations.ddp import GossipState, decentralize, host_groups
from decent_opt.optim import LocalAdamW
from decent_opt.testing import RankPool, seeded
from tests.helpers.combinations import quick
from tests.helpers.torch_features import needs_muon
from tests.helpers.training import flat
from tests.integrations.ddp.host_training import loss_of
from tests.integrations.hugging_face.host_runs import AUTO, accelerated, run, same, trained

ADAMW, SGD = partial(torch.optim.AdamW, lr=0.01), partial(torch.optim.SGD, lr=0.1, momentum=0.9)
ONEBIT = {"algorithm": "onebit"}
EXACT = ONEBIT | {"dense": ["*"]}  # without signs, whose scales depend on what lies in a bucket
Result = dict[str, Any]


def net(width: int = 16) -> nn.Sequential:
    with seeded(0):
        return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 4))


def make(size: int = 2, kind: Any = ADAMW, network: Any = None, **options: Any) -> tuple[Any, Any]:
    network = net() if network is None else network
    options = ONEBIT | options
    if size == 1:
        return network, decentralize(network, kind(network.parameters()), timeout=60, **options)
    hosts = host_groups(size)
    model = DistributedDataParallel(network, process_group=hosts.intra_node, find_unused_parameters=True)
    return model, decentralize(model, kind(model.parameters()), hosts=hosts, timeout=60, **options)


def steps(rank: int, model: nn.Module, optimizer: Any, first: int, last: int, clip: float = 0.0) -> None:
    for step in range(first, last):
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        if clip:
            optimizer.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()


def moments(model: nn.Module, optimizer: Any) -> dict[int, Tensor]:
    state = optimizer.state
    return {i: state[p]["exp_avg"].clone() for i, p in enumerate(model.parameters()) if "exp_avg" in state.get(p, {})}


def train(rank: int, kind: Any, options: dict[str, Any], count: int = 12, clip: float = 0.0) -> Result:
    model, optimizer = make(kind=kind, **options)
    steps(rank, model, optimizer, 0, count, clip)
    result: Result = {"own": flat(model), "distance": optimizer.consensus_distance()}
    with optimizer.averaged():
        result["average"] = flat(model)
    assert torch.equal(flat(model), result["own"])
    steps(rank, model, optimizer, count, count + 2, clip)
    optimizer.consensus_()
    result["sent"] = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.close()
    return {**result, "met": flat(model)}


@pytest.mark.parametrize(
    ("kind", "options", "count"),
    [
        pytest.param(
            SGD, {"algorithm": "pd", "period": 3, "outer_momentum": 0.5, "warmup_steps": 2}, 12, marks=pytest.mark.long
        ),
        pytest.param(SGD, EXACT, 12, marks=pytest.mark.long),
        # From round 64 on, communication overlaps with the step.
        pytest.param(ADAMW, {**EXACT, "averaged_moment": False}, 70, marks=pytest.mark.long),
        (
            partial(torch.optim.Adagrad, lr=0.1),
            {"algorithm": "pd", "period": 2, "global_every": 2},
            12,
        ),  # has state from the start
    ],
    ids=["parameters", "differences", "common model", "Adagrad"],
)
def test_matches_unsharded_state(ranks: RankPool, kind: Any, options: dict[str, Any], count: int) -> None:
    sharded, whole = (ranks.run(train, 4, (kind, {**options, "shard_state": on}, count)) for on in (True, False))
    for rank, (found, wanted) in enumerate(zip(sharded, whole, strict=True)):
        for name in ("own", "average", "met"):
            assert torch.equal(found[name], sharded[rank ^ 1][name])
            torch.testing.assert_close(found[name], wanted[name])
        assert found["distance"] == pytest.approx(wanted["distance"], rel=1e-3, abs=1e-6)


@pytest.mark.long
def test_onebit_with_clipping_matches_unsharded(ranks: RankPool) -> None:
    sharded, whole = (ranks.run(train, 4, (ADAMW, {**EXACT, "shard_state": on}, 40, 0.02)) for on in (True, False))
    assert torch.equal(sharded[0]["own"], sharded[1]["own"])
    # Second moments are averaged in 8 bits, on a grid that hangs on the bucket: 2 % of a step at most.
    moved = (whole[0]["met"] - flat(net())).norm()
    assert (sharded[0]["met"] - whole[0]["met"]).norm() < 0.02 * moved


def norms(rank: int, on: bool) -> list[float]:
    """Of all gradients, and of one parameter's, which the other rank does not keep. Nothing is learned meanwhile."""
    model, optimizer = make(kind=partial(ADAMW, lr=0.0), shard_state=on)
    found, one = [], next(model.parameters())
    for step in range(40):
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        found.append(float(optimizer.clip_grad_norm_(model.parameters() if step < 36 else one, 1e3)))
        optimizer.step()
    optimizer.close()
    return found


def test_all_ranks_clip_by_the_norm_of_the_whole(ranks: RankPool) -> None:
    sharded, whole = (ranks.run(norms, 4, (on,)) for on in (True, False))
    assert sharded[0] == sharded[1]
    assert sharded[0][:36] == pytest.approx(whole[0][:36], rel=1e-5)


def held(rank: int, size: int) -> tuple[int, int, int]:
    """Bytes of all state, of ours, and those sent in a late round, for 8 layers of one size."""
    with seeded(0):
        network = nn.Sequential(nn.Linear(6, 256), *(nn.Linear(256, 256) for _ in range(8)))
    model, optimizer = make(size, network=network, shard_state=True)
    steps(rank, model, optimizer, 0, 3)
    entries = [(key, t.nbytes) for own in optimizer.state.values() for key, t in own.items()]
    sent = sum(optimizer.monitor.records[-1].bytes_sent.values())
    optimizer.close()
    return sum(n for _, n in entries), sum(n for key, n in entries if key.startswith("decent_")), sent


@pytest.mark.parametrize(("hosts", "size"), [(2, 2), pytest.param(2, 4, marks=pytest.mark.long)])
def test_a_rank_holds_and_sends_its_part(ranks: RankPool, hosts: int, size: int) -> None:
    part = 4 * (8 * 257 + 7) * 256 / size
    for state, ours, sent in ranks.run(held, hosts * size, (size,)):
        assert state == pytest.approx(4 * part, rel=0.02)
        assert ours == pytest.approx(2 * part, rel=0.02)
        assert sent == pytest.approx(part / 32, rel=0.05)


def parts_of_groups(rank: int) -> int:
    """A group for each parameter, as with a rate for each layer."""
    model, optimizer = make(kind=lambda ps: ADAMW([{"params": [p]} for p in ps]), shard_state=True)
    steps(rank, model, optimizer, 0, 1)
    optimizer.close()
    return sum(p.numel() for p in optimizer.state)


def test_parts_differ_by_no_more_than_a_tensor(ranks: RankPool) -> None:
    first, second, *_ = ranks.run(parts_of_groups, 4)
    assert first + second == len(flat(net())) and abs(first - second) <= 16 * 16


def changed(rank: int, does: str, on: bool, folder: Path) -> tuple[Tensor, list[int]]:
    """The model after 38 steps, in which the ranks of a host meet with different things; and Adam's counts."""
    network, hosts = net(), host_groups(2)
    network[0].weight.requires_grad_(does not in ("unfreezes", "resumes unfrozen"))
    if does == "shares memory":
        network[2].bias.data = network[0].bias.data
    *first, last = network.parameters()
    model = DistributedDataParallel(network, process_group=hosts.intra_node)
    base = ADAMW(first if does == "resumes appended" else [*first, last])
    options: dict[str, Any] = {"hosts": hosts, "shard_state": on, "timeout": 30, "averaged_moment": True, **EXACT}
    optimizer = decentralize(model, base, **options)
    if does == "draws anew":
        with seeded(rank // 2):
            nn.init.normal_(last, std=0.1)
    if does == "resumes appended":
        optimizer.param_groups[0]["params"].append(last)
    steps(rank, model, optimizer, 0, 34, clip=1.0)
    if does.startswith("resumes"):
        checkpoint.save(folder, model=model, optimizer=optimizer)
        optimizer.close()
    network[0].weight.requires_grad_(does != "freezes")
    del model
    model = DistributedDataParallel(network, process_group=hosts.intra_node)
    if does.startswith("resumes"):
        optimizer = decentralize(model, ADAMW(network.parameters()), **options)
        checkpoint.load(folder, model=model, optimizer=optimizer)
    steps(rank, model, optimizer, 34, 38, clip=1.0)
    optimizer.close()
    return flat(network), [int(optimizer.state.get(p, {}).get("step", 0)) for p in network.parameters()]


@pytest.mark.long
@pytest.mark.parametrize(
    "does", ["freezes", "unfreezes", "resumes unfrozen", "resumes appended", "draws anew", "shares memory"]
)
def test_change_on_one_shard_owner_reaches_all_ranks(ranks: RankPool, tmp_path: Path, does: str) -> None:
    sharded, whole = (ranks.run(changed, 4, (does, on, tmp_path / str(on))) for on in (True, False))
    (first, counts), (second, others), (wanted, all_counts) = *sharded[:2], whole[0]
    assert torch.equal(first, second) and list(map(max, counts, others)) == all_counts
    assert (first - wanted).norm() < 0.02 * (wanted - flat(net())).norm()  # see the test with clipping


def with_frozen(rank: int, options: dict[str, Any], at: int) -> Tensor:
    """From a step on one parameter is trained alone, so a rank of each host has none."""
    network = net()

    def freeze() -> None:
        network.requires_grad_(False)[4].weight.requires_grad_(True)

    if not at:
        freeze()
    model, optimizer = make(network=network, shard_state=True, **options)
    steps(rank, model, optimizer, 0, at)
    freeze()
    for step in range(at, 10):
        steps(rank, network if at else model, optimizer, step, step + 1, clip=1.0)
    assert optimizer.consensus_distance() < 1
    optimizer.consensus_()
    optimizer.close()
    return flat(model)


@pytest.mark.parametrize("at", [0, 3])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.long),
        {"period": "auto"},
        pytest.param({"algorithm": "pd", "period": 2}, marks=pytest.mark.long),
        {"algorithm": "pd", "period": 2, "overlap_steps": 1},
        {"warmup_steps": 2},
    ],
    ids=str,
)
def test_a_rank_may_have_nothing_to_train(ranks: RankPool, options: dict[str, Any], at: int) -> None:
    first, *others = ranks.run(with_frozen, 4, (options, at))
    assert all(torch.equal(first, other) for other in others) and not torch.equal(first, flat(net()))


def otherwise(rank: int, does: str) -> Tensor:
    network = net().to(torch.bfloat16 if does == "bfloat16" else torch.float32)
    network.register_forward_pre_hook(lambda _, batch: batch[0].to(network[0].weight.dtype))
    hosts, scaler = host_groups(2), torch.amp.GradScaler("cpu", enabled=does == "overflow")
    model = DistributedDataParallel(network, process_group=hosts.intra_node, gradient_as_bucket_view=True)
    matrices, biases = ([p for p in network.parameters() if p.dim() == dims] for dims in (2, 1))
    options: dict[str, Any] = {"algorithm": "pd", "period": 2, "overlap_steps": 2} if does == "overlap" else ONEBIT
    bases = [torch.optim.Muon(matrices), ADAMW(biases)] if does == "Muon" else [ADAMW(matrices)]
    if does == "LocalAdamW":
        optimizers = [LocalAdamW(matrices, warmup_steps=3, period=2, process_group=hosts, shard_state=True)]
    else:
        optimizers = decentralize(model, bases, hosts=hosts, shard_state=True, timeout=60, **options)
    if does != "Muon":
        optimizers[0].add_param_group({"params": biases})
    for step in range(8):

        def closure(step: int = step) -> Tensor:
            model.zero_grad()
            loss = loss_of(model, rank, step) * (torch.inf if (does, rank, step) == ("overflow", 1, 2) else 1)
            scaler.scale(loss).backward()
            return loss

        if does == "closure":
            optimizers[0].step(closure)
            continue
        closure()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
    assert sum(len(optimizer.state) for optimizer in optimizers) == 3
    assert all(not torch.equal(p.float(), start) for p, start in zip(network.parameters(), net().parameters()))  # noqa: B905
    optimizers[-1].close()
    return flat(network)


@pytest.mark.parametrize(
    "does", ["bfloat16", "overflow", "closure", "overlap", pytest.param("Muon", marks=needs_muon), "LocalAdamW"]
)
def test_the_ranks_of_a_host_stay_equal(ranks: RankPool, does: str) -> None:
    found = ranks.run(otherwise, 4, (does,))
    assert torch.equal(found[0], found[1]) and torch.equal(found[2], found[3]) and found[0].isfinite().all()


# -- saving --------------------------------------------------------------------------------------------------------


def saves(rank: int, folder: Path, size: int, on: bool, exact: bool = True, at: int = 6) -> Result:
    model, optimizer = make(size, shard_state=on)
    steps(rank, model, optimizer, 0, at)
    checkpoint.save(folder, model=model, optimizer=optimizer, exact=exact)
    result: Result = {"saved": flat(model), "moments": moments(model, optimizer)}
    if exact:
        steps(rank, model, optimizer, at, at + 3)
    optimizer.close()
    return {**result, "end": flat(model)}


def loads(rank: int, folder: Path, size: int, on: bool, at: int = 6) -> Result:
    model, optimizer = make(size, shard_state=on)
    checkpoint.load(folder, model=model, optimizer=optimizer)
    result: Result = {"moments": moments(model, optimizer), "step": optimizer.decent_step}
    result["keys"] = {key for entries in optimizer.state.values() for key in entries}
    steps(rank, model, optimizer, at, at + 3)
    optimizer.close()
    return {**result, "end": flat(model)}


def test_resume_bit_exact(ranks: RankPool, tmp_path: Path) -> None:
    whole = ranks.run(saves, 4, (tmp_path, 2, True, True, 66))
    assert same(whole, ranks.run(loads, 4, (tmp_path, 2, True, 66)), "end")


@pytest.mark.parametrize(
    ("before", "exact", "after", "workers"),
    quick(
        [((2, True), False, (1, False), 2)],
        [
            ((2, True), True, (2, False), 4),
            ((2, True), True, (1, False), 3),
            ((2, True), True, (4, True), 4),
            ((2, True), False, (2, True), 4),
            ((2, True), False, (1, False), 2),
            ((1, False), True, (2, True), 4),
        ],
    ),
    ids=str,
)
def test_new_host_layout_resumes_with_mean_moments(
    ranks: RankPool, tmp_path: Path, before: tuple[int, bool], exact: bool, after: tuple[int, bool], workers: int
) -> None:
    saved = ranks.run(saves, 4, (tmp_path, *before, exact))
    loaded = ranks.run(loads, workers, (tmp_path, *after))
    for index in range(6):
        wanted = torch.stack([one["moments"][index] for one in saved if index in one["moments"]]).mean(dim=0)
        found = [one["moments"][index] for one in loaded if index in one["moments"]]
        assert len(found) == (workers // after[0] if after[1] else workers)
        torch.testing.assert_close(found[0], wanted)
    assert all(one["step"] == 6 and one["end"].isfinite().all() for one in loaded)


@pytest.mark.long
def test_the_option_may_be_set_at_a_resume(ranks: RankPool, tmp_path: Path) -> None:
    saved = ranks.run(saves, 4, (tmp_path, 2, False, True, 66))
    loaded = ranks.run(loads, 4, (tmp_path, 2, True, 66))
    torch.testing.assert_close(loaded[0]["moments"] | loaded[1]["moments"], saved[0]["moments"], rtol=0, atol=0)
    # Signs have other scales in other buckets.
    assert (loaded[0]["end"] - saved[0]["end"]).norm() < 0.5 * (saved[0]["end"] - saved[0]["saved"]).norm()


def test_the_average_is_exported(ranks: RankPool, tmp_path: Path) -> None:
    from safetensors.torch import load_file

    saved, network = ranks.run(saves, 4, (tmp_path / "run", 2, True)), net()
    network.load_state_dict(load_file(export(tmp_path / "run", tmp_path / "model")))
    torch.testing.assert_close(flat(network), (saved[0]["saved"] + saved[2]["saved"]) / 2)


@pytest.mark.parametrize("train", [accelerated, pytest.param(trained, marks=pytest.mark.long)])
def test_frameworks_resume_bit_exactly_and_without_option(ranks: RankPool, tmp_path: Path, train: Any) -> None:
    config = {**ONEBIT, **AUTO, "shard_state": True}
    whole = run(ranks, "aabb", train, config=config, save=tmp_path)
    assert same(whole[:1], whole[1:2]) and same(whole, run(ranks, "aabb", train, config=config, load=tmp_path))
    first, second, *_ = run(ranks, "aabb", train, config=AUTO, load=tmp_path)
    assert same([first], [second]) and first["workers"] == 2


def test_hosts_of_one_rank_have_nothing_to_divide(ranks: RankPool) -> None:
    assert same(*(run(ranks, "ab", accelerated, config={**AUTO, "shard_state": on}) for on in (True, False)))


def loaded(state: dict[str, Any], parameters: Any) -> torch.optim.Optimizer:
    optimizer = ADAMW(parameters)
    optimizer.load_state_dict(state)
    return optimizer


def refusals(rank: int) -> list[str]:
    model, optimizer = make(shard_state=True)
    steps(rank, model, optimizer, 0, 1)
    first = optimizer.rounds.copies.gather(copy.deepcopy(optimizer.state_dict()))[0]
    network, texts = net(), []
    for attempt in (
        lambda: make(1, shard_state=True),
        lambda: make(kind=torch.optim.LBFGS, shard_state=True),
        lambda: make(shard_state=True, exact_checkpoints=False),
        lambda: GossipState(ADAMW(network.parameters()), algorithm="onebit", shard_state=True),
        optimizer.plain_state_dict,
        lambda: make()[1].load_state_dict(first),
        lambda: make(kind=partial(loaded, first), shard_state=True),
        lambda: optimizer.load_state_dict(first),
    ):
        try:
            attempt()
        except (ConfigError, Disagreement) as error:
            texts.append(str(error))
    optimizer.close()
    return texts


def test_invalid_arguments_raise(ranks: RankPool) -> None:
    wanted = [
        "shard_state must be False without hosts= or host_size",
        "shard_state must be False with LBFGS",
        "exact_checkpoints must be True with shard_state",
        "shard_state must be False in a training loop without decentralize()",
        "shard_state must be False for plain_state_dict()",
        "state_dict must be a full state, got shard 1 of 2",
        *["state_dict must be a full state or shard 2 of 2, got shard 1 of 2"] * 2,
    ]
    for rank, texts in enumerate(ranks.run(refusals, 4)):
        assert all(map(str.__contains__, texts, wanted)) and len(texts) == 7 + rank % 2
