"""Keep the average of an unmodified script's replicas pruned, or stop the script if its workers prune too differently.

Each worker derives its masks from its own weights or gradients. A plain average would keep every weight that any of
them has kept, and so be denser than the script believes. Ours has the first worker's zeros, and elsewhere the mean of
the workers that have kept the weight.

That is harmless if the script prunes the smallest weights, because the masks then differ only near the threshold. With
any other rule, such as one on gradients, the workers may have trained different networks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from itertools import compress

import numpy as np
import torch
from torch import Tensor

from decent_opt.collectives.replacements import Replacements
from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher.edits import Edits, Samples, sample
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.state.initial_sync import differing
from decent_opt.worker.worker import Worker

Kept = dict[int, list[Tensor]]
"""By a parameter's index, the nonzero weights of each worker, as bits."""

REFUSAL = (
    'algorithm must be "allreduce" for a script that prunes by gradients, got local steps, in which each worker has '
    "its own gradient and has pruned other weights. Otherwise, broadcast one rank's masks."
)
# The share of a worker's weights that the first one may have pruned, unless they were the smallest. Rules on rows or
# blocks of weights, such as 2:4, get the first limit. Those that also bring weights back get the second.
_LIMIT = 0.1
_LIMIT_WITH_REGROWTH = 0.01
_MARGIN = 2  # The script may have chosen a mask before the update.


class Masks:
    """Learns from a worker's samples how the script prunes. The hooks on its averages keep this object alive."""

    def __init__(self, rounds: Worker, edits: Edits) -> None:
        self._rounds = rounds
        self._edits = edits
        self._zeroed = torch.zeros(0, 0, dtype=torch.bool)  # the sampled weights that a mask has ever set to 0
        self._facts = torch.zeros(0, 3, dtype=torch.bool)  # by parameter: is masked, out of order, regrown
        edits.on_step = self._observe
        if rounds.elastic is None:
            Replacements().wrap(rounds.averages, "reach_", self._reach)
            Replacements().wrap(rounds.averages, "held", self._hold)

    @torch.no_grad()
    def compare(self, transport: Transport, weights: Mapping[int, Tensor], last: Samples) -> Kept | None:
        """Return the masks that differ between workers, or None if they differ too much. Collective.

        Args:
            weights: This worker's values, by the parameter's index.
            last: The samples of its last step.
        """
        self._edits.read_past()
        self._observe(last)
        facts = torch.stack(transport.gather(self._facts[list(weights)]))
        if not facts[..., 0].any(1).all():  # Under DDP, too, a rank may edit its weights alone.
            return {}
        masked = compress(weights, facts[..., 0].any(0).tolist())
        bits = {str(index): _pack(weights[index] != 0) for index in masked}
        of_workers = transport.gather({name: bits[name] for name in differing(transport, bits)})
        kept = {int(name): [other[name] for other in of_workers] for name in of_workers[0]}

        _, is_unordered, is_regrown = facts.flatten(0, 1).any(0)
        limit = _LIMIT_WITH_REGROWTH if is_regrown else _LIMIT
        excess = torch.zeros(transport.size)
        for masks in kept.values():
            excess += torch.stack([_unpack(one & ~masks[0]).sum() - limit * _unpack(one).sum() for one in masks])
        return None if is_unordered and (excess > 0).any() else kept

    def _observe(self, step: Samples) -> None:
        if len(self._facts) != len(step.edited):  # The script has unfrozen parameters.
            self._zeroed = torch.zeros_like(step.edited, dtype=torch.bool)
            self._facts = torch.zeros(len(step.edited), 3, dtype=torch.bool)
        zeroed = step.trained.where(step.edited == 0, 0)
        if not (zeroed.any() or self._zeroed.any()):
            return
        kept = step.trained.where(step.edited == step.trained, 0)
        # A mask leaves other weights of the same sign as they are. Clamping at 0 and shrinking do not.
        is_masked = ((zeroed > 0).any(1) & (kept > 0).any(1)) | ((zeroed < 0).any(1) & (kept < 0).any(1))
        is_regrown = (self._zeroed & (step.before == 0) & (step.edited != 0)).any(1)
        is_regrown &= torch.equal(step.trained, step.after)  # Otherwise an average has brought them back.
        # A mask that stays as it is has chosen nothing in this step.
        chosen = zeroed.where(~self._zeroed | is_regrown[:, None], 0)
        is_unordered = chosen.abs().amax(1) > _MARGIN * kept.abs().where(kept != 0, torch.inf).amin(1)
        self._zeroed |= (zeroed != 0) & is_masked[:, None]
        self._facts |= torch.stack([is_masked, is_masked & is_unordered, is_regrown], 1)

    def _reach(self, reach_: Callable[[], None]) -> None:
        kept = self._compare_or_raise()
        reach_()
        self._prune(kept)

    @contextmanager
    def _hold(self, held: Callable[[], AbstractContextManager[None]]) -> Iterator[None]:
        kept = self._compare_or_raise()
        with held():
            self._prune(kept)
            yield

    def _compare_or_raise(self) -> Kept:
        parameters = self._edits.parameters
        weights = {index: p for index, p in enumerate(parameters) if not is_ddp_ignored(p)}
        kept = self.compare(self._rounds.transport, weights, self._edits.samples(sample(parameters).cpu()))
        if any(any(host.gather(kept is None)) for host in self._rounds.transports[1:]) or kept is None:
            raise ConfigError(REFUSAL)
        return kept

    def _prune(self, kept: Kept) -> None:
        for index, masks in kept.items():
            prune_average_(self._edits.parameters[index].data, masks)


def prune_average_(average: Tensor, masks: list[Tensor]) -> None:
    """Give a plain average the first mask's zeros, and elsewhere leave out the workers that have pruned the weight."""
    keepers = sum(map(_unpack, masks[1:]), torch.ones(()))
    factors = _unpack(masks[0]) * len(masks) / keepers
    average.mul_(factors[: average.numel()].view(average.shape).to(average.device))


def _pack(mask: Tensor) -> Tensor:
    return torch.from_numpy(np.packbits(mask.cpu().numpy()))


def _unpack(bits: Tensor) -> Tensor:
    return torch.from_numpy(np.unpackbits(bits.numpy()))
