"""Support for `host_size` when a framework or an unmodified script creates the DDP model.

The ranks are grouped into hosts, and each host acts as one worker. A DistributedDataParallel model that was created for
all ranks is changed to average gradients only within its host.
"""

from __future__ import annotations

import logging
from functools import cache, partial
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._private_api import DDP_HOSTS
from decent_opt.checkpoint.layout import bare
from decent_opt.communication import Hosts, Transport, agreement
from decent_opt.communication.distributed import time_limit
from decent_opt.communication.hosts import find_hosts, groups_of
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.distributed import connected
from decent_opt.state.checksums import checksums
from decent_opt.state.ddp_ignored import ddp_ignored_tensors
from decent_opt.state.sharding import needs_closure
from decent_opt.worker.default_hosts import EVERY, FIRST_STEPS, JOIN
from decent_opt.worker.local_step import is_state_probe
from decent_opt.worker.worker import Worker

logger = logging.getLogger(__name__)

# Host groups are cached per world group. Cross-validation and hyperparameter searches create many trainers, and each
# process group holds threads and file descriptors.
_groups: WeakKeyDictionary[Any, dict[str, Hosts]] = WeakKeyDictionary()


def choose_hosts(model: nn.Module, optimizer: Optimizer, size: int | str | None) -> tuple[Hosts | None, dict[str, Any]]:
    """Group the ranks into hosts of the requested size. This is a collective if hosts are requested.

    Returns:
        The hosts, or None if each rank is its own worker, and additional options for the `Worker`.

    Raises:
        ConfigError, Disagreement: On every rank, if this `host_size` is not supported or differs between ranks.
    """
    if size in (None, 1) or not dist.is_initialized():
        return None, {}
    # A rank that did not set the option answers from its worker's handshake, which does not use the control transport.
    with connected(cpu_only=True) as world:
        with agreement(world) as fingerprint:
            fingerprint["host_size"] = repr(size)
        hosts, obstacle = _survey(world, model, optimizer, size)
    if len(hosts) == dist.get_world_size():
        return None, {"host_size": 1}
    if obstacle is not None:
        refuse(size, obstacle)
    cached = _groups.setdefault(dist.group.WORLD, {})
    if repr(hosts) not in cached:
        cached[repr(hosts)] = groups_of(hosts, time_limit())
    return cached[repr(hosts)], {}


def suggest_hosts(model: nn.Module, rounds: Worker) -> None:
    """Log on rank 0 what `host_size="auto"` would save, if it is unset and usable. This is a collective."""
    config = rounds.config
    transport = rounds.transport
    needs_ranks = config.overlap_steps or config.on_peer_loss == "continue" or config.message_path == "device"
    if config.host_size is None and not needs_ranks and dist.is_initialized():
        hosts, obstacle = _survey(transport, model, rounds.optimizer, "auto")
        if obstacle is None and len(hosts[0]) > 1 and transport.rank == 0:
            _suggest(len(hosts[0]))


def refuse(size: object, obstacle: str) -> NoReturn:
    """Raise a `ConfigError` that explains why hosts cannot act as workers."""
    raise ConfigError(f"host_size must be None or 1 when {obstacle}, got {size!r}.")


def average_inside(ddp: DistributedDataParallel, intra_node: dist.ProcessGroup) -> None:
    """Make DDP average gradients only within the host. Call this between two steps.

    Buffers are synchronized in the rounds instead of by DDP, so a single rank can still run evaluation alone.
    """
    # Change only the group of DDP's `Reducer`: a DDP model with a non-default process group cannot be copied.
    ddp.reducer._update_process_group(intra_node)
    ddp.broadcast_buffers = False


def settle_buckets(ddp: Any) -> None:
    """Make DDP rebuild its buckets now, with a backward pass of zeros. This is a collective within the host.

    DDP would otherwise rebuild them after its first step. The first step of a resumed run would then sum three or more
    gradients in a different order than an uninterrupted run.
    """
    if ddp.find_unused_parameters or ddp.static_graph:
        return  # The former never rebuilds its buckets, and the latter would record this pass as the graph.
    parameters = [p for p in ddp.parameters() if p.requires_grad]
    gradients = [p.grad for p in parameters]
    ddp.reducer.prepare_for_backward([])
    for parameter in reversed(parameters):
        parameter.grad = None
        parameter.backward(torch.zeros_like(parameter))
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    ddp.reducer._rebuild_buckets()


class DriftGuard:
    """Raises an error on every rank if parameters or gradients differ within any host. It also rejects DDP's `join`.

    The ranks compare checksums before each of the first few steps, and again whenever a parameter becomes trainable,
    because DDP averages only the parameters that were trainable when it was created. Later checks are infrequent, since
    each one waits for the accelerator and for all hosts.
    """

    def __init__(self, ddp: DistributedDataParallel, rounds: Worker) -> None:
        self._ddp = ddp
        self._rounds = rounds
        self._seen = set[int]()
        self._steps = 0
        ddp.join_hook = partial(_refuse_join, rounds.config.host_size)  # type: ignore[method-assign]

    @untraced
    def before_step(self) -> None:
        """Compare checksums within each host if a check is due.

        This is a collective, except in a step that only initializes the optimizer's state.
        """
        if is_state_probe(self._rounds.optimizer, None):
            return
        trained = {name: p for name, p in self._ddp.module.named_parameters() if p.requires_grad}
        self._steps = self._steps + 1 if self._seen.issuperset(map(id, trained.values())) else 0
        self._seen.update(map(id, trained.values()))
        if self._steps >= FIRST_STEPS and self._steps % EVERY:
            return
        self._ddp.reducer._check_reducer_finalized()  # DDP's own error about unused parameters is more informative.
        trained |= {f"the gradient of {name}": p.grad for name, p in trained.items() if p.grad is not None}
        local_checksums = checksums({name: tensor.detach() for name, tensor in trained.items()})
        inter_node, intra_node = self._rounds.transports
        first, *others = intra_node.gather(local_checksums)
        mismatches = (name for other in others for name in first | other if first.get(name) != other.get(name))
        for name in filter(None, inter_node.gather(next(mismatches, None))):
            causes = "unfrozen after DDP was created, computed outside DDP, or modified or loaded per rank"
            refuse(self._rounds.config.host_size, f"the ranks of a host differ in {name} ({causes})")


def _refuse_join(size: object, **_: object) -> None:
    refuse(size, JOIN)


@cache  # Log only once, even if a script creates many optimizers.
def _suggest(ranks: int) -> None:
    logger.warning(
        'host_size="auto" would send %d times fewer bytes over each host\'s link. Set host_size=1 to silence this.',
        ranks,
    )


def _survey(
    world: Transport, model: nn.Module, base: Optimizer, size: int | str | None
) -> tuple[list[list[int]], str | None]:
    """Return the ranks of each host, and any rank's reason why hosts cannot act as workers, or None."""
    hosts = find_hosts(world, size)
    obstacles = world.gather(_obstacle(model, base))
    if len(hosts) == 1:
        return hosts, "all ranks would form a single worker"
    counts = [len(ranks) for ranks in hosts]
    if len(set(counts)) > 1:
        return hosts, f"the hosts have different numbers of ranks, {counts}"
    return hosts, next(filter(None, obstacles), None)


def _obstacle(model: nn.Module, optimizer: Optimizer) -> str | None:
    """Return the reason why this rank's model or optimizer does not support hosts, or None."""
    if isinstance(ddp := getattr(model, "_orig_mod", model), DistributedDataParallel):
        try:
            DDP_HOSTS.check(ddp)
        except ConfigError:  # Runs without `host_size` get here too, to find out whether to suggest it.
            return f"torch {torch.__version__} lacks the private APIs of DDP that it needs"
        if ddp.process_group.size() != dist.get_world_size():
            return "DDP has a process group of its own"
        if ddp._join_config.enable:
            return JOIN
    if ddp_ignored_tensors(bare(model)):
        return "each rank has parameters or buffers that DDP ignores"
    if needs_closure(optimizer):
        return f"{type(optimizer).__name__} uses each rank's local loss in its step"
    if any(isinstance(part, (nn.Embedding, nn.EmbeddingBag)) and part.sparse for part in model.modules()):
        return "the model has sparse gradients"
    return None
