"""Find the optimizers that train a model together, and follow the script when it replaces them.

The *members* of a stage are the optimizers that divide the model's parameters among them, in a container or not. They
share their rounds. When another optimizer steps, the replicas are averaged, and the method restarts with new members.
"""

from __future__ import annotations

import gc
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher.averaging import average_replicas
from decent_opt.integrations._internal.launcher.rendezvous import STAGES
from decent_opt.integrations._internal.launcher.skips import end_open_steps
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring.optimizer_events import is_container, members_of
from decent_opt.state import param_groups
from decent_opt.state.initial_sync import parameters_of
from decent_opt.state.param_groups import STEP, WARMUP
from decent_opt.worker.worker import Worker

MIN_STEPS_PER_TURN = 16  # Each change of optimizers sends the whole model.


class Loop(ABC):
    """The local steps of one model of an unmodified script, over all of its stages."""

    rounds: Worker

    def __init__(self, members: list[Optimizer]) -> None:
        self.members = members
        self._stepped: set[Optimizer] = set()
        self._used: WeakSet[Optimizer] = WeakSet()  # all that have stepped, in any stage
        self._is_updating = False
        self._attach()

    def consensus_(self) -> None:
        """Replace all replicas with their average. Collective."""
        self.rounds.consensus_()

    @untraced
    def begin_stage(self, optimizer: Optimizer, parameters: Iterable[Tensor]) -> None:
        """Continue with an optimizer that is about to step some of the model's parameters. Collective."""
        steps = self.rounds.group[STEP]
        if optimizer in self._used and steps < MIN_STEPS_PER_TURN:
            raise ConfigError(
                f"Optimizers that share parameters must take turns of at least {MIN_STEPS_PER_TURN} steps with local "
                f'steps, got {steps}, which needs algorithm="allreduce".'
            )
        if script.rendezvous is not None:
            script.rendezvous.count(STAGES)
        self.restart(parameters, [optimizer])

    def restart(self, parameters: Iterable[Tensor], preferred: list[Optimizer]) -> None:
        """Average the replicas, and start the method again with the optimizers of these parameters. Collective."""
        end_open_steps()
        warmup_left = max(0, self.rounds.group[WARMUP] - self.rounds.group[STEP])
        self.end()
        self.members = choose_members(parameters, preferred, self.members, self._used)
        self._attach()
        warmup = min(self.rounds.group[WARMUP], self.rounds.group[STEP] + warmup_left)
        param_groups.write(self.rounds.optimizer.param_groups, {"warmup_steps": warmup})
        self.rounds.enter_hyperparameters()

    def end(self) -> None:
        """Average the replicas, and leave the members as plain optimizers. Collective."""
        average_replicas()
        del script.registered[self]
        self.rounds.close()
        self._detach()
        script.inspected_optimizers.difference_update(self.members)  # They may return in a later stage.

    @untraced
    def _begin_update(self, member: Optimizer) -> None:
        if member in self._stepped:
            self._end_step()
        self._is_updating = True

    @untraced
    def _end_update(self, member: Optimizer) -> None:
        """End the step with its last member. If one does not step, `end_open_steps` does so later."""
        self._is_updating = False
        self._stepped.add(member)
        self._used.add(member)
        script.open_steps[self.rounds] = self._end_open_step
        if len(self._stepped) == len(self.members):
            self._end_step()

    def _end_open_step(self) -> None:
        if not self._is_updating:
            with self.rounds.as_trained():
                self._end_step()

    def _end_step(self) -> None:
        self._stepped.clear()
        del script.open_steps[self.rounds]
        self._count_step()

    def _skip_step(self) -> None:
        """Take a step that updates nothing. The script may still want to accumulate its gradients."""
        gradients = [(p, p.grad) for p in parameters_of(*self.members)]
        for parameter, _ in gradients:
            parameter.grad = None
        with self.rounds.as_trained():
            for member in self.members:
                self._step_without_gradients(member)
        for parameter, gradient in gradients:
            parameter.grad = gradient

    @abstractmethod
    def _step_without_gradients(self, member: Optimizer) -> None:
        """Do the method's part of a member's step, without the script's hooks."""

    @abstractmethod
    def _attach(self) -> None:
        """Start the rounds of `members`, and register this loop for averaging. Collective."""

    @abstractmethod
    def _detach(self) -> None:
        """Remove the method's hooks and state from `members`."""

    @abstractmethod
    def _count_step(self) -> None:
        """Count a step of all members, and run its round."""


def choose_members(
    parameters: Iterable[Tensor],
    preferred: list[Optimizer],
    current: Sequence[Optimizer] = (),
    used: Iterable[Optimizer] = (),
) -> list[Optimizer]:
    """Return optimizers of these parameters that share none, oldest first.

    The `preferred` ones win, then the newest that have not been `used`, and then the `current` members.

    Raises:
        ConfigError: If one of them both updates parameters and steps other optimizers.
    """
    wanted = set(map(id, parameters))
    if sum(holds_any(optimizer, wanted) for optimizer in script.optimizers) > 1:
        gc.collect()  # Some ranks may not have freed a discarded optimizer yet.
    by_age = list(dict.fromkeys([*script.optimizers, *current, *preferred]))
    excluded = {*script.inspected_optimizers, *used}
    unused = [optimizer for optimizer in reversed(by_age) if optimizer not in excluded]
    members = []
    taken: set[int] = set()
    for optimizer in (*preferred, *unused, *current):
        if not holds_any(optimizer, wanted) or holds_any(optimizer, taken) or is_container(optimizer):
            continue
        if any(holds_any(inner, wanted) for inner in members_of(optimizer)):
            raise ConfigError(
                "A container of optimizers must leave all of its parameters to them with local steps, got "
                f'{type(optimizer).__name__}, which has others too. Use algorithm="allreduce".'
            )
        members.append(optimizer)
        taken.update(map(id, parameters_of(optimizer)))
    return sorted(members, key=by_age.index)


def holds_any(optimizer: Optimizer, ids: set[int]) -> bool:
    """Return whether the optimizer has a parameter with one of these ids."""
    return any(id(p) in ids for group in optimizer.param_groups for p in group["params"])
