"""What a framework's loggers are told of the rounds: three numbers, of this worker."""

from __future__ import annotations

from typing import Any

import torch

from decent_opt._compile import untraced
from decent_opt.monitoring import RoundRecord
from decent_opt.optim import Decentralized


class RoundMetrics:
    """A sink that adds up records.

        decent/bytes_sent            by this worker, all of its ranks together, since the start of the run
        decent/compression_ratio     bytes that a ring all-reduce at every step would have sent, over the bytes sent
        decent/consensus_distance    of this worker to the mean before the last round, estimated (`RoundRecord`)

    The sums go into checkpoints, so that a resumed run goes on counting.
    """

    def __init__(self) -> None:
        self.bytes_sent = self.allreduce_bytes = self.step = 0
        self._of_other_ranks = 0
        self._last: RoundRecord | None = None

    def __call__(self, record: RoundRecord) -> None:
        """Add a record: it stands for all steps since the one before."""
        self.bytes_sent += sum(record.bytes_sent.values())
        self.allreduce_bytes += record.allreduce_bytes * (record.step - self.step)
        self.step = record.step
        if record.kind == "gossip":
            self._last = record

    def count_host(self, optimizer: Decentralized) -> None:
        """The ranks of a host take turns at the messages: have them add up their bytes after each step."""
        if optimizer.rounds.copies is not None:
            optimizer.register_step_post_hook(self._add_up)

    @untraced
    def _add_up(self, optimizer: Any, *_: object) -> None:
        # Not after a step that only makes state, which one rank may take alone.
        if optimizer.decent_step and (host := optimizer.rounds.copies) is not None:
            mean = torch.tensor([self.bytes_sent], dtype=torch.float64)
            host.average_([mean])
            self._of_other_ranks = round(float(mean) * host.size) - self.bytes_sent

    def values(self) -> dict[str, float]:
        """The numbers that are known by now. Reading the distance waits for the accelerator."""
        sent = self.bytes_sent + self._of_other_ranks
        known: dict[str, float] = {"decent/bytes_sent": sent}
        if sent:
            known["decent/compression_ratio"] = self.allreduce_bytes / sent
        if self._last is not None and (distance := self._last.consensus_distance) is not None:
            known["decent/consensus_distance"] = distance
        return known

    def state_dict(self) -> dict[str, Any]:
        """The sums."""
        return {"bytes_sent": self.bytes_sent, "allreduce_bytes": self.allreduce_bytes, "step": self.step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on from sums that were saved."""
        self.bytes_sent, self.allreduce_bytes = state["bytes_sent"], state["allreduce_bytes"]
        self.step, self._last = state["step"], None
