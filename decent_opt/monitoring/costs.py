"""The sums that the run report keeps."""

from __future__ import annotations

from dataclasses import dataclass, fields


@dataclass
class Costs:
    """The bytes and seconds of some steps on one rank.

    Attributes:
        plain_bytes: What ring collectives would have sent.
        transfer_bytes, transfer_seconds: The messages that were timed, and how long they took, overlapped or not.
    """

    steps: int = 0
    seconds: float = 0.0
    wait_seconds: float = 0.0
    codec_seconds: float = 0.0
    sent_bytes: int = 0
    plain_bytes: int = 0
    host_seconds: float = 0.0
    transfer_bytes: int = 0
    transfer_seconds: float = 0.0

    def include(self, other: Costs) -> None:
        """Add other costs to these."""
        for field in fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    def since(self, earlier: Costs) -> Costs:
        """Return what these costs have in addition to earlier ones."""
        return Costs(*(max(0, getattr(self, field.name) - getattr(earlier, field.name)) for field in fields(self)))

    @property
    def compute_seconds(self) -> float:
        """The time that the steps would have taken without decent-opt's messages and their codec."""
        return max(0.0, self.seconds - self.wait_seconds - self.codec_seconds)

    @property
    def wait_share(self) -> float:
        """The share of the time that was spent waiting for messages."""
        return min(1.0, self.wait_seconds / self.seconds)

    @property
    def host_share(self) -> float:
        """The share of the time in which collectives ran inside the host, overlapped with compute or not."""
        return min(1.0, self.host_seconds / self.seconds)
