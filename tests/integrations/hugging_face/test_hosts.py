"""The Trainer and Accelerate on two hosts match a manual loop, with hosts or ranks as workers."""

from __future__ import annotations

from contextlib import nullcontext
from inspect import signature
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from decent_opt.integrations._internal.hugging_face.workers import start_workers
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.reports import fresh_reports
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import net
from tests.integrations.hugging_face.host_runs import (
    AUTO,
    CLIP,
    Result,
    accelerated,
    loss_of,
    named,
    run,
    same,
    trained,
    trainer_on,
)
from tests.integrations.hugging_face.small_trainer import gpt2

PD = {"algorithm": "pd"}
MIXED = "abba" if "sort_ranks" in signature(torch.distributed.new_group).parameters else "abab"  # hosts, by rank


def by_hand(rank: int, steps: int, config: Any = None) -> Result:
    hosts, scaler = host_groups(), torch.amp.GradScaler("cpu", init_scale=256.0)
    model = DistributedDataParallel(net(), process_group=hosts.intra_node)
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=0.01), hosts=hosts, config=named(config))
    for step in range(steps):
        for micro in range(2):
            with nullcontext() if micro else model.no_sync():
                scaler.scale(loss_of(model, rank, step, micro) / 2).backward()
        scaler.unscale_(optimizer)
        optimizer.clip_grad_norm_(model.parameters(), CLIP)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    result = {"model": flat(model), "sent": sum(total.bytes_sent for total in optimizer.monitor.totals.values())}
    with optimizer.averaged():
        result["average"] = flat(model)
    optimizer.close()
    return result


@pytest.mark.parametrize(
    ("names", "config"),
    [
        (MIXED, AUTO),
        pytest.param("aabb", AUTO, marks=pytest.mark.long),
        pytest.param("abab", {**AUTO, "warmup_steps": 4}, marks=pytest.mark.long),
        pytest.param("aabb", {**PD, "host_size": 2, "period": 3}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_accelerate_equals_manual_loop(ranks: RankPool, names: str, config: Any) -> None:
    # From round 64 on messages travel during the next step; after 100 steps the ranks of a host compare.
    found, wanted = (run(ranks, names, train, steps=102, config=config) for train in (accelerated, by_hand))
    assert same(found, wanted) and same(found, wanted, "average")
    other = names.rindex("a")
    assert torch.equal(found[0]["model"], found[other]["model"])
    assert found[0]["logged"]["decent/bytes_sent"] == wanted[0]["sent"] + wanted[other]["sent"]
    assert [one["scale"] for one in found] == [128 if name == names[1] else 256 for name in names]
    assert not found[0]["messages"]


@pytest.mark.parametrize(
    ("names", "config", "workers", "lines"),
    [
        pytest.param("aabb", None, 4, 1, marks=pytest.mark.long),
        ("aabb", {**PD, "period": 2}, 4, 1),
        pytest.param("aaaa", None, 4, 0, marks=pytest.mark.long),
        pytest.param("abcd", None, 4, 0, marks=pytest.mark.long),
        pytest.param("aaab", None, 4, 1, marks=pytest.mark.long),
        pytest.param("aabb", {"host_size": 1}, 4, 0, marks=pytest.mark.long),
        ("aabb", {**PD, "overlap_steps": 1}, 4, 0),
        pytest.param("aabb", {"on_peer_loss": "continue"}, 4, 0, marks=pytest.mark.long),
        pytest.param("aabb", {**AUTO, "period": "auto"}, 2, 0, marks=pytest.mark.long),
        pytest.param("abcd", AUTO, 4, 0, marks=pytest.mark.long),
        ("a", AUTO, 1, 0),
        ("aab", AUTO, 2, 0),
        pytest.param("aaaa", {"host_size": 2}, 2, 0, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_worker_count_and_hosts_advice(ranks: RankPool, names: str, config: Any, workers: int, lines: int) -> None:
    first, *others = run(ranks, names, accelerated, config=config)
    assert first["workers"] == workers and not any(one["messages"] for one in others)
    assert [f'"auto" would send {names.count("a")} times fewer' in line for line in first["messages"]] == [True] * lines


def test_the_average_has_one_value_of_buffers(ranks: RankPool) -> None:
    found = run(ranks, "aabb", accelerated, config=AUTO, does="buffers")
    assert found[0]["workers"] == 2 and same(found, found[:1] * 4, "average")


@pytest.mark.parametrize("does", quick(["unused"], ["unused", "bypasses", "joins", "unfreezes", "skips"]))
def test_without_the_option_hosts_change_nothing(ranks: RankPool, does: str) -> None:
    assert same(run(ranks, "aabb", accelerated, does=does), run(ranks, "aaaa", accelerated, does=does))


@pytest.mark.parametrize(
    ("config", "does", "sentence"),
    [
        ({"host_size": 3}, "", "host_size must be a divisor of the 4 ranks, got 3"),
        ({"host_size": 4}, "", "host_size must be None or 1 when all ranks would form a single worker, got 4"),
        ([{"host_size": 0}, AUTO, AUTO, AUTO], "", 'must be None, "auto" or an integer from 1 to 10**15, got 0'),
        ([{"host_size": 2}, {}, {}, {}], "", "must be the same on all ranks"),
        ({**AUTO, **PD, "overlap_steps": 1}, "", "overlap_steps must be 0 with hosts, got 1"),
        ({**AUTO, "on_peer_loss": "continue"}, "", 'on_peer_loss="continue" requires workers that are processes'),
        ({**AUTO, "message_path": "device"}, "", "message_path must be"),
        (AUTO, "joins", "when join() lets ranks take different numbers of steps, got 'auto'"),
        (AUTO, "LBFGS", "when the optimizer uses each rank's local loss in its step"),
        (AUTO, "expert", "when the ranks of a host differ in 0."),
        pytest.param(AUTO, "changes", "when the ranks of a host differ in 0.", marks=pytest.mark.long),
    ],
)
def test_errors_reach_all_ranks(ranks: RankPool, config: Any, does: str, sentence: str) -> None:
    for one in run(ranks, "aabb", accelerated, steps=101 if does == "changes" else 6, config=config, does=does):
        assert sentence in one["error"]


HABITS = ["unused", "unfreezes", "bypasses", "skips", "ours"]


@pytest.mark.parametrize("does", quick(HABITS[:1], HABITS))
def test_host_size_tolerates_what_the_default_does(ranks: RankPool, does: str) -> None:
    first, second, *_ = run(ranks, "aabb", accelerated, config={**PD, **AUTO}, does=does)
    assert first["workers"] == 2 and same([first], [second]) and first["scale"] == second["scale"]


def with_own_process_group(rank: int) -> Result:
    model = DistributedDataParallel(net(), process_group=host_groups().inter_node)
    return {"optimizer": start_workers(model, torch.optim.AdamW(model.parameters()), named(AUTO))}


def test_host_size_needs_all_ranks(ranks: RankPool) -> None:
    for one in run(ranks, "aabb", with_own_process_group):
        assert "host_size must be None or 1 here, got 'auto'. It applies to" in one["error"]


@fresh_reports()
def trainer_and_loop(rank: int, folder: Path, finds_unused: bool) -> Result:
    trainer = trainer_on(folder, named(AUTO), ddp_find_unused_parameters=finds_unused)
    with mock.patch.object(trainer, "training_step", wraps=trainer.training_step) as steps:
        trainer.train()
    log = {name: value for entry in trainer.state.log_history for name, value in entry.items()}
    log["averages"] = trainer.decent.metrics.report._measurement.average_bytes
    assert log["eval_loss"] == pytest.approx(trainer.evaluate()["eval_loss"])

    hosts = host_groups()
    model = DistributedDataParallel(gpt2(), process_group=hosts.intra_node)
    simulator = dict(zip(trainer.model.parameters(), model.parameters(), strict=True))
    groups = [{"params": [simulator[p] for p in group["params"]]} for group in trainer.optimizer.param_groups]
    optimizer = decentralize(model, torch.optim.AdamW(groups, lr=0.01, weight_decay=0), algorithm="onebit", hosts=hosts)
    for number, (_, batch, tokens) in enumerate(call.args for call in steps.call_args_list):
        with nullcontext() if number % 2 else model.no_sync():
            # `tokens` counts those of all ranks, and gradients are averaged, not summed.
            (model(**batch, num_items_in_batch=tokens).loss * dist.get_world_size()).backward()
        if number % 2:
            optimizer.clip_grad_norm_(model.parameters(), CLIP)
            optimizer.step()
            optimizer.zero_grad()
    sent = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.consensus_()
    optimizer.close()
    result = {"model": flat(trainer.model), "by hand": flat(model), "sent": sent, "logged": log}
    trainer.train()  # once more, as in a second phase
    return {**result, "workers": trainer.decent.rounds.transport.size}


@pytest.mark.long
@pytest.mark.parametrize("finds_unused", [True, pytest.param(False, marks=pytest.mark.long)])
def test_trainer_equals_manual_loop(ranks: RankPool, tmp_path: Path, finds_unused: bool) -> None:
    found = run(ranks, "aabb", trainer_and_loop, folder=tmp_path, finds_unused=finds_unused)
    assert all(torch.equal(one["model"], one["by hand"]) and one["workers"] == 2 for one in found)
    log = found[0]["logged"]  # The third average comes after the last log.
    assert log["decent/bytes_sent"] - found[0]["sent"] - found[1]["sent"] == pytest.approx(2 / 3 * log["averages"], 0.1)


def with_own_checkpoint(rank: int, **options: Any) -> Result:
    return accelerated(rank, does="own checkpoint", **options)


@pytest.mark.parametrize(
    "train",
    [
        pytest.param(accelerated, marks=pytest.mark.long),
        trained,
        pytest.param(with_own_checkpoint, marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize(
    ("before", "after", "workers"), [(MIXED, MIXED, 2), pytest.param("aaaa", "aabb", 4, marks=pytest.mark.long)]
)
def test_resume_bit_exact_with_saved_worker_layout(
    ranks: RankPool, tmp_path: Path, train: Any, before: str, after: str, workers: int
) -> None:
    config = AUTO if workers == 2 else None
    whole = run(ranks, before, train, config=config, save=tmp_path)
    resumed = run(ranks, after, train, config=config, load=tmp_path)
    assert same(whole, resumed) and resumed[0]["workers"] == workers
    if train is trained:
        assert same(whole, whole[:1] * 4)
        # A host adds up its ranks' bytes after each step, when the last of the eight rounds is still in flight.
        assert (7 if workers == 2 else 8) * whole[0]["reported"] == 8 * (whole[0]["sent"] - whole[0]["averages"])


@pytest.mark.long
@pytest.mark.parametrize(("names", "train"), [("aaabbb", accelerated), ("aaab", with_own_checkpoint), ("baa", trained)])
def test_resume_bit_exact_with_odd_hosts(ranks: RankPool, tmp_path: Path, names: str, train: Any) -> None:
    assert same(
        run(ranks, names, train, config=AUTO, save=tmp_path),
        run(ranks, names, train, config=AUTO, load=tmp_path),
    )


@pytest.mark.parametrize(
    ("before", "exact", "size"),
    quick(
        [("abcd", False, 2)],
        [("abcd", True, 2), (MIXED, True, 2), ("aabb", True, None), ("abcd", False, 2), ("aabb", False, None)],
    ),
)
def test_other_workers_resume_from_the_mean(
    ranks: RankPool, tmp_path: Path, before: str, exact: bool, size: int | None
) -> None:
    saved = run(ranks, before, accelerated, steps=4, save=tmp_path, config={**AUTO, "exact_checkpoints": exact})
    for one in run(ranks, "aabb", accelerated, steps=4, load=tmp_path, config={"host_size": size}):
        torch.testing.assert_close(one["model"], saved[0]["average"])  # a mean of equal values may be rounded
    first, second, *_ = run(ranks, "aabb", accelerated, load=tmp_path, config={"host_size": size})
    assert first["workers"] == (2 if size else 4)
    assert size is None or (torch.equal(first["model"], second["model"]) and first["scale"] == second["scale"])


@pytest.mark.parametrize("train", [pytest.param(trained, marks=pytest.mark.long), with_own_checkpoint])
@pytest.mark.parametrize(("before", "after"), [pytest.param(None, AUTO, marks=pytest.mark.long), (AUTO, None)], ids=str)
def test_the_option_may_change_at_a_resume(
    ranks: RankPool, tmp_path: Path, train: Any, before: Any, after: Any
) -> None:
    run(ranks, "aabb", train, config=before, save=tmp_path)
    first, second, *_ = run(ranks, "aabb", train, config=after, load=tmp_path)
    assert first["workers"] == (2 if after else 4) and first["model"].isfinite().all()
    assert not after or same([first], [second])


CPD = {"algorithm": "cpd"}
DEFAULT_LAYOUTS = [
    ("aabb", CPD, "joins", 4),
    (MIXED, CPD, "unfreezes", 2),
    *(("aabb", CPD, does, 2) for does in ("unused", "bypasses", "skips", "buffers", "changes")),
    ("aabb", {**CPD, "host_size": 1}, "", 4),
    ("aabb", {**CPD, "on_peer_loss": "continue"}, "", 4),
    ("aaab", CPD, "", 2),
    ("aaaa", CPD, "", 4),
]


@pytest.mark.parametrize(("names", "config", "does", "workers"), quick(DEFAULT_LAYOUTS[:2], DEFAULT_LAYOUTS), ids=str)
def test_cpd_makes_hosts_the_workers_if_it_can(
    ranks: RankPool, names: str, config: Any, does: str, workers: int
) -> None:
    found = run(ranks, names, accelerated, config=config, does=does)
    assert found[0]["workers"] == workers and same(found, found[:1] * 4, "average")


FIXED = {**CPD, "period": 8}
# "cpd-paper" has one worker per rank. Programs of earlier releases call it "cpd".
RESUMES = [
    (train, *case)
    for train in (with_own_checkpoint, accelerated, trained)
    for case in [({"algorithm": "cpd-paper", "period": 2}, CPD, 4), (FIXED, None, 2), (FIXED, CPD, 2)]
]


@pytest.mark.parametrize(("train", "before", "after", "workers"), quick(RESUMES[:2], RESUMES))
def test_cpd_resumes_bit_exactly_with_the_saved_workers(
    ranks: RankPool, tmp_path: Path, train: Any, before: Any, after: Any, workers: int
) -> None:
    whole = run(ranks, "aabb", train, config=before, save=tmp_path)
    resumed = run(ranks, "aabb", train, config=after, load=tmp_path)
    assert same(whole, resumed) and resumed[0]["workers"] == workers
    for name in ("scale", "sent"):
        assert [one.get(name) for one in resumed] == [one.get(name) for one in whole]
