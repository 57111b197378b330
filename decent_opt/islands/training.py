"""The training side of an island, whose rounds involve the current members of the run.

The island switches to the next view between two steps, with a new graph, an exact average and new public copies, as
after a peer loss. A joiner's own values are excluded from that average, and it receives the members' counters and
hyperparameters.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import nn

from decent_opt.errors import ConfigError, PeerLost
from decent_opt.islands.island import Island
from decent_opt.islands.link import Link
from decent_opt.islands.listener import open_link, read_address
from decent_opt.islands.serialization import Message
from decent_opt.islands.state import SmallState, receive_state, send_state, share_of
from decent_opt.islands.transport import IslandTransport
from decent_opt.islands.views import View
from decent_opt.local_steps.state.param_groups import STEP
from decent_opt.optim import Decentralized

logger = logging.getLogger(__name__)
REPORT = 2.0  # seconds between two reports
type MakeIsland = Callable[[str, int, bool], Island]
"""Creates an island from (host, port, first). `first` starts a run, and port 0 selects any free port."""


class IslandTraining:
    """Connects one optimizer's rounds to the current members of a run.

    Args:
        optimizer: An optimizer that has no peers yet.
        model: The model whose state joiners receive.
        make_island: See `MakeIsland`.
        address: The address at which this island listens.
        link: A link to a member of the run, or None to start a run.

    Attributes:
        island: This island.
        small_state: The counters and hyperparameters that joiners receive.
        view: The members that currently take part in the rounds.
        gather: Called before the model is read between steps, with a flag for whether the moments are needed too.
            Sharded islands use it to assemble the full model.

    Raises:
        ConfigError: If the run rejects this island.
        OSError: If a run cannot be started at this address.
    """

    def __init__(
        self, optimizer: Decentralized, model: nn.Module, make_island: MakeIsland, address: str, link: Link | None
    ) -> None:
        self.optimizer, self._model, self._make_island = optimizer, model, make_island
        self.gather: Callable[[bool], object] = lambda moments: None
        self.small_state = SmallState(optimizer)
        self._reported = time.monotonic(), self._steps
        # Of two islands that start a run at the same time, the one that does not get the port must join the other.
        self._begin(address, first=link is None, needs_port=link is None)
        if link is not None:
            self._join(link)

    @property
    def place(self) -> tuple[int, int]:
        """The index of this island and the number of islands."""
        return self.view.names.index(self.island.me.name), len(self.view.members)

    # -- what `Worker` calls -------------------------------------------------------------------------------------

    @contextmanager
    def surviving(self) -> Iterator[None]:
        """Handle the loss of an island by ending the block with an exact average of the survivors, not an error."""
        try:
            yield
        except PeerLost as error:
            self._change_over(self._after(error, self.view))

    def before_step(self) -> None:
        """Send the state to joiners, and switch to the next view if one is due."""
        self._report()
        if self.island.to_join is not None and self._join_other_side(self.island.to_join):
            return  # the other ranks of this island must get the new state before `gather` asks for theirs
        if state_requests := self.island.state_requests():
            self.gather(True)
        for request in state_requests:
            send_state(self.island, request, share_of(self._model, self.optimizer.base, request.share, request.shares))
        if (view := self.island.next_view(self._steps, self.view)) is None:
            return
        self.gather(False)
        with self.surviving():
            self.optimizer.local_worker.finish_round()
        if view.number > self.view.number:  # otherwise `surviving` has already switched after a loss
            self._change_over(view)

    def close(self, at_once: bool = False) -> None:
        """Leave the run."""
        if not at_once:
            self.island.wait_for_the_others()
        self.island.leave()

    # -- membership changes --------------------------------------------------------------------------------------

    def _begin(self, address: str, first: bool, needs_port: bool) -> None:
        """Create the island, as the only member of a new run or as a joiner that is not yet a member."""
        host, port = read_address(address)
        try:
            self.island = self._make_island(host, port, first)
        except OSError:
            if needs_port:
                raise
            self.island = self._make_island(host, 0, first)  # another island of this machine listens there
        self.view, self._has_state = self.island.view, first

    def _join_other_side(self, address: str) -> bool:
        """Join the other partition, discarding this side's steps since the split. Return False if unreachable."""
        own, self.island.to_join = self.island.me.address, None
        try:
            if (link := open_link(address)) is None:
                return False
        except ConfigError as error:
            logger.warning("island %s: the other partition of the run is unreachable again: %s", own, error)
            return False
        logger.warning("island %s, step %d: joining the other partition of the run at %s", own, self._steps, address)
        self.gather(True)  # if joining fails, this island continues from its current state
        self.island.leave()
        self._change_over(self.island.view)
        self._begin_again(own, first=False)
        try:
            self._join(link)
        except (ConfigError, PeerLost) as error:
            logger.warning("island %s: continuing alone: %s", own, error)
            self._begin_again(own, first=True)
        return True

    def _begin_again(self, address: str, first: bool) -> None:
        before = self.island
        self._begin(address, first, needs_port=False)
        self.island.take_over(before)

    def _join(self, link: Link) -> None:
        """Receive the run's state while the members keep training, then become a member at one of their steps."""
        began, came = time.perf_counter(), 0

        def count(nbytes: int) -> None:
            nonlocal came
            came += nbytes

        try:
            view = self.island.join(link)
            state = receive_state(self.island, view, count)
            self._model.load_state_dict(state["model"])
            self.optimizer.load_state_dict({**self.optimizer.base.state_dict(), "state": state["optimizer"]})
            rounds = self.optimizer.local_worker
            rounds.non_optimized.begin(rounds.transport)  # these tensors now equal the members'
            logger.warning(
                "island %s received the state of the run, %.3g MB from %d islands in %.1f s",
                *(self.island.me.address, came / 1e6, len(view.members), time.perf_counter() - began),
            )
            self._change_over(self.island.belong(view))
        except BaseException:
            self.island.leave()
            raise

    def _change_over(self, view: View) -> None:
        """Switch to the members of a view, or of a later view if one of them is lost in the meantime."""
        began, before = time.perf_counter(), {member.address for member in self.view.members}
        old = self.optimizer.local_worker.transport
        if isinstance(old, IslandTransport):
            old.message_thread(int).result()  # wait until its thread has processed the received messages
        while True:
            transport = self.island.transport(view)
            try:
                self._meet(transport)
                break
            except PeerLost as error:
                transport.close()
                view = self._after(error, view)
        old.close()
        self.view, self._has_state = view, True
        self.island.has_entered(view)
        now = {member.address for member in view.members}
        logger.warning(
            "island %s, step %d: %d islands%s%s, after %.1f s",
            *(self.island.me.address, self._steps, len(now)),
            "".join(f", {address} joined" for address in sorted(now - before)),
            "".join(f", {address} left" for address in sorted(before - now)),
            time.perf_counter() - began,
        )

    def _after(self, error: PeerLost, view: View) -> View:
        return self.island.view_after(view, None if error.rank is None else view.names[error.rank])

    def _meet(self, transport: IslandTransport) -> None:
        """Average with the members of a view, and receive the small state if this island is new. Collective."""
        knowing = [rank for rank, has_state in enumerate(transport.gather(self._has_state)) if has_state]
        transport.counting = knowing or transport.counting
        self.optimizer.local_worker.continue_with(transport)
        transport.counting = list(range(transport.size))
        if 0 < len(knowing) < transport.size:
            answers = transport.gather(self.small_state.pack() if transport.rank == knowing[0] else None)
            if not self._has_state:
                self.small_state.take(answers[knowing[0]])
                self.optimizer.local_worker.enter_hyperparameters()
                self.optimizer.local_worker.local_step.end_learning()

    # -- reports to the other islands ----------------------------------------------------------------------------

    @property
    def _steps(self) -> int:
        return int(self.optimizer.param_groups[0][STEP])

    def _report(self) -> None:
        (when, at), now, steps = self._reported, time.monotonic(), self._steps
        if now - when < REPORT:
            return
        self._reported = now, steps
        said: Message = {"step": steps, "steps_per_second": round((steps - at) / (now - when), 3)}
        if records := self.optimizer.monitor.records:
            last, members = records[-1], self.view.members
            if last.distance is not None and last.distance.device.type == "cpu":  # else the host would wait
                said["distance"] = float(last.distance)
            waits = {members[peer].address: t for peer, t in last.wait_seconds.items() if 0 <= peer < len(members)}
            said["wait_seconds"] = {address: round(seconds, 4) for address, seconds in waits.items()}
        self.island.report = said
