"""Random schedules of joins and leaves, with islands that train as threads over loopback."""

from __future__ import annotations

import random
import time
from collections import defaultdict
from typing import Any

import pytest
import torch

from decent_opt.islands import partitions
from decent_opt.islands.island import Island
from decent_opt.islands.training import IslandTraining
from decent_opt.islands.transport import IslandTransport
from decent_opt.islands.views import View
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.state.param_groups import ROUND, STEP
from tests.islands.training import ONEBIT, PD, Worker, die, end, free_address, island_of, members, wait_until

OPTIONS: list[dict[str, Any]] = [PD, ONEBIT, {**PD, "period": 4, "overlap_steps": 1}]


def flat(worker: Worker) -> torch.Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in worker.model.parameters()])


class Run:
    """Islands of one run, and what they have held and done together."""

    def __init__(self, seed: int) -> None:
        self.random, self.workers = random.Random(seed), list[Worker]()
        self.options = self.random.choice(OPTIONS)
        self.asked: dict[Worker, Worker] = {}  # joiner -> the member that introduces it to the others
        self.averages: dict[View, list[torch.Tensor]] = defaultdict(list)
        self.rounds: dict[tuple[View, int], set[int]] = defaultdict(set)  # -> the steps after which it was

    def listen(self, monkeypatch: pytest.MonkeyPatch) -> None:
        meet, run = IslandTraining._meet, Algorithm.run_round

        def meet_and_note(training: IslandTraining, transport: IslandTransport) -> None:
            meet(training, transport)
            parameters = [parameter.detach().flatten() for parameter in training._model.parameters()]
            if transport.size > 1:  # one that is alone comes to the same view again when it joins another side
                self.averages[transport.view].append(torch.cat(parameters))

        def note_and_run(runner: Algorithm) -> None:
            if isinstance(runner.transport, IslandTransport):
                self.rounds[runner.transport.view, runner.group[ROUND]].add(runner.group[STEP])
            run(runner)

        monkeypatch.setattr(IslandTraining, "_meet", meet_and_note)
        monkeypatch.setattr(Algorithm, "run_round", note_and_run)

    def add(self) -> None:
        leads = self.random.choice(self.there()) if self.workers else None
        address = free_address() if leads is None else island_of(leads).me.address
        self.workers.append(Worker(address, len(self.workers), self.options))
        if leads is not None:
            self.asked[self.workers[-1]] = leads

    def wait_for_all(self) -> None:
        """Until each sees all, and is connected with them."""

        def all_are_there() -> bool:
            links = [list(island_of(worker).connections._links.values()) for worker in self.there()]
            others = len(self.workers) - 1
            return all(members(worker) == others + 1 for worker in self.workers) and all(
                len(mine) == others and not any(link.closed for link in mine) for mine in links
            )

        wait_until(all_are_there, self.workers)

    def there(self) -> list[Worker]:
        return [worker for worker in self.workers if members(worker)]

    def happen(self) -> None:
        """Somebody comes, dies, leaves or loses a connection; one that introduces a joiner to the others stays."""
        contacts = {contact for joiner, contact in self.asked.items() if not members(joiner)}
        free = [worker for worker in self.there() if worker not in contacts]
        event = self.random.choice(["comes", "comes", "dies", "leaves", "loses a connection"])
        if event == "comes" or len(free) < 2:
            self.add()
            return
        worker = self.random.choice(free)
        if event == "loses a connection":
            links = list(island_of(worker).connections._links.values())
            if links:
                self.random.choice(links).close()
            return
        self.workers.remove(worker)
        worker.ends = die if event == "dies" else Island.leave
        worker.dies_at = 0


def play(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "SEEK", 0.1)
    run = Run(seed)
    run.listen(monkeypatch)
    run.add()
    wait_until(lambda: run.workers[0].steps > 5, run.workers)
    for _ in range(run.random.randint(3, 6)):
        time.sleep(0.2 * run.random.random())
        if run.random.random() < 0.5:
            run.wait_for_all()
        run.happen()
    run.wait_for_all()
    end(run.workers)
    assert len({(worker.optimizer.decent_step, worker.optimizer.decent_round) for worker in run.workers}) == 1
    assert all(torch.equal(flat(worker), flat(run.workers[0])) for worker in run.workers)
    for held in run.averages.values():
        assert all(torch.equal(one, held[0]) for one in held)
    assert all(len(steps) == 1 for steps in run.rounds.values())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(200))
def test_random_joins_and_leaves(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    play(seed, monkeypatch)
