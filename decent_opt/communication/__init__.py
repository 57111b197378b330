"""Communication between ranks: the `Transport` protocol, over torch.distributed or an in-process loopback."""

from decent_opt.communication.agreement import agreement
from decent_opt.communication.agreement import gather_results as gather_results
from decent_opt.communication.connect import connect, place, set_thread_transport
from decent_opt.communication.connect import control as control
from decent_opt.communication.distributed import DistributedTransport, time_limit
from decent_opt.communication.hosts import Hosts, ShardedHosts, host_groups
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld
from decent_opt.communication.peer_loss import RollCall, SurvivorsTransport
from decent_opt.communication.transport import Pending, Traffic, Transport, global_rank, ring_all_reduce_bytes

# `control` and `gather_results` are internal, so that no release pins them.
__all__ = [
    "DistributedTransport",
    "Hosts",
    "LoopbackTransport",
    "LoopbackWorld",
    "Pending",
    "RollCall",
    "ShardedHosts",
    "SurvivorsTransport",
    "Traffic",
    "Transport",
    "agreement",
    "connect",
    "global_rank",
    "host_groups",
    "place",
    "ring_all_reduce_bytes",
    "set_thread_transport",
    "time_limit",
]
