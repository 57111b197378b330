"""Make each host one worker, so that it sends one model's messages however many GPUs it has.

The presets `cpd` and `onebit` do that by default, and `host_size` and `hosts=` ask for it. The ranks of a host average
their gradients (`host_gradients.py`), and take the same steps. If something prevents that, or they diverge anyway, the
default continues with one worker per rank, and a run that has asked for hosts raises an error.
"""

from __future__ import annotations

import logging
from functools import cache
from statistics import fmean
from typing import Any, NoReturn, cast

import torch
import torch.distributed as dist
from torch.nn.utils import get_total_norm

from decent_opt.communication import DistributedTransport, Transport, agreement
from decent_opt.communication.host_transports import connect_hosts
from decent_opt.communication.hosts import find_hosts
from decent_opt.config import DecentConfig
from decent_opt.config.presets import CPD_PRESETS
from decent_opt.errors import ConfigError
from decent_opt.local_steps.host_gradients import HostGradients
from decent_opt.local_steps.state.param_groups import AUTO, MATRIX, PER_RANK, STEP
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.checksums import checksums
from decent_opt.replica.collectives import average_, broadcast_
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.initial_sync import parameters_of
from decent_opt.replica.optimizer_step import Closure, Scaling, needs_closure
from decent_opt.replica.transports import Transports
from decent_opt.topology import make_topology

logger = logging.getLogger(__name__)

JOIN = "join() lets ranks take different numbers of steps"
_LOCAL_LOSS = "the optimizer uses each rank's local loss in its step"
FIRST_STEPS = 3  # Ranks are compared in several initial steps, because runs often start with a learning rate of 0.
EVERY = 100  # Steps between later comparisons, each of which waits for the accelerator and for all hosts.


class HostWorkers:
    """Chooses between one worker per rank and one per host, and keeps the ranks of a host identical.

    Construction is collective if the options have a `host_size`.

    Args:
        config: The options, or None if they are invalid.
        given: The transports that the worker was given.

    Attributes:
        transports: Those in force.
        is_possible: Whether the options and the entry point leave the choice to the method.
        gradients: Averages the gradients of this host's ranks. None until a worker has several.

    Raises:
        ConfigError, Disagreement: On every rank, if `host_size` is not supported or differs between ranks.
    """

    def __init__(
        self, replica: Replica, model: torch.nn.Module | None, config: DecentConfig | None, given: Transports
    ) -> None:
        self._replica = replica
        self._model = model
        self._given = given
        self._world = cast(DistributedTransport, given.inter_node)
        self._size = None if config is None else config.host_size
        self._grouped: Transports | None = None
        self._checked_step = -1
        self._steps = 0
        self._is_resumed = False
        self.gradients: HostGradients | None = None
        can_group = (
            given.intra_node is None
            and isinstance(replica.optimizer, torch.optim.Optimizer)  # DeepSpeed steps its optimizer itself.
            and isinstance(given.inter_node, DistributedTransport)
            and dist.is_initialized()
            and given.inter_node.size == dist.get_world_size()
        )
        self.is_possible = can_group and self._size is None and self._world.size > 2
        copies = cast(Transport, given.intra_node).size if given.have_copies else 1
        is_settled = self._size == "auto" and (copies > 1 or self._world.size == 1)
        if self._size not in (None, copies) and not (is_settled or given.is_sharded_over(self._size)):
            with agreement(self._world) as fingerprint:  # A rank without the option answers from its handshake.
                fingerprint["host_size"] = repr(self._size)
                if not can_group:
                    raise ConfigError(
                        f"host_size must be None or {copies} here, got {self._size!r}. It applies to a torch optimizer "
                        "on all ranks of torch.distributed, without sharding or hosts=."
                    )
            self._group_as_asked()
        self.transports = self._grouped or given
        if config is not None and config.shard_state and self.is_active and self.transports.senders > 1:
            self.transports = self.transports._replace(shard_state=True)

    @property
    def is_active(self) -> bool:
        """Whether the workers are hosts whose ranks hold copies of one replica."""
        return self.transports.have_copies

    @property
    def is_grouped(self) -> bool:
        """Whether this object has grouped the ranks, and not the script."""
        return self._grouped is not None

    @property
    def _across(self) -> Transport:
        return self.transports.inter_node

    @property
    def _inside(self) -> Transport:
        return cast(Transport, self.transports.intra_node)

    @property
    def connections(self) -> list[Transport]:
        """The transports of both groupings, if there are two, and that of the gradients."""
        both: list[Any] = [] if self._grouped is None else [self._world, *self._grouped[:2]]
        return both if self.gradients is None else [*both, self.gradients.transport]

    def choose(self, config: DecentConfig, current: Transports) -> Transports:
        """Return the transports for a new or loaded state of this method. Collective."""
        group = self._replica.optimizer.param_groups[0]
        self._checked_step = -1
        self._steps = 0
        self._is_resumed = bool(group.get(STEP))
        self.transports = current
        is_wanted = config.algorithm in CPD_PRESETS and PER_RANK not in group
        if self.is_possible and is_wanted and self._grouped is None:
            self._group_by_default(config)
        if self.is_possible and self._grouped is not None:
            for transport in self.connections:
                cast(DistributedTransport, transport).wait_up_to(cast(DistributedTransport, current.inter_node).timeout)
            self.transports = self._grouped if is_wanted else self._given
        if not self.is_active:
            self.release()
        elif isinstance(self._inside, DistributedTransport) and self._inside.size > 1:
            self.gradients = self.gradients or HostGradients(self._inside, self._model, self._replica.device)
            self.gradients.watch(parameters_of(self._replica.optimizer))
            self.gradients.scales_may_differ = True  # The script may load its own with this state.
        return self.transports

    def release(self) -> None:
        """Stop averaging gradients."""
        if self.gradients is not None:
            self.gradients.release()

    def suggest(self, config: DecentConfig) -> None:
        """Say on rank 0 what `host_size="auto"` would save, if it is unset and usable. Collective."""
        if self.is_possible and self._grouped is None and not config.overlap_steps:
            hosts = find_hosts(self._world)
            if 1 < len(hosts) < self._world.size and not self._obstacle(config, hosts) and self._world.rank == 0:
                _suggest(max(map(len, hosts)))

    def give_up(self, obstacle: str) -> None:
        """Make `choose` select one worker per rank from now on, also after a resume. Raises if hosts were asked for."""
        if not self.is_possible:
            self._refuse(obstacle)
        for group in self._replica.optimizer.param_groups:
            group[PER_RANK] = obstacle
        self._note(obstacle)

    def average_gradients(
        self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None
    ) -> Closure | None:
        """Complete the average of the gradients that an optimizer is about to use, now or in the returned closure."""
        gradients = self.gradients
        if gradients is None or not self.is_active:
            return closure

        def complete(scaling: Scaling) -> None:
            gradients.complete_(list(filter(self._replica.is_stepped, dict.fromkeys(parameters_of(base)))), scaling)
            gradients.watch(parameters_of(self._replica.optimizer))

        if closure is None:
            complete(scaling)
            return None

        def compute_and_average() -> Any:
            loss = closure()
            if self.is_active:
                complete(Scaling(None, None))
            return loss

        return compute_and_average

    def is_check_due(self) -> bool:
        """Return whether `find_obstacle` should precede this update. Only a step's first optimizer gets True."""
        step = self._replica.optimizer.param_groups[0][STEP]
        if step == self._checked_step:
            return False
        self._checked_step = step
        self._steps += 1
        return self._steps <= FIRST_STEPS or step % EVERY == 0

    @torch.no_grad()
    def merge_resumed_(self, bucket_bytes: int) -> bool:
        """Make each host one worker if its ranks have resumed from several, and return whether any has. Collective.

        They average their parameters, and take the first rank's optimizer state, since only Adam's is understood.
        """
        if not self._is_resumed:
            return False
        self._is_resumed = False
        across, inside = self._across, self._inside
        optimizer = self._replica.optimizer
        parameters = self._replica.parameters()
        entries = ((name, optimizer.state.get(p, {})) for name, p in parameters.items())
        state = {f"{name}:{key}": value for name, one in entries for key, value in sorted(one.items())}
        tensors = {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}
        first, *others = inside.gather(checksums(tensors))
        if not any(across.gather(any(other != first for other in others))):
            return False
        average_(inside, list(self._replica.stepped().values()), bucket_bytes)
        if all(other.keys() == first.keys() for other in others):  # Otherwise the next comparison ends the grouping.
            merge_adam_moments_(inside, [optimizer.state.get(p, {}) for p in parameters.values()], bucket_bytes)
            broadcast_(inside, list(tensors.values()), bucket_bytes)
        observed = inside.gather([group.get(AUTO) for group in optimizer.param_groups])[0]
        for group, entry in zip(optimizer.param_groups, observed, strict=True):
            group.update({AUTO: entry, MATRIX: None})  # The public copies are those of other workers.
        return True

    def find_obstacle(self) -> str | None:
        """Return why the ranks of some host cannot remain one worker, or None. Collective."""
        named = self._replica.every_parameter() | dict(self._model.named_parameters() if self._model else ())
        trained = {name: p for name, p in named.items() if p.requires_grad or self._replica.is_stepped(p)}
        if self._grouped is None:  # A script that builds DDP for each host may also give each rank its own experts.
            trained = {name: p for name, p in trained.items() if not is_ddp_ignored(p)}
        first, *others = self._inside.gather(checksums({name: p.detach() for name, p in trained.items()}))
        differing = (name for other in others for name in first if first[name] != other.get(name))
        name = next(filter(None, self._across.gather(next(differing, None))), None)
        return None if name is None else f"the ranks of a host differ in {name}"

    def _group_as_asked(self) -> None:
        hosts = [[self._world.in_world[rank] for rank in ranks] for ranks in find_hosts(self._world, self._size)]
        if len(hosts) == 1:
            self._refuse("all ranks would form a single worker")
        if len(hosts) < self._world.size:
            if any(map(needs_closure, self._replica.stepping)):
                self._refuse(_LOCAL_LOSS)
            self._grouped = Transports(*connect_hosts(self._world, hosts))

    def _group_by_default(self, config: DecentConfig) -> None:
        hosts = [[self._world.in_world[rank] for rank in ranks] for ranks in find_hosts(self._world)]
        if len(hosts) in (1, self._world.size):  # There is nothing to save.
            self.is_possible = False
        elif obstacle := self._obstacle(config, hosts):
            self.is_possible = False
            self._note(obstacle)
        else:
            self._grouped = Transports(*connect_hosts(self._world, hosts))

    def _obstacle(self, config: DecentConfig, hosts: list[list[int]]) -> str | None:
        """Return why hosts must not become the workers of a run that has not asked for them, or None."""
        obstacles = {
            "the topology does not exist for the number of hosts": not _has_size(config.topology, len(hosts)),
            'on_peer_loss is "continue"': config.on_peer_loss == "continue",
            'message_path is "device"': config.message_path == "device",
            "the model has several optimizers, which ranks may skip separately": len(self._replica.stepping) > 1,
            _LOCAL_LOSS: any(map(needs_closure, self._replica.stepping)),
        }
        return next(filter(obstacles.get, obstacles), None)

    def _refuse(self, obstacle: str) -> NoReturn:
        if self._size is None:
            raise ConfigError(f"hosts must be None when {obstacle}, got the groups of host_groups().")
        raise ConfigError(f"host_size must be None or 1 when {obstacle}, got {self._size!r}.")

    def _note(self, obstacle: str) -> None:
        if self._world.rank == 0:
            logger.warning(
                "Every rank sends its own messages across hosts, because %s. Set host_size=1 to silence this.", obstacle
            )


def merge_adam_moments_(transport: Transport, states: list[dict[str, Any]], bucket_bytes: int) -> int:
    """Average the first moments, and shrink the second ones by as much as that has removed noise. Collective.

    Otherwise the steps on the mean gradient would be too short until Adam has forgotten the ranks' own.

    Returns:
        The bytes sent.
    """
    states = [one for one in states if all(type(one.get(key)) is torch.Tensor for key in ("exp_avg", "exp_avg_sq"))]
    moments = [one["exp_avg"] for one in states]
    own = fmean(transport.gather(float(get_total_norm(moments)) ** 2))
    sent, _ = average_(transport, moments, bucket_bytes)
    if 0 < (mean := float(get_total_norm(moments)) ** 2) < own:
        torch._foreach_div_([one["exp_avg_sq"] for one in states], min(own / mean, transport.size))
    return sent


@cache  # Log only once, even if a script creates many optimizers.
def _suggest(ranks: int) -> None:
    logger.warning(
        'host_size="auto" would send %d times fewer bytes over each host\'s link. Set host_size=1 to silence this.',
        ranks,
    )


def _has_size(topology: Any, workers: int) -> bool:
    try:
        make_topology(topology, workers)
    except ConfigError:
        return False
    return True
