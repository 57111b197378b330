"""m/n blocks of gradients between two replicas of two shards."""

from __future__ import annotations

import weakref
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from decent_opt import DecentError, checkpoint
from decent_opt.integrations import fsdp_blocks
from decent_opt.integrations.fsdp_blocks import ShardedBlocks
from decent_opt.sparsification.allreduce import BlockAllReduce
from decent_opt.testing import RankPool
from tests.helpers.combinations import each_once, quick
from tests.integrations.fsdp.small_fsdp import Net, loss_of, optimizer_of, rows, sharded, two_by_two, whole

STEPS = 8


def train(rank: int, options: dict[str, Any], name: str = "sgdm", steps: int = STEPS) -> tuple[Tensor, list[int]]:
    net, mesh = sharded(seed=rank // 2)
    loss_of(net, rows(rank, 0))  # the root's parameters are no DTensors after it
    blocks = ShardedBlocks(net, mesh, timeout=60, **options)
    optimizer = optimizer_of(name, net.parameters())
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
    blocks.close()
    return whole(net), [sum(record.bytes_sent.values()) for record in blocks.monitor.records]


def train_hsdp(rank: int, name: str) -> Tensor:
    mesh, net = two_by_two(), Net(0)
    for layer in (net.first, net.second):
        fully_shard(layer, mesh=mesh)
    fully_shard(net, mesh=mesh)
    optimizer = optimizer_of(name, net.parameters())
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
    return whole(net)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "options"), each_once(["sgdm", "adamw"], [{"tau": 1.0}, {"tau": 0.5, "warmup_steps": STEPS}])
)
def test_whole_gradients_are_hsdp(ranks: RankPool, name: str, options: dict[str, Any]) -> None:
    wanted = ranks.run(train_hsdp, 4, (name,))
    for found, _ in ranks.run(train, 4, (options, name)):
        assert (found - wanted[0]).abs().max() < 1e-6


@pytest.mark.parametrize(
    ("estimator", "more"),
    each_once(
        ["unbiased", "error_feedback", "control_variate"], [{}, {"aggregation": "server", "masks": "permutation"}]
    ),
    ids=str,
)
def test_replicas_stay_equal_and_send_a_share(ranks: RankPool, estimator: str, more: dict[str, Any]) -> None:
    options = {"tau": 0.5, "estimator": estimator, "block": 2, "warmup_steps": 1, **more}
    results = ranks.run(train, 4, (options,))
    for found, sent in results:
        assert torch.equal(found, results[0][0])
        # Three modules, of which the last is the root: the warm-up's all-reduces, then half of it each time.
        assert len(sent) == 3 * STEPS
        if not more:
            assert all(later <= 0.75 * first for first, later in zip(sent[:3] * (STEPS - 1), sent[3:], strict=True))
    assert not torch.equal(results[0][0], Net(0).state_dict()["first.weight"].new_zeros(len(results[0][0])))


def given_away(rank: int) -> tuple[int, int]:
    """Return how many gradients were exchanged, and how many of them FSDP2 was free to reuse in the meantime."""
    net, mesh = sharded(mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    blocks, used, given = ShardedBlocks(net, mesh, tau=0.5, block=2, timeout=60), [], []
    exchange = BlockAllReduce.average_

    def noted(blocks: BlockAllReduce, gradients: dict[int, Tensor], buffer: Tensor) -> Any:
        given.append(any(buffer is tensor() for tensor in used))
        return exchange(blocks, gradients, buffer)

    def use(tensor: Tensor) -> None:
        used.append(weakref.ref(tensor))

    with mock.patch.object(fsdp_blocks, "use_stream", use), mock.patch.object(BlockAllReduce, "average_", noted):
        loss_of(net, rows(rank, 0)).backward()
    blocks.close()
    return len(given), given.count(False)


def test_gradient_is_not_freed_during_exchange(ranks: RankPool) -> None:
    assert ranks.run(given_away, 4) == [(3, 0)] * 4


def interrupted(rank: int, folder: str, cut: int | None, life: int) -> Tensor | None:
    net, mesh = sharded(seed=life)
    blocks = ShardedBlocks(net, mesh, tau=0.5, block=2, estimator="control_variate", warmup_steps=1, timeout=60)
    optimizer = optimizer_of("adamw", net.parameters())
    first = 0
    if life and cut is not None:
        # Of DTensors, whose state torch.distributed.checkpoint would know too; here every rank writes its own.
        first = checkpoint.load(folder, model=net, hook=blocks)["step"]
        optimizer.load_state_dict(torch.load(f"{folder}/adamw-{rank}.pt", weights_only=False))
    for step in range(first, STEPS):
        if step == cut and not life:
            checkpoint.save(folder, model=net, hook=blocks, extra={"step": step})
            torch.save(optimizer.state_dict(), f"{folder}/adamw-{rank}.pt")
            blocks.close()
            return None
        optimizer.zero_grad()
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
    blocks.close()
    return whole(net)


@pytest.mark.parametrize("cut", quick([4], [1, 4]))
def test_resume_bit_exact(ranks: RankPool, tmp_path: Path, cut: int) -> None:
    wanted = ranks.run(interrupted, 4, ("", None, 0))
    ranks.run(interrupted, 4, (str(tmp_path / "saved"), cut, 0))
    found = ranks.run(interrupted, 4, (str(tmp_path / "saved"), cut, 1))
    for one, other in zip(found, wanted, strict=True):
        assert one is not None
        assert other is not None
        assert torch.equal(one, other)


def unfitting_states(rank: int) -> list[str]:
    net, mesh = sharded()
    blocks = ShardedBlocks(net, mesh, estimator="error_feedback", timeout=60)
    loss_of(net, rows(rank, 0)).backward()
    saved, texts = blocks.state_dict(), []

    def resume(change: dict[str, Any]) -> None:
        blocks.load_state_dict({**saved, "means": {name: one | change for name, one in saved["means"].items()}})
        loss_of(net, rows(rank, 1)).backward()

    for change in ({"rank": 5}, {"residuals": None}, {"residuals": torch.zeros(1)}):
        with pytest.raises(DecentError) as error:
            resume(change)
        texts.append(str(error.value))
    blocks.close()
    return texts


def test_state_that_does_not_fit_is_rejected(ranks: RankPool) -> None:
    for other_rank, other_estimator, other_shard in ranks.run(unfitting_states, 4):
        assert other_rank.startswith("rank must be ")
        assert "must be ['residuals'] in the saved state, got []" in other_estimator
        assert other_shard.startswith("residuals of module 'second' must match its gradient shard")


def refused(rank: int, options: dict[str, Any]) -> str:
    net, mesh = sharded()
    if options.get("seed") == "rank":
        options["seed"] = rank
    try:
        ShardedBlocks(net, mesh, timeout=30, **options)
    except DecentError as error:
        return str(error)
    return "accepted"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tau": 0.0}, "tau"),
        ({"estimator": "momentum"}, "estimator"),
        ({"masks": "mine"}, "masks"),
        ({"aggregation": "ring"}, "aggregation"),
        ({"warmup_steps": -1}, "warmup_steps"),
        pytest.param({"seed": "rank"}, "seed", marks=pytest.mark.long),
    ],
    ids=str,
)
def test_bad_options_are_rejected_on_every_rank(ranks: RankPool, options: dict[str, Any], message: str) -> None:
    for answer in ranks.run(refused, 4, (options,)):
        assert message in answer
