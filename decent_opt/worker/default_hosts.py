"""Make each host one worker under the presets `cpd` and `onebit`, so that it sends one model's messages.

With `host_size`, DDP averages gradients within a host, and the script must obey DDP's rules. A default cannot demand
that, so here the optimizer's step averages them. Ranks may thus leave parameters unused, unfreeze them, or run
different numbers of backward passes. If the ranks of a host diverge anyway, each becomes a worker until the run ends.
"""

from __future__ import annotations

import logging
from statistics import fmean
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.nn.utils import get_total_norm

from decent_opt._compile import untraced
from decent_opt.buckets.collectives import average_, broadcast_
from decent_opt.communication import DistributedTransport
from decent_opt.communication.hosts import find_hosts
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.presets import CPD_PRESETS
from decent_opt.errors import ConfigError
from decent_opt.state.checksums import checksums
from decent_opt.state.param_groups import AUTO, MATRIX, PER_RANK, STEP
from decent_opt.state.replica import Replica
from decent_opt.state.sharding import Transports, needs_closure
from decent_opt.topology import make_topology
from decent_opt.worker.exact_gradients import average_gradients_
from decent_opt.worker.local_step import Closure, Scaling

logger = logging.getLogger(__name__)

JOIN = "join() lets ranks take different numbers of steps"
FIRST_STEPS = 3  # Ranks are compared in several initial steps, because runs often start with a learning rate of 0.
EVERY = 100  # Steps between later comparisons, each of which waits for the accelerator and for all hosts.


class DefaultHosts:
    """Chooses between one worker per rank and one per host, and keeps the ranks of a host identical.

    Attributes:
        is_possible: Whether the options and the entry point leave this choice open.
        is_active: Whether the hosts are the workers now.
        connections: The transports to all ranks, across hosts and inside this host, once the hosts are connected.
    """

    def __init__(self, replica: Replica, model: torch.nn.Module | None, config: DecentConfig, given: Transports):
        self._replica = replica
        self._model = model
        self._config = config
        self._world = cast(DistributedTransport, given.inter_node)
        self._steps = 0
        self._is_resumed = False
        self.connections: list[DistributedTransport] = []
        self.is_active = False
        self.is_possible = (
            config.host_size is None
            and given.intra_node is None
            and isinstance(replica.optimizer, torch.optim.Optimizer)  # DeepSpeed steps its optimizer itself.
            and isinstance(given.inter_node, DistributedTransport)
            and dist.is_initialized()
            and 2 < given.inter_node.size == dist.get_world_size()
        )

    def choose(self, config: DecentConfig, current: Transports) -> Transports:
        """Return the transports for a new or loaded state of this method. Collective."""
        self._steps = 0
        self._is_resumed = bool(self._replica.optimizer.param_groups[0].get(STEP))
        is_wanted = config.algorithm in CPD_PRESETS and PER_RANK not in self._replica.optimizer.param_groups[0]
        if is_wanted and self.is_possible and not self.connections:
            self._connect(config)
        if not self.connections:
            return current
        self.is_active = is_wanted
        for transport in self.connections:
            transport.wait_up_to(cast(DistributedTransport, current.inter_node).timeout)
            transport.through_host = True
        world, across, inside = self.connections
        return Transports(across, inside) if is_wanted else Transports(world)

    def give_up(self, obstacle: str) -> None:
        """Make `choose` select one worker per rank from now on, also after a resume."""
        for group in self._replica.optimizer.param_groups:
            group[PER_RANK] = obstacle
        self._note(obstacle)

    def is_check_due(self) -> bool:
        """Count a step, and return whether `find_obstacle` should precede it."""
        self._steps += 1
        return self._steps <= FIRST_STEPS or self._replica.optimizer.param_groups[0][STEP] % EVERY == 0

    @torch.no_grad()
    def merge_resumed_(self) -> bool:
        """Make each host one worker if its ranks have resumed from several, and return whether any has. Collective.

        They average their parameters, and take the first rank's optimizer state, since only Adam's is understood.
        """
        if not self._is_resumed:
            return False
        self._is_resumed = False
        _, across, inside = self.connections
        optimizer = self._replica.optimizer
        parameters = self._replica.parameters()
        entries = ((name, optimizer.state.get(p, {})) for name, p in parameters.items())
        state = {f"{name}:{key}": value for name, one in entries for key, value in sorted(one.items())}
        tensors = {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}
        first, *others = inside.gather(checksums(tensors))
        if not any(across.gather(any(other != first for other in others))):
            return False
        bucket_bytes = bytes_of_buckets(self._config)
        average_(inside, list(self._replica.stepped().values()), bucket_bytes)
        if all(other.keys() == first.keys() for other in others):  # Otherwise the next comparison ends the grouping.
            _merge_adam_moments_(inside, [optimizer.state.get(p, {}) for p in parameters.values()], bucket_bytes)
            broadcast_(inside, list(tensors.values()), bucket_bytes)
        observed = inside.gather([group.get(AUTO) for group in optimizer.param_groups])[0]
        for group, entry in zip(optimizer.param_groups, observed, strict=True):
            group.update({AUTO: entry, MATRIX: None})  # The public copies are those of other workers.
        return True

    def find_obstacle(self) -> str | None:
        """Return why the ranks of some host cannot remain one worker, or None. Collective."""
        _, across, inside = self.connections
        named = self._replica.every_parameter() | dict(self._model.named_parameters() if self._model else ())
        trained = {name: p for name, p in named.items() if p.requires_grad or self._replica.is_stepped(p)}
        own = checksums({name: p.detach() for name, p in trained.items()})
        first, *others = inside.gather(own)
        differing = (name for other in others for name in first if first[name] != other.get(name))
        name = next(filter(None, across.gather(next(differing, None))), None)
        return None if name is None else f"the ranks of a host differ in {name}"

    @untraced
    @torch.no_grad()
    def average_gradients_(self, scaling: Scaling) -> None:
        """Unscale the gradients, average them within the host, and share an overflow. A missing one counts as zero."""
        every = self._replica.every_parameter()
        parameters = {name: p for name, p in every.items() if self._replica.is_stepped(p)}
        is_skipping = all(p.grad is None for p in parameters.values())
        scaling.unscale_(every.values())
        # Sparse gradients stay local, so the next comparison ends the grouping.
        sparse = {p: p.grad for p in parameters.values() if p.grad is not None and p.grad.layout != torch.strided}
        for parameter in sparse:
            parameter.grad = None
        bucket_bytes = bytes_of_buckets(self._config)
        overflow, _ = average_gradients_(self.connections[2], parameters, bucket_bytes, scaling.found_inf)
        for parameter, gradient in sparse.items():
            parameter.grad = gradient
        if scaling.found_inf is not None:
            scaling.found_inf = overflow
        elif is_skipping and overflow:  # A skipped step has no GradScaler.
            for parameter in parameters.values():
                parameter.grad = None

    def averaging(self, closure: Closure) -> Closure:
        """Return a closure that also averages the gradients that the given one computes."""

        def compute_and_average() -> Any:
            loss = closure()
            self.average_gradients_(Scaling(None, None))
            return loss

        return compute_and_average

    def _connect(self, config: DecentConfig) -> None:
        world = self._world
        hosts = [[world.in_world[rank] for rank in ranks] for ranks in find_hosts(world)]
        obstacles = {
            "the hosts have different numbers of ranks": len(set(map(len, hosts))) > 1,
            "the topology does not exist for the number of hosts": not _has_size(config.topology, len(hosts)),
            'on_peer_loss is "continue"': self._config.on_peer_loss == "continue",
            'message_path is "device"': self._config.message_path == "device",
            "the model has several optimizers, which ranks may skip separately": len(self._replica.stepping) > 1,
            "the optimizer uses each rank's local loss in its step": any(map(needs_closure, self._replica.stepping)),
        }
        if len(hosts) in (1, world.size):  # There is nothing to save.
            self.is_possible = False
        elif any(obstacles.values()):
            self.is_possible = False
            self._note(next(filter(obstacles.get, obstacles)))
        else:
            own = next(ranks for ranks in hosts if dist.get_rank() in ranks)
            across = [ranks[own.index(dist.get_rank())] for ranks in hosts]
            self.connections = [world, *(DistributedTransport(None, world.timeout, members=m) for m in (across, own))]

    def _note(self, obstacle: str) -> None:
        if self._world.rank == 0:
            logger.warning(
                "Every rank sends its own messages across hosts, because %s. Set host_size=1 to silence this.", obstacle
            )


def _merge_adam_moments_(inside: DistributedTransport, states: list[dict[str, Any]], bucket_bytes: int) -> None:
    """Average the first moments, and shrink the second ones by as much as that has removed noise.

    Otherwise the steps on the host's mean gradient would be too short until Adam has forgotten the ranks' own.
    """
    states = [one for one in states if all(type(one.get(key)) is torch.Tensor for key in ("exp_avg", "exp_avg_sq"))]
    moments = [one["exp_avg"] for one in states]
    own = fmean(inside.gather(float(get_total_norm(moments)) ** 2))
    average_(inside, moments, bucket_bytes)
    if 0 < (mean := float(get_total_norm(moments)) ** 2) < own:
        torch._foreach_div_([one["exp_avg_sq"] for one in states], min(own / mean, inside.size))


def _has_size(topology: Any, workers: int) -> bool:
    try:
        make_topology(topology, workers)
    except ConfigError:
        return False
    return True
