"""Count the bytes and seconds of a step's exchanges between hosts."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication import Traffic, Transport, ring_all_reduce_bytes
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.transport import send_and_receive
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.device_timer import DeviceTimer
from decent_opt.monitoring.ranges import is_profiling, phase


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
        stalled = seconds.get("stalled", 0.0)
        self.traffic.wait_seconds = {-1: seconds["transfer"] + stalled} if "transfer" in seconds else {}
        self.encode_seconds = seconds.get("encode", 0.0)
        self.decode_seconds = seconds.get("decode", 0.0)
        self.host_seconds = seconds.get("host", 0.0)
        self.blocked_seconds = seconds.get("exposed", seconds.get("blocked", 0.0)) + stalled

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

    def encoding(self) -> _Span:
        """Time the encoding of messages."""
        return _Span(self, "encode_seconds", "encode", "encode")

    def decoding(self) -> _Span:
        """Time the decoding of messages."""
        return _Span(self, "decode_seconds", "decode", "decode")

    def inside_host(self) -> _Span:
        """Time a collective among the ranks of this host."""
        return _Span(self, "host_seconds", "host")

    def blocking(self) -> _Span:
        """Time work for which training waits."""
        return _Span(self, "blocked_seconds", "blocked")

    def waiting(self) -> _Span:
        """Time a transfer on the device. Its `Traffic` has the host's time."""
        return _Span(self, None, "transfer", "wait")

    def stalling(self) -> _Span:
        """Time how long the device has no work, because the host waits for messages that travel through gloo."""
        return _Span(self, None, "stalled", "wait")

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


class _Span:
    """Adds the host's time for a block to a field of the costs, and names the block for the timer and the profiler.

    Every collective has several, and nested generators would cost more than a small collective itself.
    """

    def __init__(self, meter: Meter, field: str | None, timed_as: str, profiled_as: str | None = None) -> None:
        self._meter = meter
        self._field = field
        self._contexts: ExitStack | None = None
        if meter.timer.is_timing or is_profiling():
            self._contexts = ExitStack()
            self._contexts.enter_context(nullcontext() if profiled_as is None else phase(profiled_as))
            self._contexts.enter_context(meter.timer.span(timed_as))

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, *error: Any) -> None:
        if self._contexts is not None:
            self._contexts.__exit__(*error)
        if self._field is not None:
            self._meter.costs.__dict__[self._field] += time.perf_counter() - self._began
