"""What the run report needs to know about a run's method and workers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from decent_opt.config.method import REQUESTED
from decent_opt.monitoring.pace import HostTime


@dataclass(frozen=True)
class Method:
    """The method of a run, as far as the report needs to know it.

    Attributes:
        algorithm: A key of `config.method.TITLES`.
        bits: The nominal size of a message per parameter and step. None if the period varies with the network.
        reason: Why the run uses this method, as the clause after "because".
        is_tunable: Whether the optimizer supports `cpd`, as far as that is known.
        is_lossless: Whether the user has ruled out quantization, so that `bits` does not apply.
        has_gradients: Whether the exchange had any dense gradient. If not, nothing was quantized.
        has_weights: Whether it had all-gathers of weights.
        slices: The number of steps in which a whole gradient is sent, by which `bits` is already divided.
        weight_share: The share of the weights that move in a step.
        adapts: Whether the run chooses those two.
    """

    algorithm: str
    bits: float | None
    reason: str = REQUESTED
    is_tunable: bool = True
    is_lossless: bool = False
    has_gradients: bool = True
    has_weights: bool = False
    slices: int = 1
    weight_share: float = 1.0
    adapts: bool = False


@dataclass(frozen=True)
class Network:
    """The workers of a run, as one rank sees them.

    Attributes:
        ranks_per_worker: The ranks that hold copies or shards of one replica, if they are known.
        prints: Whether this rank prints the report.
        latency: The seconds of an exchange that do not depend on its size.
        turns: The number of ranks that take turns sending this worker's messages.
        is_timed: Whether the records' seconds measure the network, and not just the launch of kernels.
        publish: Leaves this rank's compute time per step for the rank that prints, without waiting.
        published: Returns the latest times of all ranks, or none if one is missing.
        has_processes: Whether there are several workers, and they are not threads of one process.
        interfaces: Those on which the job's traffic may leave this host. Empty if their counters would mislead.
        ranks_on_host: The job's ranks on this host, each of which sends about as much as this one.
        remote_share: The share of this rank's counted bytes that go to other hosts.
        machines: The number of real hosts, if `hosts` counts those of the option `host_size`.
        ranks: All ranks of the job, or 0 if they are unknown or on one host.
    """

    workers: int
    hosts: int
    ranks_per_worker: int = 1
    prints: bool = False
    latency: float = 0.0
    turns: int = 1
    is_timed: bool = True
    publish: Callable[[float], None] | None = None
    published: Callable[[], list[HostTime]] = list
    has_processes: bool = False
    interfaces: Sequence[str] = ()
    ranks_on_host: int = 1
    remote_share: float = 1.0
    machines: int | None = None
    ranks: int = 0

    @property
    def batch_factor(self) -> float:
        """The batch of the whole job relative to this host's part of it."""
        return self.ranks / self.ranks_on_host if self.ranks else self.machines or self.hosts
