"""The membership protocol under random joins, leaves and message orders, without sockets or threads."""

from __future__ import annotations

import random
from collections import deque
from typing import Any

import pytest

from decent_opt.islands.views import Member, Membership, View
from tests.helpers.combinations import quick


class Worker:
    """Takes steps in a view, waits for its neighbours on a ring in each, and changes over with an exact average."""

    def __init__(self, name: str, value: float, has_values: bool) -> None:
        self.members = Membership(Member(name, "somewhere:1"), first=has_values)
        self.name, self.value, self.has_values = name, value, has_values
        self.working, self.averaging = self.members.view, None  # type: View, View | None
        self.steps = self.quiet_until = 0
        self.hung_up_on: set[str] = set()


class World:
    """Messages of a pair arrive in order; everything else happens in any order."""

    def __init__(self, seed: int) -> None:
        self.random, self.alive = random.Random(seed), dict[str, Worker]()
        self.mail: dict[tuple[str, str], deque[Any]] = {}
        self.rounds: dict[tuple[View, str], int] = {}  # (view, worker) -> the last round that it has sent
        self.arrived: dict[View, dict[str, tuple[float, bool, int]]] = {}  # at the exact average of a view
        self.averages: dict[View, set[float]] = {}
        self.changes = self.born = 0
        self.add(first=True)

    def add(self, first: bool = False) -> None:
        """A joiner asks all members that one of them names."""
        self.born += 1
        new = Worker(f"m{self.born}", float(self.born) if first else -1e9, has_values=first)
        if not first:
            one_of_them = self.random.choice([worker for worker in self.alive.values() if worker.has_values])
            for name in one_of_them.members.view.names:
                self.post(new.name, name, new.members.me)
        self.alive[new.name] = new

    def post(self, sender: str, receiver: str, message: Any) -> None:
        self.mail.setdefault((sender, receiver), deque()).append(message)

    def end(self, worker: Worker, leaves: bool) -> None:
        if leaves:
            worker.members.leave()
            self.flush(worker)
        del self.alive[worker.name]
        for name in self.alive:
            self.post(worker.name, name, "closed")

    def cut(self) -> None:
        """A connection breaks; both sides notice."""
        one, other = self.random.sample(sorted(self.alive), 2)
        self.post(one, other, "closed")
        self.post(other, one, "closed")

    def flush(self, worker: Worker) -> None:
        for receiver, message in worker.members.outbox:
            self.post(worker.name, receiver, message)
        worker.members.outbox.clear()
        for name in worker.members.lost - worker.hung_up_on:  # who loses a member closes the connection
            self.post(worker.name, name, "closed")
        worker.hung_up_on |= worker.members.lost

    def deliver(self) -> bool:
        waiting = [pair for pair, messages in self.mail.items() if messages and pair[1] in self.alive]
        if not waiting:
            return False
        sender, receiver = self.random.choice(waiting)
        message, members = self.mail[sender, receiver].popleft(), self.alive[receiver].members
        if message == "closed":
            members.lose(sender)
        elif isinstance(message, Member):
            members.take_in(message)
        else:
            members.receive(sender, message)
        self.flush(self.alive[receiver])
        return True

    def advance(self, worker: Worker) -> bool:
        """One thing that its training side can do now."""
        newest = worker.members.view
        if worker.averaging is not None:
            if newest.number > worker.averaging.number:  # somebody is lost
                assert newest.step == 0
                worker.averaging = None
                return True
            return self.average(worker, worker.averaging)
        if newest.number > worker.working.number and (worker.steps >= newest.step or not worker.has_values):
            worker.averaging = newest
            self.arrived.setdefault(newest, {})[worker.name] = worker.value, worker.has_values, worker.steps
            return True
        if not worker.has_values or not worker.members.may_go_on(worker.steps):
            return False
        # The round after a step: it is over when both neighbours on the ring have sent theirs.
        names, view = worker.working.names, worker.working
        if len(names) > 1 and worker.steps > worker.quiet_until:
            self.rounds[view, worker.name] = worker.steps
            place = names.index(worker.name)
            for neighbour in (names[place - 1], names[(place + 1) % len(names)]):
                if self.rounds.get((view, neighbour), 0) < worker.steps:
                    return False
        worker.steps += 1
        worker.value += self.random.random()
        return True

    def average(self, worker: Worker, view: View) -> bool:
        there = self.arrived[view]
        if not set(view.names) <= there.keys():
            return False
        # Summed in the order of the members, so that all get the same bits.
        values = [there[name][0] for name in view.names if there[name][1]]
        worker.value, worker.has_values = sum(values) / len(values), True
        worker.quiet_until = max(steps for _, _, steps in there.values())
        if worker.steps == 0:
            worker.steps = worker.quiet_until
        worker.working, worker.averaging = view, None
        worker.members.has_entered(view)
        self.flush(worker)
        self.averages.setdefault(view, set()).add(worker.value)
        self.changes += 1
        return True

    def run(self, events: int) -> None:
        for _ in range(events):
            able = list(self.alive.values())
            self.random.shuffle(able)
            if self.random.random() < 0.5 and self.deliver():
                continue
            if not any(self.advance(worker) for worker in able) and not self.deliver():
                raise AssertionError(f"all wait for ever: { {w.name: (w.steps, w.members.view) for w in able} }")


@pytest.mark.parametrize("seed", quick(range(40), range(200)))
def test_survivors_agree_after_random_joins_and_leaves(seed: int) -> None:
    world = World(seed)
    for _ in range(world.random.randint(4, 12)):
        world.run(world.random.randint(0, 60))
        ready = [worker for worker in world.alive.values() if worker.has_values]
        if len(ready) < 2 or world.random.random() < 0.6:
            world.add()
        else:
            world.end(world.random.choice(ready), leaves=world.random.random() < 0.5)
    before = {name: worker.steps for name, worker in world.alive.items()}
    world.run(3000)
    workers = list(world.alive.values())
    assert len({worker.working for worker in workers}) == 1  # all are in one view, and nobody else is
    assert sorted(workers[0].working.names) == sorted(world.alive)
    steps = [worker.steps for worker in workers]
    assert all(worker.steps > before[worker.name] + 10 for worker in workers)
    assert max(steps) - min(steps) <= len(workers) / 2 + 1  # neighbours on a ring are at most a round apart
    assert world.changes > len(workers)
    assert all(len(values) == 1 for values in world.averages.values())  # all members equal after an exact average
    assert all(worker.value > 0 for worker in workers)  # a joiner's own values count for nothing


@pytest.mark.parametrize("seed", quick(range(20), range(100)))
def test_partitions_continue_independently(seed: int) -> None:
    world = World(seed)
    for _ in range(4):
        world.run(60)
        world.add()
    world.run(400)
    for _ in range(world.random.randint(1, 4)):
        world.cut()
        world.run(world.random.randint(0, 60))
    world.run(1000)
    before = {name: worker.steps for name, worker in world.alive.items()}
    world.run(3000)
    for name, worker in world.alive.items():
        assert worker.steps > before[name] + 10
        assert name in worker.working.names
        assert all(world.alive[other].working == worker.working for other in worker.working.names)
    assert all(len(values) == 1 for values in world.averages.values())


def test_joiner_picks_one_partition() -> None:
    """It had asked both, and both have taken it in."""
    one, other, joiner = (Member(name, "somewhere:1") for name in ("one", "other", "newcomer"))
    members = Membership(joiner, first=False)
    members.receive("one", {"kind": "view", "view": View(3, (one, joiner)).as_message()})
    members.receive("other", {"kind": "view", "view": View(4, (other, joiner)).as_message()})
    assert members.view.names == ["one", "newcomer"] and members.lost == {"other"}


def test_members_lost_together_learn_only_their_own_loss() -> None:
    """Who is not told of itself would blame the sender; who is told of another would drop it."""
    everybody = tuple(Member(name, "somewhere:1") for name in "abcd")
    members = Membership(everybody[3], first=False)
    members.receive("a", {"kind": "view", "view": View(1, everybody).as_message()})
    members.lose_all(["b", "c"])
    messages = [(receiver, message["who"]) for receiver, message in members.outbox]
    assert sorted(messages) == [("a", "b"), ("a", "c"), ("b", "b"), ("c", "c")]
