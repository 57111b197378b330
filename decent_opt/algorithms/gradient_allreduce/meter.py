"""Count the bytes and seconds of a step's exchanges between hosts."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decent_opt.communication import Traffic, Transport, ring_all_reduce_bytes
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.transport import send_and_receive
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.device_timer import DeviceTimer
from decent_opt.monitoring.ranges import phase


@dataclass
class StepCosts:
    """The bytes and seconds of the current step.

    Attributes:
        gradient_bytes, message_bytes: The size of the dense gradients of the all-reduce, and of their message.
        other_plain_bytes: What the framework would have sent for sparse gradients and for shards, as this rank's share.
        has_weights, has_gradients: Whether the step has gathered weights, and whether it has reduced dense gradients.
        host_seconds: The collectives inside this host.
        control_seconds: The waits for the shards' checksums and sizes. `traffic` has only their bytes.
    """

    traffic: Traffic = field(default_factory=Traffic)
    gradient_bytes: int = 0
    message_bytes: int = 0
    other_plain_bytes: int = 0
    encode_seconds: float = 0.0
    decode_seconds: float = 0.0
    blocked_seconds: float = 0.0
    has_weights: bool = False
    has_gradients: bool = False
    control_seconds: float = 0.0
    host_seconds: float = 0.0

    def use_device_times(self, seconds: Mapping[str, float]) -> None:
        """Replace the host's times, which are those of launching kernels. Peer -1 stands for all peers."""
        self.traffic.wait_seconds = {-1: seconds["transfer"]} if "transfer" in seconds else {}
        self.encode_seconds = seconds.get("encode", 0.0)
        self.decode_seconds = seconds.get("decode", 0.0)
        self.host_seconds = seconds.get("host", 0.0)
        self.blocked_seconds = seconds.get("exposed", seconds.get("blocked", 0.0))

    def record(self, step: int, method: str, workers: int) -> RoundRecord:
        self.traffic.waited_at_most(self.blocked_seconds)  # the rest overlapped with compute
        return RoundRecord(
            kind="gradient",
            step=step,
            round=-1,
            bytes_sent=self.traffic.sent,
            bytes_received=self.traffic.received,
            allreduce_bytes=ring_all_reduce_bytes(self.gradient_bytes, workers) + self.other_plain_bytes,
            encode_seconds=self.encode_seconds,
            wait_seconds=self.traffic.wait_seconds,
            decode_seconds=self.decode_seconds,
            compressor=method,
            workers=workers,
            overlapped_seconds=self.traffic.overlapped_seconds,
            host_seconds=self.host_seconds,
        )


class Meter:
    """Measures the phases of exchanges, on the host or, where the host does not wait for them, on the device."""

    def __init__(self) -> None:
        self.costs = StepCosts()
        self.timer = DeviceTimer()

    def time_on(self, device: torch.device, transport: Transport) -> None:
        """Use the device's times if the transport only orders its streams, as NCCL does."""
        if (
            device.type == "cuda"
            and isinstance(transport, DistributedTransport)
            and transport.is_stream_ordered(device)
        ):
            self.timer.device = device

    @contextmanager
    def encoding(self) -> Iterator[None]:
        """Time the encoding of messages."""
        began = time.perf_counter()
        with phase("encode"), self.timer.span("encode"):
            yield
        self.costs.encode_seconds += time.perf_counter() - began

    @contextmanager
    def decoding(self) -> Iterator[None]:
        """Time the decoding of messages."""
        began = time.perf_counter()
        with phase("decode"), self.timer.span("decode"):
            yield
        self.costs.decode_seconds += time.perf_counter() - began

    @contextmanager
    def inside_host(self) -> Iterator[None]:
        """Time a collective among the ranks of this host."""
        began = time.perf_counter()
        with self.timer.span("host"):
            yield
        self.costs.host_seconds += time.perf_counter() - began

    @contextmanager
    def blocking(self) -> Iterator[None]:
        """Time work for which training waits."""
        began = time.perf_counter()
        with self.timer.span("blocked"):
            yield
        self.costs.blocked_seconds += time.perf_counter() - began

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Time a transfer on the device. Its `Traffic` has the host's time."""
        with phase("wait"), self.timer.span("transfer"):
            yield

    def send_and_receive(
        self, transport: Transport, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]
    ) -> None:
        """Exchange messages, and count them."""
        with self.waiting():
            self.costs.traffic.include(send_and_receive(transport, sends, receives))

    def end_step(self) -> StepCosts:
        """Return the costs since the last call."""
        costs = self.costs
        self.costs = StepCosts()
        if self.timer.device is not None:
            costs.use_device_times(self.timer.end_step())
        return costs
