"""Find the hosts of a process group, and connect its ranks inside each host and across hosts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from numbers import Integral, Real

import torch.distributed as dist

from decent_opt.communication.agreement import agreement
from decent_opt.communication.connect import check_group, connect
from decent_opt.communication.distributed import DistributedTransport, time_limit
from decent_opt.communication.hosts import find_hosts
from decent_opt.communication.transport import Transport
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)


def connect_two_levels(
    process_group: dist.ProcessGroup | None,
    host_size: int | str | None,
    timeout: float | None,
    options: Callable[[], Mapping[str, str]] = dict,
) -> tuple[Transport, Transport | None]:
    """Return the transports to this rank's counterparts on the other hosts, and to the ranks of its own host.

    Every rank counts as a host if all run on one, or if the hosts have different numbers of ranks. The first transport
    then connects all ranks, and the second is None. Only the members of the group take part in this call.

    Args:
        process_group: The ranks to connect, or None for all.
        host_size: The number of consecutive ranks per host. With "auto" or None, hosts are detected.
        timeout: Seconds to wait for a peer, or None for the timeout of the process group.
        options: Validates the caller's options and returns a fingerprint of them, which is compared across all ranks.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or differs between ranks.
    """
    check_group(process_group)
    if timeout is None and dist.is_initialized() and dist.get_rank(process_group) >= 0:
        timeout = time_limit(process_group)
    everyone = connect(process_group, timeout, cpu_only=True)
    try:
        with agreement(everyone) as fingerprint:
            fingerprint.update(options())
            fingerprint["host_size"] = _checked_host_size(host_size, everyone.size)
            _check_timeout(timeout)
    except BaseException:
        everyone.close()
        raise
    if not isinstance(everyone, DistributedTransport):
        return everyone, None

    hosts = find_hosts(everyone, host_size)
    if len(hosts) in (1, everyone.size):
        return _with_all_backends(everyone, process_group), None
    if len({len(ranks) for ranks in hosts}) > 1:
        if everyone.rank == 0:
            logger.warning(
                "The hosts have different numbers of ranks, %s, so every rank sends its own messages across hosts.",
                [len(ranks) for ranks in hosts],
            )
        return _with_all_backends(everyone, process_group), None

    def connect_to(ranks: Sequence[int]) -> Transport:
        members = [everyone.in_world[rank] for rank in ranks]
        return DistributedTransport(process_group, everyone.timeout, members=members)

    own_host = next(ranks for ranks in hosts if everyone.rank in ranks)
    local_rank = own_host.index(everyone.rank)
    transports = connect_to([ranks[local_rank] for ranks in hosts]), connect_to(own_host)
    everyone.close()
    return transports


def _with_all_backends(everyone: DistributedTransport, process_group: dist.ProcessGroup | None) -> Transport:
    """Replace a transport for CPU tensors if the group has another backend for its accelerators."""
    if dist.get_backend_config(everyone.group) == dist.get_backend_config(process_group):
        return everyone
    with closing(everyone):
        return DistributedTransport(process_group, everyone.timeout)


def _checked_host_size(host_size: object, ranks: int) -> str:
    if host_size is None or host_size == "auto":
        return "auto"
    if isinstance(host_size, bool) or not isinstance(host_size, Integral) or host_size < 1 or ranks % host_size:
        raise ConfigError(f'host_size must be "auto" or a divisor of the {ranks} ranks, got {host_size!r}')
    return str(host_size)


def _check_timeout(timeout: object) -> None:
    if timeout is not None and not (isinstance(timeout, Real) and 0 < float(timeout) < 1e9):
        raise ConfigError(f"timeout must be None or a positive number of seconds, got {timeout!r}")
