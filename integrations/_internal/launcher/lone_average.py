"""Give the workers' average to a rank that evaluates or saves while the others do something else.

The others may be training, waiting in a collective of the script, or exiting, so a thread answers on each of them:

    1. The reader puts a request into torch's store.
    2. Each worker's thread sees it, waits until the weights are between two updates, and copies them to the CPU.
       A worker that has gone on is at most a few rounds ahead, because it needs the reader's messages.
    3. They average those copies, over connections of their own.
    4. The reader's model shows the average until its next training pass, and then gets its own weights back.

So training does not depend on who has read the model. Workers that are still in the reader's step keep the result, and
take it if the replicas are averaged in that step, for example at a barrier.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import cast
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._exit import at_exit
from decent_opt.buckets.collectives import broadcast_
from decent_opt.buckets.host_copy import copying
from decent_opt.communication import DistributedTransport
from decent_opt.communication.transport import world_of
from decent_opt.communication.watchdog import with_store_timeout
from decent_opt.errors import PeerLost
from decent_opt.integrations._internal.launcher.edits import Edits, find_private, sample
from decent_opt.integrations._internal.launcher.masks import REFUSAL, Masks, prune_average_
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.state.checksums import checksums
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.worker.averaging import average_copies_
from decent_opt.worker.worker import Worker

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.2
STALL_SECONDS = 2.0  # A script that stays this long between an update and its next pass has finished its edits.
CLOSE_SECONDS = 10.0  # A process that has lost the store's host must still be able to exit.
_CLOSED = "closed"
_threads: WeakKeyDictionary[threading.Thread, Requests] = WeakKeyDictionary()


class Requests:
    """The numbered requests for averages among some ranks, and their connections. Construction is collective."""

    def __init__(self, workers: DistributedTransport) -> None:
        members = workers.in_world
        self.transport = DistributedTransport(None, workers.timeout, members=members, cpu_only=True, carries="weights")
        prefix = f"{self.transport.group.group_name} requests"
        self._store = dist.PrefixStore(prefix, dist.distributed_c10d._get_default_store())
        self.answered = 0
        self.is_closed = False

    def make(self, value: str) -> int | None:
        """Propose a step or `_CLOSED` as the next request. Return the step that came first, or None if it is closed."""
        first = _CLOSED
        if not self.is_closed:
            with suppress(dist.DistError):  # The store's host may have ended.
                first = self._store.compare_set(str(self.answered), "", value).decode()
        self.is_closed = first == _CLOSED
        return None if self.is_closed else int(first)

    def is_pending(self) -> bool:
        """Return whether a rank has made the next request."""
        return self._store.check([str(self.answered)])


class LoneAverage:
    """Asks for averages of one unsharded model, and answers the other workers' requests. Construction is collective.

    Attributes:
        lock: Held while this rank takes part in an average. No update may begin meanwhile.
    """

    def __init__(self, rounds: Worker, edits: Edits, masks: Masks) -> None:
        self.lock = threading.RLock()
        self._rounds = rounds
        self._edits = edits
        self._masks = masks
        self._has_settled: Callable[[], bool] = _yes
        self._average: dict[int, Tensor] = {}  # by the parameter's index, on the CPU
        self._averaged: dict[str, int] = {}  # the checksums of the weights that this rank has put into it
        self._own: dict[int, Tensor] = {}  # those weights, while the model shows the average
        self._shown: dict[str, int] = {}  # the checksums of the model then
        self._connect()

    # -- the script's thread -------------------------------------------------------------------------------------

    def show(self) -> bool:
        """Put the average into the model until `hide`. Return False if it lacks parameters that this rank trains."""
        with self.lock, torch.inference_mode(False):
            self.hide()
            is_complete = True
            if not self._has_average():
                self._average = {}
                step = self.requests.make(str(self._edits.steps))
                is_complete = step is not None and self._take_part(step, is_reader=True)
            parameters = self._parameters()
            self._own = {index: parameters[index].detach().to("cpu", copy=True) for index in self._average}
            self._write(self._average)
            self._shown = _checksums({index: parameters[index] for index in self._average})
            return is_complete

    def hide(self) -> None:
        """Give the model its own weights back, except where the script has changed them since `show`."""
        if not self._own:
            return
        with self.lock:
            now = _checksums({index: self._parameters()[index] for index in self._own})
            self._write({index: own for index, own in self._own.items() if now[str(index)] == self._shown[str(index)]})
            self._own = {}

    def adopt(self) -> None:
        """Take this step's average for good if there is one, so that it is not sent again. Collective."""
        with self.lock:
            self.hide()
            indices = list(self._average) if self._has_average() else []
            self._write({index: self._average[index] for index in indices})
            self._average = {}
            transports = self._rounds.algorithm.transports
            if transports.intra_node is not None:  # Only the reader's counterparts on the other hosts have taken part.
                indices, source = max((one, rank) for rank, one in enumerate(transports.intra_node.gather(indices)))
                tensors = [self._parameters()[index].data for index in indices]
                broadcast_(transports.intra_node, tensors, self._rounds.bucket_bytes, source)

    def settle(self) -> None:
        """Note that the script has made its own edits after the last update, such as a clamp."""
        device = self._rounds.replica.device
        if not self._edits.is_updating:
            self._has_settled = (
                torch.cuda.current_stream(device).record_event().query if device.type == "cuda" else _yes
            )

    def before_update(self) -> None:
        """Forget the average of the last step. Hold `lock` until the update has been recorded as begun."""
        self.hide()
        self._average = {}
        self._has_settled = lambda: False

    def after_update(self) -> None:
        """Follow a change of the workers, such as from hosts to ranks. Collective in that case."""
        if self._workers().in_world != self.requests.transport.in_world:
            self.close()
            self._connect()

    def close(self) -> None:
        """Answer a request that is pending, and refuse all later ones."""
        refuse = partial(self.requests.make, _CLOSED)
        with self.lock, suppress(PeerLost):
            while (step := with_store_timeout(refuse, CLOSE_SECONDS)) is not None:
                self._take_part(step, is_reader=False)
            self.requests.is_closed = True
        self.requests.transport.close()

    def _workers(self) -> DistributedTransport:
        return cast(DistributedTransport, world_of(self._rounds.transport) or self._rounds.transport)

    def _connect(self) -> None:
        self.requests = Requests(self._workers())
        arguments = (ref(self), self.requests)
        thread = threading.Thread(target=_answer_requests, args=arguments, daemon=True, name="decent_opt requests")
        _threads[thread] = self.requests
        thread.start()

    def _has_average(self) -> bool:
        parameters = self._parameters()
        return bool(self._average) and _checksums({i: parameters[i] for i in self._average}) == self._averaged

    def _write(self, values: dict[int, Tensor]) -> None:
        for index, value in values.items():
            self._parameters()[index].data.copy_(value)  # Autograd may be between a forward and a backward pass.

    def _parameters(self) -> list[Tensor]:
        return self._edits.parameters

    # -- the answering thread ------------------------------------------------------------------------------------

    def answer(self, requests: Requests) -> None:
        """Take part in the pending request as soon as this rank's weights are of its step or a later one."""
        number = requests.answered
        position = None
        since = time.monotonic()
        while True:
            with self.lock:
                if requests.is_closed or requests.answered != number or not requests.is_pending():
                    return  # The script's thread has taken part.
                if (step := requests.make(_CLOSED)) is None:
                    return
                if position != (position := (self._edits.steps, self._edits.is_updating)):
                    since = time.monotonic()
                is_due = self._edits.has_reached(step) or (script.rendezvous and script.rendezvous.is_waiting)
                if is_due and (self._has_settled() or time.monotonic() - since > STALL_SECONDS):
                    self._take_part(step, is_reader=False)
                    return
            time.sleep(POLL_SECONDS / 10)

    # -- both ----------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def _take_part(self, step: int, is_reader: bool) -> bool:
        """Average copies of the weights with the other workers, and return whether none had to be left out."""
        began = time.perf_counter()
        transport = self.requests.transport
        self.requests.answered += 1
        parameters = self._parameters()
        # This launches no kernel, and does not wait for the training stream, which may be waiting for the reader.
        with copying(self._rounds.replica.device):
            own = {index: parameter.detach().to("cpu", copy=True) for index, parameter in enumerate(parameters)}
        present = _checksums(own)
        own |= {
            index: value.clone() for index, value in self._own.items() if present[str(index)] == self._shown[str(index)]
        }
        sums = _checksums(own) if self._own else present
        now = sample(own.values())
        step = self._edits.steps if is_reader else step
        samples = self._edits.samples(now, step)

        answers = transport.gather((list(samples), self._edits.swapped_since(step, now), sums))
        count = min(len(other) for *_, other in answers)  # A worker that is ahead may have further parameters.
        is_private = find_private([[one[:count] for one in other] for other, *_ in answers])
        for _, is_gone, _ in answers:
            is_private |= is_gone[:count]
        shared = [index for index in range(count) if not (is_private[index] or is_ddp_ignored(parameters[index]))]
        differing = [index for index in shared if len({other[str(index)] for *_, other in answers}) > 1]
        # The zeros of a worker that is ahead cannot be compared, because its updates may have replaced them.
        is_ahead = self._edits.steps != step or (self._edits.is_updating and not is_reader)
        comparable = {} if any(transport.gather(is_ahead)) else {index: own[index] for index in differing}
        if (kept := self._masks.compare(transport, comparable, samples)) is None:
            if is_reader:
                script.rendezvous.fail(REFUSAL)
            return False
        average = {index: _widened(own.pop(index)) for index in differing}
        if average:
            copies = {parameters[index]: copy for index, copy in average.items()}
            sent = average_copies_(transport, self._rounds.algorithm, copies)
            self._rounds.algorithm.monitor.report.add_average(sent, time.perf_counter() - began)
        for index, masks in kept.items():
            prune_average_(average[index], masks)

        if self._edits.steps == step and (is_reader or not self._edits.is_updating):
            self._average = average
            self._averaged = {str(index): sums[str(index)] for index in average}
        return bool(samples.are_swapped().any() or not is_private.any())


def _answer_requests(reference: ref[LoneAverage], requests: Requests) -> None:
    """Poll for requests. The thread holds the model only while it answers, so that the script can free it."""
    with _ending(requests):
        while not requests.is_closed and dist.is_initialized():
            if requests.is_pending() and (lone := reference()) is not None:
                lone.answer(requests)
                del lone
            elif reference() is None:
                return
            time.sleep(POLL_SECONDS)


@contextmanager
def _ending(requests: Requests) -> Iterator[None]:
    """Refuse further requests after the block, and let a rank that is waiting for this one fail."""
    with suppress(dist.DistError):  # The store's host has ended.
        try:
            yield
        except PeerLost as error:
            logger.warning("An average for another rank has failed: %s", error)
        finally:
            if requests.make(_CLOSED) is not None:
                requests.transport.has_failed = True
                requests.transport.close()


@at_exit
def _stop_threads() -> None:
    """Wait for the threads, because one that returns from torch during shutdown aborts the process."""
    for requests in list(_threads.values()):
        requests.is_closed = True
    for thread in list(_threads):
        thread.join(STALL_SECONDS)


def _checksums(tensors: dict[int, Tensor]) -> dict[str, int]:
    return checksums({str(index): tensor.detach() for index, tensor in tensors.items()})


def _yes() -> bool:
    return True


def _widened(tensor: Tensor) -> Tensor:
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32)).contiguous()
