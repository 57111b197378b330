"""Asynchronous ISGD: workers send m/n blocks of their steps to rank 0 and go on from its x; nobody waits for another.

    worker i, at y_i, draws k of m blocks U_i:     v_i = lr m/k g_i(y_i)
    rank 0, as soon as they are there:             x <- x - w/n (v_i)_{U_i}
    worker i:                                      y_i <- x

The asynchronous method of "99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437). w is 1 but for
messages that many others have overtaken (`theory.late_weight`), so a slow worker costs the others neither time nor a
smaller lr. n messages are worth one step of SGD with this lr and the mean of n gradients: in theory, lr is tau times
`theory.asynchronous_step`.

It is an optimizer, and no hook of DistributedDataParallel: that waits for all workers in every backward pass, and wants
them to have the same parameters, which here they never have.

The master of asynchronous ISGD: rank 0 holds x, takes every worker's blocks as they come, and answers that worker.

    worker -> master    t, how many messages its parameters hold;  (v)_U, U the blocks that it draws in step t
    master              x <- x - w/n (v)_U,    w = `theory.late_weight` of the messages since t
    master -> worker    how many messages x holds;  x

For each worker there is a thread that waits for its messages alone. So no worker waits for another, and the master may
train as well.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import reduce
from math import isfinite
from typing import Any, Literal, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decent_opt.communication import Transport, agreement, connect
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.sparsification import BlockSampler
from decent_opt.state.replica import describe
from decent_opt.theory import late_weight

logger = logging.getLogger(__name__)


class AsynchronousISGD(torch.optim.Optimizer):
    """SGD in which every worker goes at its own speed. Construction and `consensus_` are collective, steps are not.

        optimizer = AsynchronousISGD(model.parameters(), lr=0.1)
        for batch in data:
            model(batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if optimizer.messages >= 10_000:
                break
        optimizer.consensus_()

    End by `messages`, which counts the steps of all workers: if each took as many, all would wait for the slowest in
    the end. For the same reason let a schedule of lr go by `messages`.

    Parameters come from rank 0 with every step; if something else has changed them, the next step refuses it. Until
    rank 0's first step they may be loaded, on all workers alike. Buffers, such as those of BatchNorm, stay each
    worker's own. Where workers have data of their own that differ, the fast ones count for more: let all draw from the
    same data.

    Args:
        params: as in `torch.optim.SGD`. All of them travel, so give only those that are trained.
        lr: the step size of a group, which may change at any time.
        tau: share of the blocks that a worker sends, in (0, 1]; None: 1 / n.
        estimator: "unbiased"; or "error_feedback": the factor m/k is left out, and what is not sent is kept, in one
            copy of the parameters, and added to the next step. Then each worker has a state of its own to save.
        block: elements of a block, which shrinks until there are 4 / tau of them.
        seed: of the draws.
        timeout: seconds that rank 0 waits for a worker's next step, and a worker for an answer.
        process_group: its members take part; None: all.

    Raises:
        ConfigError, Disagreement: an option that is not allowed, or that others have not; on every rank.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        *,
        tau: float | None = None,
        estimator: Literal["unbiased", "error_feedback"] = "unbiased",
        block: int = 1024,
        seed: int = 0,
        timeout: float = 300.0,
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        self._transport = connect(process_group, timeout)
        self._agreed = False
        with agreement(self._transport) as fingerprint:
            super().__init__(params, {"lr": lr, "messages": 0})
            if estimator not in ("unbiased", "error_feedback"):
                raise ConfigError(f"estimator: allowed are unbiased, error_feedback, got {estimator!r}")
            if not isinstance(block, int):
                raise ConfigError(f"block: must be a positive whole number of elements, got {block!r}")
            if not _is_number(timeout) or timeout <= 0:
                raise ConfigError(f"timeout: must be a number of seconds above 0, got {timeout!r}")
            share = 1 / self._transport.size if tau is None else tau
            self._numel = sum(parameter.numel() for parameter in self._params)
            self._sampler = BlockSampler.over(self._numel, share, block=block, seed=seed)
            fingerprint.update(describe({str(place): p for place, p in enumerate(self._params)}))
            fingerprint.update(tau=repr(share), estimator=repr(estimator), block=repr(block), seed=repr(seed))
        self._agreed, self.estimator = True, estimator
        self._dtype = reduce(torch.promote_types, (p.dtype for p in self._params), torch.float32)
        self._master: Master | None = None
        self._share()

    @property
    def messages(self) -> int:
        """How many steps, of all workers together, the parameters hold."""
        return int(self.param_groups[0]["messages"])

    @property
    def _params(self) -> list[Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group, as in torch, but only while the optimizer is made.

        Raises:
            ConfigError: an lr or a parameter that is not allowed, or the optimizer is made already.
        """
        if self._agreed:
            raise ConfigError("params: all workers agreed on them when the optimizer was made; make a new one")
        lr = param_group.get("lr", self.defaults["lr"])
        if not _is_number(lr) or lr < 0:
            raise ConfigError(f"lr: must be a finite number from 0 on, got {lr!r}")
        super().add_param_group(param_group)
        for parameter in self.param_groups[-1]["params"]:
            if not parameter.is_floating_point():
                raise ConfigError(f"params: must be of floating-point dtypes, got {parameter.dtype}")

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Send this worker's blocks and take the newest parameters; returns what the closure returns, called once.

        Of a step that is not finite nothing is sent.

        Raises:
            PeerLost: rank 0 does not answer in time, or has lost a worker.
            ConfigError: parameters were changed since the last step.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._check_untouched()
        message = message_of(self.messages, self._blocks_to_send())
        if self._transport.rank == 0:
            answer = self._serving().take(0, message)
            self._transport.post({}, {}, self.messages).wait()  # so that virtual ranks get their turns
        else:
            answer = torch.empty(HEADER + self._numel * self._dtype.itemsize, dtype=torch.uint8)
            self._transport.post({0: message}, {0: answer}, self.messages).wait()
        messages, x = contents(answer, self._dtype)
        if messages < 0:
            self._stop(lost=-messages)
        self._take_over(messages, x)
        return loss

    @torch.no_grad()
    def consensus_(self) -> None:
        """Wait until every worker calls this; then all have the same parameters, with all steps in them. Collective.

        Afterwards parameters may be changed, on all workers alike, or loaded; the next step goes on from there.
        """
        self._check_untouched()
        if self._transport.rank > 0:
            silence = torch.zeros(self._sampler.max_message_numel(0, 1), dtype=self._dtype)
            self._transport.post({0: message_of(PAUSE, silence)}, {}, self.messages).wait()
        master = self._serving() if self._transport.rank == 0 else None
        self._transport.gather("all pause")  # rank 0's threads serve those who do not yet
        if master is not None:
            if lost := master.finish():
                self._stop(lost)
            self._take_over(master.messages, master.x)
            self._master = None
        self._share()

    def _share(self) -> None:
        """All take rank 0's parameters."""
        self._transport.broadcast_([parameter.detach() for parameter in self._params])
        self.param_groups[0]["messages"] = self._transport.gather(self.messages)[0]
        self._x: Tensor | None = None  # what rank 0 has sent last

    def _serving(self) -> Master:
        """Rank 0's master. It begins with the first step, so that parameters may be loaded until then."""
        if self._master is None:
            self._master = Master(self._transport, self._sampler, _flat(self._params, self._dtype), self.messages)
        return self._master

    def _blocks_to_send(self) -> Tensor:
        """(v)_U of this worker: one block after the other."""
        feedback = self.estimator == "error_feedback"
        scale = 1.0 if feedback else self._sampler.scale
        steps = [
            torch.zeros_like(p) if p.grad is None else p.grad.to_dense() * (scale * float(group["lr"]))
            for group in self.param_groups
            for p in group["params"]
        ]
        v = _flat(steps, self._dtype)
        if not v.isfinite().all():
            logger.warning("rank %d: its gradient is not finite; nothing of it is sent", self._transport.rank)
            v.zero_()
        if feedback:
            v += _flat([self.state[p].get("residual", torch.zeros_like(p)) for p in self._params], self._dtype)
        blocks, chosen = self._sampler.blocks, self._sampler.chosen(self.messages, self._transport.rank)
        values = v.new_empty(blocks.room(chosen))
        blocks.pack(v, chosen, values)
        if feedback:
            blocks.add_(v, chosen, values, -1.0)
            for p, rest in self._pieces(v):
                self.state[p]["residual"] = rest.to(p.device)
        return values

    def _take_over(self, messages: int, x: Tensor) -> None:
        """Go on from what rank 0 has sent."""
        for parameter, new in self._pieces(x):
            parameter.copy_(new)
        self.param_groups[0]["messages"], self._x = messages, x
        self._versions = [parameter._version for parameter in self._params]

    def _check_untouched(self) -> None:
        """Changes that others make to parameters would be lost in silence."""
        if self._x is None or self._versions == [parameter._version for parameter in self._params]:
            return
        for place, (parameter, known) in enumerate(self._pieces(self._x)):
            if not torch.equal(parameter.cpu(), known.to(parameter.dtype)):
                raise ConfigError(
                    f"params: number {place} was changed since the last step, but parameters come from rank 0; "
                    "call consensus_() on all workers first, and change it on all of them"
                )

    def _pieces(self, vector: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Every parameter with its part of a vector (d,), in its shape."""
        parts = vector.split([parameter.numel() for parameter in self._params])
        return ((parameter, part.view(parameter.shape)) for parameter, part in zip(self._params, parts, strict=True))

    def _stop(self, lost: int) -> NoReturn:
        failure = self._master.failure if self._master is not None else None
        rank = self._transport.rank
        raise PeerLost(f"rank {rank}: rank 0 has lost rank {lost}", rank=lost, round=self.messages) from failure


def _flat(tensors: Iterable[Tensor], dtype: torch.dtype) -> Tensor:
    """One after the other, in host memory."""
    return torch.cat([tensor.detach().reshape(-1).to("cpu", dtype) for tensor in tensors])


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float, Tensor)) and not isinstance(value, bool) and isfinite(value)


HEADER = 8  # bytes before the values, in both directions: a number as int64
PAUSE = -1  # in place of t: this worker sends no more


def message_of(number: int, values: Tensor) -> Tensor:
    """The bytes of a message."""
    message = torch.empty(HEADER + values.nbytes, dtype=torch.uint8)
    message[:HEADER].view(torch.int64).fill_(number)
    message[HEADER:].view(values.dtype).copy_(values)
    return message


def contents(message: Tensor, dtype: torch.dtype) -> tuple[int, Tensor]:
    """The number and the values of a message."""
    return int(message[:HEADER].view(torch.int64)), message[HEADER:].view(dtype)


class Master:
    """Serves the others from its construction on, until each of them pauses.

    Args:
        transport: of rank 0.
        sampler: of all workers' draws.
        x: the start (d,), on the CPU; it is changed in place.
        messages: how many x holds already.

    Attributes:
        failure: what went wrong with the first worker that was lost.
    """

    def __init__(self, transport: Transport, sampler: BlockSampler, x: Tensor, messages: int) -> None:
        self.transport, self.sampler, self.x, self.messages = transport, sampler, x, messages
        self.failure: Exception | None = None
        self._lost = 0
        self._lock = threading.Lock()
        others = range(1, transport.size)
        self._threads = [threading.Thread(target=self._serve, args=(worker,), daemon=True) for worker in others]
        for thread in self._threads:
            thread.start()

    def take(self, worker: int, message: Tensor) -> Tensor:
        """Take a worker's blocks into x; return the answer. Its number is -k once worker k is lost: all others stop."""
        t, values = contents(message, self.x.dtype)
        blocks, chosen = self.sampler.blocks, self.sampler.chosen(t, worker)
        with self._lock:
            if self._lost:
                return message_of(-self._lost, self.x)
            w = late_weight(self.transport.size, self.sampler.kept / blocks.count, self.messages - t)
            blocks.add_(self.x, chosen, values, -w / self.transport.size)
            self.messages += 1
            return message_of(self.messages, self.x)

    def finish(self) -> int:
        """To be called when all others pause: return 0, or the number of a worker that was lost."""
        for thread in self._threads:
            thread.join()
        return self._lost

    def _serve(self, worker: int) -> None:
        message = torch.empty(HEADER + self.sampler.max_message_numel(0, 1) * self.x.itemsize, dtype=torch.uint8)
        try:
            while True:
                self.transport.post({}, {worker: message}, self.messages).wait()
                if contents(message, self.x.dtype)[0] == PAUSE:
                    break
                self.transport.post({worker: self.take(worker, message)}, {}, self.messages).wait()
        except Exception as error:  # it is raised where rank 0 trains
            with self._lock:
                if not self._lost:
                    self._lost, self.failure = worker, error
