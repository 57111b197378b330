"""Which parameters the last round exchanged, kept in the parameter groups so that a resumed run knows them too.

A round compares them with the trainable parameters. It averages those that were frozen since, and initializes those
that were unfrozen. `requires_grad` cannot tell a resumed run any of this, because a script may change it before or
after saving, and before or after loading.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor

from decent_opt.local_steps.state.param_groups import UNMIXED
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import MIXABLE


class LastRound:
    """Records the parameters of each round under the key `UNMIXED`, and reads them back from a loaded state.

    Before the first round, the parameters of the first step take their place. A new optimizer lacks the key, because
    `torch.distributed.checkpoint` would otherwise require it from the checkpoints of earlier releases.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._parameters: dict[str, Tensor] | None = None

    @property
    def parameters(self) -> dict[str, Tensor]:
        """The parameters that this rank exchanged in the last round; the trainable ones if there is no record."""
        return self._replica.trainable() if self._parameters is None else self._parameters

    @property
    def is_recorded(self) -> bool:
        """Whether there is a record. A new optimizer and a state of an earlier release have none."""
        return self._parameters is not None

    def record(self, trainable: dict[str, Tensor]) -> None:
        """Record that a round has exchanged the trainable parameters."""
        if trainable is self._parameters:
            return
        self._parameters = trainable
        # The positions do not depend on the shard owners, because a checkpoint keeps one rank's groups per host.
        for group in self._groups:
            group[UNMIXED] = _entry(i for i, p in enumerate(group["params"]) if not self._replica.is_stepped(p))

    def after_step(self) -> None:
        """Complete the record after the first step of the run, or of a parameter group that was added."""
        if self._parameters is None:
            self.record(self._replica.trainable())
        for group in self._groups:
            if UNMIXED not in group:
                group[UNMIXED] = _entry(range(len(group["params"])))

    def on_load(self) -> None:
        """Read the record from the parameter groups."""
        self._parameters = None
        if UNMIXED not in self._groups[0]:
            return
        replica = self._replica
        mixed = {id(p) for group in self._groups if UNMIXED in group for p in group["params"]} - self.left_out()
        self._parameters = {
            name: p
            for name, p in replica.parameters().items()
            if id(p) in mixed and p.dtype in MIXABLE and replica.keeps(p) and replica.mixes(p)
        }

    def forget(self) -> None:
        """Remove the record."""
        self._parameters = None
        for group in self._groups:
            group.pop(UNMIXED, None)

    def left_out(self) -> set[int]:
        """Return the ids of the parameters that the last round left out, except in groups added since the last step."""
        found: set[int] = set()
        for group in self._groups:
            positions = set(map(int, group.get(UNMIXED, {}).get("positions", "").split()))
            found.update(id(p) for i, p in enumerate(group["params"]) if i in positions)
        return found

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return self._replica.optimizer.param_groups


def _entry(positions: Iterable[int]) -> dict[str, str]:
    """Return a group's record. `torch.distributed.checkpoint` skips an empty dict, so older checkpoints still load."""
    text = " ".join(map(str, positions))
    return {"positions": text} if text else {}
