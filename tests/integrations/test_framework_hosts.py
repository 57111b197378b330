"""The Trainer and Accelerate on two hosts: the values of a loop with `hosts=`, or those of ranks as workers."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from inspect import signature
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainerCallback

from decent_opt import ConfigError, Disagreement, checkpoint
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.integrations.inside.ddp import host_choice
from decent_opt.testing import RankPool
from tests.integrations.hugging_face import flat, launched, net, on_hosts
from tests.integrations.test_trainer import Texts, arguments, gpt2

CLIP = 0.05
MIXED = "abba" if "sort_ranks" in signature(torch.distributed.new_group).parameters else "abab"  # hosts, by rank
Result = dict[str, Any]


def on(rank: int, names: str, train: Callable[..., Result], options: dict[str, Any]) -> Result:
    with launched(), on_hosts(names), mock.patch.object(host_choice.logger, "warning") as warning:
        try:
            result = train(rank, **options)
        except (ConfigError, Disagreement) as error:
            return {"error": str(error)}
    return {**result, "told": [call.args[0] % call.args[1:] for call in warning.call_args_list]}


def run(ranks: RankPool, names: str, train: Callable[..., Result], **options: Any) -> list[Result]:
    return ranks.run(on, len(names), (names, train, options))


def same(first: list[Result], second: list[Result], key: str = "model") -> bool:
    return all(torch.equal(a[key], b[key]) for a, b in zip(first, second, strict=True))


def loss_of(model: nn.Module, rank: int, step: int, micro: int) -> Tensor:
    """Rank 1 overflows in its step 2."""
    batch = torch.randn(5, 6, generator=torch.Generator().manual_seed(1000 * rank + 2 * step + micro))
    return model(batch).square().mean() * (torch.inf if (rank, step) == (1, 2) else 1)


def by_hand(rank: int, steps: int, config: Any = None) -> Result:
    hosts, scaler = host_groups(), torch.amp.GradScaler("cpu", init_scale=256.0)
    model = DistributedDataParallel(net(), process_group=hosts.inside)
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=0.01), hosts=hosts, config=config)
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


def accelerated(
    rank: int, steps: int = 8, config: Any = None, save: Path | None = None, load: Path | None = None, does: str = ""
) -> Result:
    """Saves after 4 steps, or goes on from there."""
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import averaged, decentralized, prepare

    accelerator, network, tracker = Accelerator(gradient_accumulation_steps=2), net(), mock.Mock()
    accelerator.scaler, accelerator.trackers = torch.amp.GradScaler("cpu", init_scale=256.0), [tracker]
    if does == "unused":
        network.spare = nn.Parameter(torch.ones(3))
    if does == "buffers":
        network.insert(1, nn.BatchNorm1d(16))
    network[0].requires_grad_(does != "unfreezes")
    config = config[rank] if isinstance(config, list) else config
    model, optimizer = prepare(accelerator, network, torch.optim.AdamW(network.parameters(), lr=0.01), config=config)
    inner = decentralized(optimizer)
    copy.deepcopy(model)
    if load and does == "own checkpoint":
        accelerator.scaler.load_state_dict(checkpoint.load(load, model=model, optimizer=inner))
    elif load:
        accelerator.load_state(load)
    with inner.join() if does == "joins" else nullcontext():
        for step in range(4 if load else 0, steps - rank * (does == "joins")):
            if step == 5:
                network.requires_grad_(True)
            for micro in range(2):
                with accelerator.accumulate(model):
                    accelerator.backward(loss_of(network if does == "bypasses" else model, rank, step, micro))
                    if accelerator.sync_gradients:
                        accelerator.scaler.unscale_(inner)  # which Accelerate does for fp16 on a GPU only
                        accelerator.clip_grad_norm_(model.parameters(), CLIP)
                    optimizer.step()
                    optimizer.zero_grad()
            if save and step == 3 and does == "own checkpoint":
                checkpoint.save(save, model=model, optimizer=inner, extra=accelerator.scaler.state_dict())
            elif save and step == 3:
                accelerator.save_state(save)
    result = {"model": flat(model), "workers": inner.rounds.transport.size, "scale": accelerator.scaler.get_scale()}
    result["logged"] = tracker.log.call_args and tracker.log.call_args.args[0]
    with averaged(optimizer):
        result["average"] = torch.cat([flat(model), *(buffer.flatten() for buffer in model.buffers())])
    inner.close()
    return result


@pytest.mark.parametrize(
    ("names", "config"),
    [
        (MIXED, None),
        pytest.param("aabb", None, marks=pytest.mark.long),
        pytest.param("abab", {"warmup_steps": 4}, marks=pytest.mark.long),
        pytest.param("aabb", {"host_size": 2, "period": 3}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_accelerate_equals_the_loop_by_hand(ranks: RankPool, names: str, config: Any) -> None:
    # From round 64 on messages travel during the next step.
    found, wanted = (run(ranks, names, train, steps=70, config=config) for train in (accelerated, by_hand))
    assert same(found, wanted) and same(found, wanted, "average")
    other = names.rindex("a")
    assert torch.equal(found[0]["model"], found[other]["model"])
    assert found[0]["logged"]["decent/bytes_sent"] == wanted[0]["sent"] + wanted[other]["sent"]
    assert [one["scale"] for one in found] == [128 if name == names[1] else 256 for name in names]
    assert not found[0]["told"]


@pytest.mark.parametrize(
    ("names", "config", "workers"),
    [
        ("aaaa", None, 4),
        ("abcd", None, 4),
        ("aabb", {"host_size": 1}, 4),
        ("aabb", {"overlap_steps": 1}, 4),
        ("aabb", {"on_peer_loss": "continue"}, 4),
        ("aabb", {"period": "auto"}, 2),
        ("aaaa", {"host_size": 2}, 2),
        ("aaaa", {"host_size": 4}, 1),
    ],
    ids=str,
)
def test_who_the_workers_are(ranks: RankPool, names: str, config: Any, workers: int) -> None:
    for one in run(ranks, names, accelerated, config=config):
        assert (one["workers"], one["told"]) == (workers, [])


def test_uneven_hosts_get_one_line(ranks: RankPool) -> None:
    (line,) = (line for one in run(ranks, "aaab", accelerated) for line in one["told"])
    assert "each rank is a worker" in line and "different numbers of ranks (3, 1)" in line


def test_the_average_has_one_value_of_buffers(ranks: RankPool) -> None:
    found = run(ranks, "aabb", accelerated, does="buffers")
    assert found[0]["workers"] == 2 and same(found, found[:1] * 4, "average")


@pytest.mark.parametrize("does", ["unused", "bypasses", "joins", "unfreezes"])
def test_what_ddp_does_not_bear_goes_on_with_ranks(ranks: RankPool, does: str) -> None:
    found = run(ranks, "aabb", accelerated, does=does)
    assert found[0]["workers"] == 4 and len(found[0]["told"]) == 1 and same(found, found[:1] * 4, "average")
    if does != "unfreezes":  # whose first steps were those of hosts
        assert same(found, run(ranks, "aaaa", accelerated, does=does))


@pytest.mark.parametrize(
    ("config", "does", "sentence"),
    [
        ({"host_size": 3}, "", "host_size: allowed is a divisor of the 4 ranks, got 3"),
        ([{"host_size": 0}, {}, {}, {}], "", "host_size: allowed is None or an integer from 1 to 10**15, got 0"),
        ([{"host_size": 2}, {}, {}, {}], "", "every rank needs the same"),
        ({"host_size": 2, "overlap_steps": 1}, "", "overlap_steps: allowed is 0 with hosts, got 1"),
        ({"host_size": 2}, "joins", "host_size: allowed is 1 where join() lets ranks take different numbers of steps"),
    ],
)
def test_every_rank_refuses(ranks: RankPool, config: Any, does: str, sentence: str) -> None:
    assert all(sentence in one["error"] for one in run(ranks, "aabb", accelerated, config=config, does=does))


def test_a_loop_of_ones_own_is_told_of_hosts() -> None:
    model = net()
    with pytest.raises(ConfigError, match=r"host_size: allowed is None or 1 here, got 2; .* takes hosts="):
        decentralize(model, torch.optim.SGD(model.parameters()), host_size=2)


class ChangesLast(TrainerCallback):
    def on_train_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero:
            model.transformer.ln_f.bias.data.zero_()


def trainer_on(folder: Path, config: Any = None, **options: Any) -> Any:
    from decent_opt.integrations.transformers import DecentTrainer

    options |= {"max_steps": 8, "gradient_accumulation_steps": 2, "max_grad_norm": CLIP, "logging_steps": 8}
    return DecentTrainer(
        model=gpt2(),
        args=arguments(folder, lr_scheduler_type="constant", eval_strategy="steps", eval_steps=4, **options),
        train_dataset=Texts(128),
        eval_dataset=Texts(8),
        optimizer_cls_and_kwargs=(torch.optim.AdamW, {"lr": 0.01}),
        decent_opt=config,
    )


def trained(rank: int, config: Any = None, save: Path | None = None, load: Path | None = None) -> Result:
    trainer = trainer_on(save or load, config, save_strategy="steps", save_steps=4)
    trainer.add_callback(ChangesLast())
    trainer.train(load and str(load / "checkpoint-4"))
    return {"model": flat(trainer.model), "workers": trainer.decent.rounds.transport.size}


def trainer_and_loop(rank: int, folder: Path, finds_unused: bool) -> Result:
    trainer = trainer_on(folder, ddp_find_unused_parameters=finds_unused)
    with mock.patch.object(trainer, "training_step", wraps=trainer.training_step) as steps:
        trainer.train()
    log = {name: value for entry in trainer.state.log_history for name, value in entry.items()}
    assert log["eval_loss"] == pytest.approx(trainer.evaluate()["eval_loss"])

    hosts = host_groups()
    model = DistributedDataParallel(gpt2(), process_group=hosts.inside)
    twin = dict(zip(trainer.model.parameters(), model.parameters(), strict=True))
    groups = [{"params": [twin[p] for p in group["params"]]} for group in trainer.optimizer.param_groups]
    optimizer = decentralize(model, torch.optim.AdamW(groups, lr=0.01, weight_decay=0), hosts=hosts)
    for number, (_, batch, tokens) in enumerate(call.args for call in steps.call_args_list):
        with nullcontext() if number % 2 else model.no_sync():
            model(**batch, num_items_in_batch=tokens).loss.backward()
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


@pytest.mark.parametrize("finds_unused", [True, pytest.param(False, marks=pytest.mark.long)])
def test_the_trainer_equals_the_loop_by_hand(ranks: RankPool, tmp_path: Path, finds_unused: bool) -> None:
    found = run(ranks, "aabb", trainer_and_loop, folder=tmp_path, finds_unused=finds_unused)
    assert all(torch.equal(one["model"], one["by hand"]) and one["workers"] == 2 for one in found)
    assert found[0]["logged"]["decent/bytes_sent"] == found[0]["sent"] + found[1]["sent"]


def with_own_checkpoint(rank: int, **options: Any) -> Result:
    return accelerated(rank, does="own checkpoint", **options)


@pytest.mark.parametrize("train", [accelerated, trained, with_own_checkpoint])
@pytest.mark.parametrize(("before", "after", "workers"), [(MIXED, MIXED, 2), ("aaaa", "aabb", 4)])
def test_a_run_resumes_to_the_bit_with_the_workers_it_had(
    ranks: RankPool, tmp_path: Path, train: Any, before: str, after: str, workers: int
) -> None:
    whole = run(ranks, before, train, save=tmp_path)
    resumed = run(ranks, after, train, load=tmp_path)
    assert same(whole, resumed) and resumed[0]["workers"] == workers
    assert train is not trained or same(whole, whole[:1] * 4)


@pytest.mark.long
def test_three_ranks_a_host_resume_to_the_bit(ranks: RankPool, tmp_path: Path) -> None:
    assert same(run(ranks, "aaabbb", accelerated, save=tmp_path), run(ranks, "aaabbb", accelerated, load=tmp_path))


@pytest.mark.parametrize(
    ("before", "exact", "size"), [("aaaa", True, 2), (MIXED, True, None), ("aabb", True, 1), ("aabb", False, None)]
)
def test_other_workers_resume_from_the_mean(
    ranks: RankPool, tmp_path: Path, before: str, exact: bool, size: int | None
) -> None:
    saved = run(ranks, before, accelerated, steps=4, save=tmp_path, config={"exact_checkpoints": exact})
    for one in run(ranks, "aabb", accelerated, steps=4, load=tmp_path, config={"host_size": size}):
        torch.testing.assert_close(one["model"], saved[0]["average"])  # a mean of equal values may be rounded
    first, second, *_ = run(ranks, "aabb", accelerated, load=tmp_path, config={"host_size": size})
    assert first["workers"] == (4 if size == 1 else 2)
    assert size == 1 or (torch.equal(first["model"], second["model"]) and first["scale"] == second["scale"])
