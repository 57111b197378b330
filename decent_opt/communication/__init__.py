"""Communication between ranks: the `Transport` protocol, over torch.distributed or an in-process loopback."""

# ruff: noqa: F401 (the names outside `__all__` are for the rest of the package)
from decent_opt.communication.agreement import agreement, gather_results
from decent_opt.communication.connect import connect, control, place, set_thread_transport
from decent_opt.communication.distributed import DistributedTransport, time_limit
from decent_opt.communication.hosts import Hosts, ShardedHosts, host_groups
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld
from decent_opt.communication.peer_loss import RollCall, SurvivorsTransport
from decent_opt.communication.transport import Pending, Traffic, Transport, global_rank, ring_all_reduce_bytes

__all__ = ["Hosts", "Transport", "connect", "global_rank", "host_groups", "ring_all_reduce_bytes"]
