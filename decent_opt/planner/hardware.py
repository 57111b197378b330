"""What the planner knows about a cluster's network and its devices. Sizes are bytes, and times seconds."""

from __future__ import annotations

import math
from dataclasses import dataclass

from decent_opt.communication.transfer_sizes import WINDOW_BYTES, connections
from decent_opt.planner.job import Job

# Payload throughput relative to nominal bandwidth. Headers leave 0.956 (1448 of 1514 bytes), and we measured 0.86 to
# 0.90 for rounds and all-reduces at 100 Mbit/s. NCCL reaches the same on 100 Gbit/s InfiniBand (Oneflow-Inc/DLPerf,
# BERT on 4 hosts of 8 V100).
LINK_SHARE = 0.87

# The limit of a host's sockets in bytes per second, with any NIC: 16 hosts of 8 V100 at 100 Gbit/s without RDMA
# (tutorials.baguasys.com/benchmark, PyTorch-DDP). NCCL_NSOCKS_PERTHREAD and NCCL_SOCKET_NTHREADS can raise it.
SOCKETS = 2.9e9


# Copy throughput in bytes per second. CPU: measured on one core, 5.0 million float32 values in 3.8 ms. GPU: not
# measured; half of the 600 GB/s memory bandwidth in an A10's data sheet, because a copy reads and writes.
CPU_COPIES, GPU_COPIES = 5.3e9, 300e9

# Bytes per second between a GPU and host memory in each direction, as measured for an H100 on AWS P5 (Hugging Face, The
# Smol Training Playbook). The GPU's own PCIe generation says little, because the path to the CPU is narrower or shared.
PCIE = 14.2e9


@dataclass(frozen=True)
class Link:
    """The network between hosts, and the interconnect inside a host.

    Attributes:
        rate: The payload throughput in bytes per second, in each direction at once.
        latency: The one-way latency in seconds.
        all_reduce_rate: The throughput of an all-reduce, if it differs from `rate`.
        inside: The throughput between the ranks of a host, in bytes per second.
        trees: Whether an all-reduce may use a tree. NCCL's may; gloo has only rings.
        window: The bytes that one connection carries per round trip.
    """

    rate: float
    latency: float
    all_reduce_rate: float | None = None
    inside: float = math.inf
    trees: bool = False
    window: float = math.inf

    @classmethod
    def nominal(
        cls, bits: float, latency: float, inside: float = math.inf, rdma: bool = False, trees: bool = False
    ) -> Link:
        """Return the link for a nominal bandwidth in bits per second. With RDMA, all-reduces bypass the sockets."""
        payload = LINK_SHARE * bits / 8
        sockets = min(payload, SOCKETS)
        return cls(sockets, latency, payload if rdma else sockets, inside, trees, math.inf if rdma else WINDOW_BYTES)

    def limit(self, sockets: int) -> float:
        """Return the bytes per second that the windows of this many connections allow."""
        return sockets * self.window / (2 * self.latency) if self.latency else math.inf

    def backend_rate(self, job: Job) -> float:
        """Return a host's bytes per second over the framework's backend, which is taken to have one socket per GPU."""
        return min(self.all_reduce_rate or self.rate, self.inside, self.limit(job.gpus_per_host))

    def gloo_rate(self, job: Job, peers: int) -> float:
        """Return a host's bytes per second to this many others over our own gloo connections, as `cpd` sends."""
        per_peer = job.gpus_per_host * connections(2 * self.latency, job.gpus_per_host, job.hosts)
        return min(self.rate, self.limit(peers * per_peer))


@dataclass(frozen=True)
class Processor:
    """The device that encodes and decodes messages.

    Attributes:
        copies: The copy throughput in bytes per second.
        memory: The GPU's memory in bytes; infinite for a CPU.
        pcie: The bytes per second between a GPU and host memory, in each direction at once.
        host_memory: The bytes of one host's memory; infinite if unknown.
    """

    copies: float = GPU_COPIES
    memory: float = math.inf
    pcie: float = PCIE
    host_memory: float = math.inf

    @property
    def is_gpu(self) -> bool:
        """Whether it is a GPU, and so communicates with NCCL."""
        return self.memory < math.inf
