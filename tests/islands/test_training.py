"""Islands as threads of one process, over real connections of the loopback: they join, leave and die."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack
from typing import Any

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.integrations.ddp import decentralize
from decent_opt.islands import partitions, rendezvous, shard
from decent_opt.islands.connections import Connections, MembersChanging, ask_status
from decent_opt.islands.island import Island
from decent_opt.islands.link import Link
from decent_opt.islands.listener import read_address
from decent_opt.islands.serialization import Message
from tests.helpers.combinations import quick
from tests.islands.training import (
    BETWEEN_STEPS,
    ONEBIT,
    PD,
    Worker,
    cut,
    end,
    free_address,
    island_of,
    members,
    wait_until,
)

CONFIGURATIONS = {
    "default": {},
    "signs": ONEBIT,
    "parameters": {**PD, "period": 4},
    "overlap and outer momentum": {**PD, "overlap_steps": 1, "outer_momentum": 0.3},
    "signs by parts": {"algorithm": "cpd-paper", "period": 4, "parts": 2},
    "shared moments": {**PD, "momentum_sync": "average"},
    "auto": {**ONEBIT, "period": "auto"},
    "LocalAdamW": {**PD, "local": True, "second_moment": "local"},
    "LocalAdamW and a warm-up": {**PD, "local": True, "warmup_steps": 10**3},
    "warm-up": {**PD, "warmup_steps": 10**6},
}


@pytest.mark.parametrize("name", quick(["overlap and outer momentum"], CONFIGURATIONS))
def test_islands_join_and_die_while_the_others_train(name: str, caplog: pytest.LogCaptureFixture) -> None:
    address, options = free_address(), CONFIGURATIONS[name]
    workers = [Worker(address, 0, options)]
    wait_until(lambda: workers[0].steps > 20, workers)
    for seed in (1, 2):
        workers.append(Worker(address, seed, options))
        wait_until(lambda: all(members(worker) == len(workers) for worker in workers), workers)
    assert workers[2].start_step > 20  # the counters of the run
    dead = workers.pop(0)  # which began the run, and where the others met
    dead.dies_at = dead.optimizer.decent_step + 7
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    workers.append(Worker(island_of(workers[1]).me.address, 3, options))
    wait_until(lambda: all(members(worker) == 3 for worker in workers), workers)
    end(workers)
    parameters = [torch.cat([p.detach().flatten() for p in worker.model.parameters()]) for worker in workers]
    assert all(torch.equal(one, parameters[0]) for one in parameters)
    assert parameters[0].isfinite().all()
    for worker in workers:
        assert worker.scheduler.last_epoch == worker.optimizer.decent_step
        assert worker.optimizer.param_groups[0]["lr"] == workers[0].optimizer.param_groups[0]["lr"]
    assert sorted(shard(worker.optimizer)[0] for worker in workers) == [0, 1, 2]
    assert "is lost: the other side has closed the connection" in caplog.text  # which is noticed at once
    assert "silent for" not in caplog.text and "did not answer within" not in caplog.text


def test_joiner_receives_warmup_state(caplog: pytest.LogCaptureFixture) -> None:
    address, options = free_address(), {**PD, "local": True, "warmup_steps": 10**6}
    workers = [Worker(address, 0, options)]
    wait_until(lambda: workers[0].steps > 5, workers)
    workers.append(Worker(address, 1, options))
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    last = max(worker.optimizer.decent_step for worker in workers) + 100
    for worker in workers:
        worker.optimizer.param_groups[0]["warmup_steps"] = last
    wait_until(lambda: all(worker.optimizer.decent_step > last + 5 for worker in workers), workers)
    workers.append(Worker(address, 2, options))
    wait_until(lambda: all(members(worker) == 3 for worker in workers), workers)
    end(workers)
    learned = [[w.optimizer.base.state[p]["exp_avg_sq"] for p in w.model.parameters()] for w in workers]
    for one, other, joiner in zip(*learned, strict=True):  # each has sent a part of the moments
        assert torch.equal(joiner, one) or torch.equal(joiner, other)
    assert "second_moment" not in caplog.text


def test_an_island_alone_in_the_warmup_learns_nothing_for_the_others(caplog: pytest.LogCaptureFixture) -> None:
    address, options = free_address(), {**PD, "local": True, "warmup_steps": 5}
    workers = [Worker(address, 0, options)]
    wait_until(lambda: workers[0].steps > 20, workers)
    workers.append(Worker(address, 1, options))
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    end(workers)
    assert caplog.text.count('Switching to second_moment="local"') == 1
    assert {worker.optimizer.param_groups[0]["second_moment"] for worker in workers} == {"local"}


def test_status() -> None:
    address = free_address()
    workers = [Worker(address, 0, PD)]
    wait_until(lambda: workers[0].steps > 5, workers)
    workers.append(Worker(address, 1, PD))

    said: list[dict[str, Any]] = []

    def both_tell_of_a_round() -> bool:
        said[:] = ask_status(address)
        return len(said) == 2 and all({"wait_seconds", "distance"} <= member.keys() for member in said)

    wait_until(both_tell_of_a_round, workers)
    for member in said:
        assert member["step"] > 0 and member["steps_per_second"] > 0 and member["distance"] >= 0
    printed = CliRunner(env={"COLUMNS": "150", "NO_COLOR": "1"}).invoke(app, ["status", address]).output
    assert f"the run at {address}" in printed and printed.count("127.0.0.1") >= 3
    assert workers[0].optimizer.monitor.records[-1].workers == 2
    end(workers)
    nobody = CliRunner().invoke(app, ["status", address])
    assert nobody.exit_code == 2 and f"No island is listening at {address}" in nobody.output


@pytest.fixture
def reachable(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Until it is set nobody calls a lost member, so a cut stays."""
    event, seek = threading.Event(), partitions.PartitionMerger.seek
    monkeypatch.setattr(partitions, "SEEK", 0.1)
    monkeypatch.setattr(partitions.PartitionMerger, "seek", lambda merger: seek(merger) if event.is_set() else None)
    return event


@pytest.mark.parametrize("behind", [[0], [1, 2]], ids=["the smaller", "the larger"])
def test_both_partitions_train_and_the_one_behind_rejoins(reachable: threading.Event, behind: list[int]) -> None:
    address = free_address()
    workers = [Worker(address, 0, PD)]
    wait_until(lambda: workers[0].steps > 5, workers)
    workers += [Worker(address, seed, PD) for seed in (1, 2)]
    wait_until(lambda: all(members(worker) == 3 for worker in workers), workers)
    cut(workers[0])
    wait_until(lambda: [members(worker) for worker in workers] == [1, 2, 2], workers)
    with BETWEEN_STEPS:
        pause = max(workers[index].optimizer.decent_step for index in behind) + 20
        for index in behind:
            workers[index].pauses_at = pause
    goals = [pause if index in behind else 2 * pause + 20 for index in range(3)]
    wait_until(lambda: all(w.optimizer.decent_step >= goal for w, goal in zip(workers, goals, strict=True)), workers)
    reachable.set()
    wait_until(lambda: all(island_of(workers[index]).to_join for index in behind), workers)
    for worker in workers:
        worker.pauses_at = float("inf")
    wait_until(lambda: all(members(worker) == 3 for worker in workers), workers)
    assert shard(workers[0].optimizer) == (2 if 0 in behind else 0, 3)  # An island that rejoins is the youngest.
    assert all(worker.optimizer.decent_step >= max(goals) for worker in workers)
    end(workers)
    assert len({worker.scheduler.last_epoch for worker in workers}) == 1


def test_joiner_contacts_previously_lost_members(reachable: threading.Event) -> None:
    address = free_address()
    workers = [Worker(address, 0, ONEBIT)]
    wait_until(lambda: workers[0].steps > 5, workers)
    workers.append(Worker(address, 1, ONEBIT))
    wait_until(lambda: [members(worker) for worker in workers] == [2, 2], workers)
    cut(workers[0])
    wait_until(lambda: [members(worker) for worker in workers] == [1, 1], workers)
    workers.append(Worker(island_of(workers[1]).me.address, 2, ONEBIT))
    wait_until(lambda: [members(worker) for worker in workers] == [1, 2, 2], workers)
    workers.pop(1).dies_at = 0  # the only one that has met both
    wait_until(lambda: [members(worker) for worker in workers] == [1, 1], workers)
    reachable.set()
    wait_until(lambda: [members(worker) for worker in workers] == [2, 2], workers)
    end(workers)


def test_the_first_machine_is_started_again_and_finds_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "SEEK", 0.1)
    address = free_address()
    workers = [Worker(address, 0, PD)]
    wait_until(lambda: workers[0].steps > 30, workers)
    workers.append(Worker(address, 1, PD))
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    first = workers.pop(0)
    first.dies_at = first.optimizer.decent_step + 3
    wait_until(lambda: members(workers[0]) == 1, workers)
    workers.append(Worker(address, 2, PD))  # nobody listens there, so it begins a run, with no steps yet
    wait_until(lambda: members(workers[0]) == 2 and workers[1].optimizer.decent_step > 30, workers)
    end(workers)


def test_a_joiner_tries_again_while_the_members_change(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It calls everybody who belongs to the run, and one of them has just died without anybody's notice."""
    address, may_notice, lose = free_address(), threading.Event(), Island._lose_all

    def notice_late(island: Island, names: list[str], why: str) -> None:
        if names:
            may_notice.wait()
        lose(island, names, why)

    monkeypatch.setattr(Island, "_lose_all", notice_late)
    workers = [Worker(address, 0, PD)]
    wait_until(lambda: workers[0].steps > 5, workers)
    workers.append(Worker(address, 1, PD))
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    dead = workers.pop()
    dead.dies_at = 0
    dead.join(60)
    workers.append(Worker(address, 2, PD))
    warning = "cannot be reached from this machine: nothing is listening at its address). Retrying"
    wait_until(lambda: warning in caplog.text, workers)
    may_notice.set()
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    end(workers)


def test_a_joiner_tries_again_if_it_is_reported_lost_while_it_connects(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its first connection breaks, and the second member hears of that before the joiner calls it."""
    address = free_address()
    workers = [Worker(address, 0, PD)]
    wait_until(lambda: workers[0].steps > 5, workers)
    workers.append(Worker(address, 1, PD))
    wait_until(lambda: all(members(worker) == 2 for worker in workers), workers)
    introduce = Connections.introduce
    broken: list[str] = []

    def introduce_and_break(connections: Connections, link: Link, hello: Message) -> Message:
        answer = introduce(connections, link, hello)
        if not broken:
            broken.append(hello["member"][0])
            link.close()
            wait_until(lambda: broken[0] in island_of(workers[1]).connections._gone, workers)
        return answer

    monkeypatch.setattr(Connections, "introduce", introduce_and_break)
    workers.append(Worker(address, 2, PD))
    wait_until(lambda: all(members(worker) == 3 for worker in workers), workers)
    assert "are gone). Retrying" in caplog.text
    end(workers)


def test_an_island_accepts_messages_that_are_larger_than_its_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = []

    def island(*args: Any, most: int, **options: Any) -> Island:
        limits.append(most)
        raise NotImplementedError

    monkeypatch.setattr(rendezvous, "Island", island)
    monkeypatch.setattr(rendezvous, "CHUNK", 1)
    model = nn.Linear(256, 256)
    with pytest.raises(NotImplementedError):
        decentralize(
            model, torch.optim.AdamW(model.parameters()), meet=free_address(), bucket_mb=0.001, timeout=2, **ONEBIT
        )
    assert min(limits) > model.weight.nbytes  # A compressed average may fall back to an exact one.


def test_an_island_that_cannot_rejoin_continues_although_its_port_was_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    workers = [Worker(free_address(), seed, PD) for seed in range(2)]
    wait_until(lambda: all(worker.steps for worker in workers), workers)
    joiner, other = workers
    with ExitStack() as servers:

        def refuse_and_take_port(island: Island, link: Link) -> None:
            link.close()
            island.leave()
            servers.enter_context(socket.create_server(read_address(island.me.address)))
            raise MembersChanging("the members are changing")

        monkeypatch.setattr(Island, "join", refuse_and_take_port)
        island_of(joiner).to_join = other.address
        wait_until(lambda: island_of(joiner).me.address != joiner.address, workers)
        end(workers)
    assert joiner.optimizer.decent_step == joiner.last_step
