"""Asynchronous ISGD, in which workers send m/n blocks of their updates to rank 0 and never wait for each other.

    worker i, at y_i, draws k of m blocks U_i:     v_i = lr m/k g_i(y_i)
    rank 0, as soon as the blocks arrive:          x <- x - w/n (v_i)_{U_i}
    worker i:                                      y_i <- x

This is the asynchronous method of "99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437). The weight w
is 1 except for messages that many others have overtaken (`theory.late_weight`), so a slow worker neither delays the
others nor forces a smaller lr. Together, n messages correspond to one SGD step with this lr on the mean of n gradients.
In theory, lr is tau times `theory.asynchronous_step`.

Rank 0 runs the `Master`, which holds x, applies each worker's blocks as they arrive, and replies to that worker:

    worker -> master    t, the number of messages applied to its parameters;  (v)_U, for the blocks U drawn at t
    master              x <- x - w/n (v)_U,    w = `theory.late_weight` of the number of messages since t
    master -> worker    the number of messages applied to x;  x

The master serves each worker in a separate thread, so no worker waits for another and rank 0 can train as well.

The method is an optimizer rather than a DistributedDataParallel hook, because DDP waits for all workers in every
backward pass and requires identical parameters, which the workers here never have.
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

from decent_opt._private_api import BLOCKS
from decent_opt.communication import Transport, agreement, connect
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.replica.fingerprint import describe
from decent_opt.sparsification import BlockSampler
from decent_opt.theory import late_weight

logger = logging.getLogger(__name__)

HEADER = 8  # size in bytes of the int64 that precedes the values, in both directions
PAUSE = -1  # sent instead of t to signal that the worker has stopped sending


class AsynchronousISGD(torch.optim.Optimizer):
    """SGD in which every worker runs at its own speed.

        optimizer = AsynchronousISGD(model.parameters(), lr=0.1)
        for batch in data:
            model(batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if optimizer.messages >= 10_000:
                break
        optimizer.consensus_()

    Construction and `consensus_` are collective; steps are not. Base the stopping criterion and any learning rate
    schedule on `messages`, which counts the steps of all workers. If every worker took the same number of steps, all
    would wait for the slowest one at the end.

    Every step overwrites the parameters with those from rank 0. If something else has modified them, the next step
    raises an error. Parameters may be loaded, identically on all workers, until rank 0 takes its first step. Buffers,
    such as those of BatchNorm, stay local to each worker. If the workers' data differ, faster workers get more weight,
    so all workers should sample from the same data.

    Args:
        params: As in `torch.optim.SGD`. All parameters are communicated, so pass only those that are trained.
        lr: The step size of a parameter group. It may change at any time.
        tau: The fraction of the blocks that a worker sends, in (0, 1]. Defaults to 1 / n.
        estimator: "unbiased" or "error_feedback". Error feedback omits the factor m/k, keeps the unsent values in a
            residual as large as the parameters, and adds it to the next step. Each worker then has its own state to
            save.
        block: The number of elements per block. It is reduced until there are 4 / tau blocks.
        seed: The seed for drawing blocks.
        timeout: The number of seconds that rank 0 waits for a worker's next step, and a worker waits for a reply.
        process_group: The ranks that take part. Defaults to all ranks.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or differs across ranks.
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
            BLOCKS.check()
            super().__init__(params, {"lr": lr, "messages": 0})
            if estimator not in ("unbiased", "error_feedback"):
                raise ConfigError(f"estimator must be one of unbiased, error_feedback, got {estimator!r}")
            if not isinstance(block, int):
                raise ConfigError(f"block must be a positive integer, got {block!r}")
            if not _is_number(timeout) or timeout <= 0:
                raise ConfigError(f"timeout must be a positive number of seconds, got {timeout!r}")
            share = 1 / self._transport.size if tau is None else tau
            self._numel = sum(parameter.numel() for parameter in self._params)
            self._sampler = BlockSampler.over(self._numel, share, block=block, seed=seed)
            fingerprint.update(describe({str(index): p for index, p in enumerate(self._params)}))
            fingerprint.update(tau=repr(share), estimator=repr(estimator), block=repr(block), seed=repr(seed))
        self._agreed = True
        self.estimator = estimator
        self._dtype = reduce(torch.promote_types, (p.dtype for p in self._params), torch.float32)
        self._master: Master | None = None
        self._broadcast_params()

    @property
    def messages(self) -> int:
        """The number of steps, summed over all workers, that have been applied to the parameters."""
        return int(self.param_groups[0]["messages"])

    @property
    def _params(self) -> list[Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group. This is supported only during construction.

        Raises:
            ConfigError: If the lr or a parameter is invalid, or if the optimizer is already constructed.
        """
        if self._agreed:
            raise ConfigError(
                "Parameter groups cannot be added after construction, when all workers agree on them. Construct a new "
                "optimizer."
            )
        lr = param_group.get("lr", self.defaults["lr"])
        if not _is_number(lr) or lr < 0:
            raise ConfigError(f"lr must be a finite non-negative number, got {lr!r}")
        super().add_param_group(param_group)
        for parameter in self.param_groups[-1]["params"]:
            if not parameter.is_floating_point():
                raise ConfigError(f"params must have floating-point dtypes, got {parameter.dtype}")

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Send this worker's blocks to rank 0 and load the latest parameters.

        If the update is not finite, none of it is sent.

        Returns:
            The result of the closure, which is called once, or None.

        Raises:
            PeerLost: If rank 0 does not reply in time or has lost a worker.
            ConfigError: If the parameters were modified since the last step.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._check_params_unchanged()
        message = message_of(self.messages, self._blocks_to_send())
        if self._transport.rank == 0:
            answer = self._get_master().take(0, message)
            self._transport.post({}, {}, self.messages).wait()  # yield, so that virtual ranks can run
        else:
            answer = torch.empty(HEADER + self._numel * self._dtype.itemsize, dtype=torch.uint8)
            self._transport.post({0: message}, {0: answer}, self.messages).wait()
        messages, x = contents(answer, self._dtype)
        if messages < 0:
            self._raise_peer_lost(lost=-messages)
        self._load_params(messages, x)
        return loss

    @torch.no_grad()
    def consensus_(self) -> None:
        """Wait for all workers, then give them identical parameters that include every step taken.

        This is a collective operation. Afterward, the parameters may be modified or loaded, identically on all workers,
        and the next step continues from the new values.
        """
        self._check_params_unchanged()
        if self._transport.rank > 0:
            padding = torch.zeros(self._sampler.max_message_numel(0, 1), dtype=self._dtype)
            self._transport.post({0: message_of(PAUSE, padding)}, {}, self.messages).wait()
        master = self._get_master() if self._transport.rank == 0 else None
        self._transport.gather("all pause")  # meanwhile, rank 0's threads serve the workers that are still training
        if master is not None:
            if lost := master.finish():
                self._raise_peer_lost(lost)
            self._load_params(master.messages, master.x)
            self._master = None
        self._broadcast_params()

    def _broadcast_params(self) -> None:
        """Broadcast the parameters and the message count of rank 0."""
        self._transport.broadcast_([parameter.detach() for parameter in self._params])
        self.param_groups[0]["messages"] = self._transport.gather(self.messages)[0]
        self._x: Tensor | None = None  # the parameters most recently received from rank 0

    def _get_master(self) -> Master:
        """Return the master of rank 0, starting it on first use so that parameters can be loaded until then."""
        if self._master is None:
            self._master = Master(self._transport, self._sampler, _flatten(self._params, self._dtype), self.messages)
        return self._master

    def _blocks_to_send(self) -> Tensor:
        """Return this worker's update (v)_U, with the drawn blocks packed consecutively."""
        feedback = self.estimator == "error_feedback"
        scale = 1.0 if feedback else self._sampler.scale
        steps = [
            torch.zeros_like(p) if p.grad is None else p.grad.to_dense() * (scale * float(group["lr"]))
            for group in self.param_groups
            for p in group["params"]
        ]
        v = _flatten(steps, self._dtype)
        if not v.isfinite().all():
            logger.warning("rank %d: the gradient is not finite and is not sent", self._transport.rank)
            v.zero_()
        if feedback:
            v += _flatten([self.state[p].get("residual", torch.zeros_like(p)) for p in self._params], self._dtype)
        blocks = self._sampler.blocks
        chosen = self._sampler.chosen(self.messages, self._transport.rank)
        values = v.new_empty(blocks.room(chosen))
        blocks.pack(v, chosen, values)
        if feedback:
            blocks.add_(v, chosen, values, -1.0)
            for p, residual_part in self._unflatten(v):
                self.state[p]["residual"] = residual_part.to(p.device)
        return values

    def _load_params(self, messages: int, x: Tensor) -> None:
        """Load the parameters and the message count that rank 0 has sent."""
        for parameter, new in self._unflatten(x):
            parameter.copy_(new)
        self.param_groups[0]["messages"] = messages
        self._x = x
        self._versions = [parameter._version for parameter in self._params]

    def _check_params_unchanged(self) -> None:
        """Raise if the parameters were modified since the last step, because the change would be silently lost."""
        if self._x is None or self._versions == [parameter._version for parameter in self._params]:
            return
        for index, (parameter, known) in enumerate(self._unflatten(self._x)):
            if not torch.equal(parameter.cpu(), known.to(parameter.dtype)):
                raise ConfigError(
                    f"Parameter {index} was modified since the last step, but each step overwrites it with rank 0's "
                    "value. Call consensus_() on all workers first, then modify it on all of them."
                )

    def _unflatten(self, vector: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Pair each parameter with its slice of a flat vector of shape (d,), viewed in the parameter's shape."""
        parts = vector.split([parameter.numel() for parameter in self._params])
        return ((parameter, part.view(parameter.shape)) for parameter, part in zip(self._params, parts, strict=True))

    def _raise_peer_lost(self, lost: int) -> NoReturn:
        failure = self._master.failure if self._master is not None else None
        rank = self._transport.rank
        raise PeerLost(f"rank {rank}: rank 0 has lost rank {lost}", rank=lost, round=self.messages) from failure


def message_of(number: int, values: Tensor) -> Tensor:
    """Encode a header number and a tensor of values as a byte message."""
    message = torch.empty(HEADER + values.nbytes, dtype=torch.uint8)
    message[:HEADER].view(torch.int64).fill_(number)
    message[HEADER:].view(values.dtype).copy_(values)
    return message


def contents(message: Tensor, dtype: torch.dtype) -> tuple[int, Tensor]:
    """Decode a byte message into its header number and its values."""
    return int(message[:HEADER].view(torch.int64)), message[HEADER:].view(dtype)


class Master:
    """Server on rank 0 that applies the other workers' updates, from construction until each of them pauses.

    Args:
        transport: The transport of rank 0.
        sampler: The sampler that determines the blocks of all workers.
        x: The initial parameters, a CPU tensor of shape (d,). It is updated in place.
        messages: The number of messages already applied to x.

    Attributes:
        failure: The exception that caused the first loss of a worker, if any.
    """

    def __init__(self, transport: Transport, sampler: BlockSampler, x: Tensor, messages: int) -> None:
        self.transport = transport
        self.sampler = sampler
        self.x = x
        self.messages = messages
        self.failure: Exception | None = None
        self._lost = 0
        self._lock = threading.Lock()
        others = range(1, transport.size)
        self._threads = [threading.Thread(target=self._serve, args=(worker,), daemon=True) for worker in others]
        for thread in self._threads:
            thread.start()

    def take(self, worker: int, message: Tensor) -> Tensor:
        """Apply a worker's blocks to x and return the reply.

        Once worker k is lost, the header of every reply is -k, which makes all other workers stop.
        """
        t, values = contents(message, self.x.dtype)
        blocks = self.sampler.blocks
        chosen = self.sampler.chosen(t, worker)
        with self._lock:
            if self._lost:
                return message_of(-self._lost, self.x)
            w = late_weight(self.transport.size, self.sampler.kept / blocks.count, self.messages - t)
            blocks.add_(self.x, chosen, values, -w / self.transport.size)
            self.messages += 1
            return message_of(self.messages, self.x)

    def finish(self) -> int:
        """Join the serving threads and return the rank of a lost worker, or 0 if none was lost.

        Call this once all other workers have paused.
        """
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
        except Exception as error:  # reported later, in rank 0's training thread
            with self._lock:
                if not self._lost:
                    self._lost = worker
                    self.failure = error


def _flatten(tensors: Iterable[Tensor], dtype: torch.dtype) -> Tensor:
    """Concatenate tensors into one flat CPU tensor."""
    return torch.cat([tensor.detach().reshape(-1).to("cpu", dtype) for tensor in tensors])


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float, Tensor)) and not isinstance(value, bool) and isfinite(value)
