"""What `Decentralized` needs from the object behind `optimizer.rounds`: a `Worker` or an `AllReduceWorker`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch
import torch.distributed as dist

from decent_opt.communication import DistributedTransport, Transport, time_limit
from decent_opt.config import DecentConfig
from decent_opt.local_steps.peer_loss import ElasticGroup
from decent_opt.local_steps.state.sharding import ShardedState
from decent_opt.replica.optimizer_step import Closure, Scaling, Wrapper


class BaseWorker(Protocol):
    """The interface that both workers share. `Worker` documents its members."""

    sharded_state: ShardedState | None
    elastic: ElasticGroup | None

    @property
    def config(self) -> DecentConfig: ...
    @property
    def transport(self) -> Transport: ...
    @property
    def transports(self) -> list[Transport]: ...
    @property
    def copies(self) -> Transport | None: ...
    @property
    def alone(self) -> bool: ...
    @property
    def bucket_bytes(self) -> int: ...

    def run_step(self, wrapper: Wrapper, scaling: Scaling, closure: Closure | None) -> Any: ...
    def skip_step(self, wrapper: Wrapper) -> None: ...
    def join(self, wrappers: Sequence[Wrapper]) -> AbstractContextManager[None]: ...
    def clip_grad_norm_(self, parameters: Any, *args: Any, **kwargs: Any) -> torch.Tensor: ...
    def admit(self, group: dict[str, Any]) -> None: ...
    def consensus_(self) -> None: ...
    def averaged(self) -> AbstractContextManager[None]: ...
    def consensus_distance(self) -> float: ...
    def follow_moves(self) -> None: ...
    def finish_round(self) -> None: ...
    def flush_state(self) -> None: ...
    def enter_loaded(self) -> None: ...
    def stop(self) -> None: ...
    def close(self) -> None: ...


def wait_as_long_as(process_group: dist.ProcessGroup | None, rounds: BaseWorker) -> None:
    """Apply the timeout of a framework's process group to a worker, unless the user set `timeout`.

    The Trainer, Accelerate and DeepSpeed configure that group from `ddp_timeout`, `InitProcessGroupKwargs` and
    `DEEPSPEED_TIMEOUT`. With `on_peer_loss="continue"` the worker keeps its own timeout, because it determines when
    the remaining workers continue without a peer.

    Args:
        process_group: the framework's process group, or None for the default group.
        rounds: the worker whose transports get the timeout.
    """
    config = rounds.config
    if config.timeout is not None or config.on_peer_loss == "continue":
        return
    for transport in rounds.transports:
        if isinstance(transport, DistributedTransport) and (limit := time_limit(process_group)) is not None:
            transport.wait_up_to(limit)
