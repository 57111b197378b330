"""What CPD-SGDM needs: a W that suits public copies, a compressor, gamma, and the parameters in buckets."""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from decent_opt.buckets.bucket import Fragment
from decent_opt.buckets.compressed import BucketState, Mixable, cut
from decent_opt.compression import Compressor, Identity, Layout, make_compressor
from decent_opt.compression.base import PHILOX, Key
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.state.optimizer_state import CONSENSUS_TERM, COPY, REMAINDER
from decent_opt.state.replica import Replica
from decent_opt.theory import choco_gamma, stale_gamma
from decent_opt.topology import Topology
from decent_opt.topology.factory import COMMON
from decent_opt.topology.validation import is_symmetric


def try_out(compressor: Compressor, device: torch.device) -> None:
    """Compile the kernels for a GPU, and compare them with torch, before the first round."""
    x, layout = torch.zeros(64, dtype=torch.float32, device=device), Layout.of((64,))
    message = torch.empty(compressor.nbytes(layout, x.dtype), dtype=torch.uint8, device=device)
    compressor.encode(x, layout, message, Key(draws=PHILOX))


def check_topology(topology: Topology) -> None:
    """Raise `ConfigError` unless W is symmetric and the same in all rounds."""
    directed = topology.period == 1 and not is_symmetric(topology.matrix(0))
    if topology.period > 1 or directed:
        why = "is directed" if directed else f"changes over {topology.period} rounds"
        raise ConfigError(
            'topology: algorithm="cpd" needs one symmetric W for all rounds, because public copies are kept of it, '
            f'got {topology.name}, which {why}; take ring, torus, hypercube or complete, or algorithm="pd"'
        )


def check_gamma(config: DecentConfig, topology: str) -> None:
    """Raise `ConfigError` for a gamma that a common model, the topology of this name, does not have."""
    if topology == COMMON and config.gamma not in (None, 1.0):
        raise ConfigError(f'gamma: allowed with topology="{COMMON}" is None or 1, got {config.gamma!r}')


def compressor_and_gamma(
    config: DecentConfig, topology: Topology, parameters: dict[str, Tensor]
) -> tuple[Compressor, float]:
    """The compressor, and the consensus step size to begin with.

    Raises:
        ConfigError: there is no such compressor, or no parameter that a pattern of `dense` fits.
    """
    compressor = make_compressor(config.compressor)
    for pattern in config.dense:
        if not any(fnmatchcase(name, pattern) for name in parameters):
            raise ConfigError(
                f"dense: {pattern!r} is the name of no parameter; there is {next(iter(parameters))!r}, for example. "
                "Names are the model's if it is given: model=, or connect(model=...) of a copy"
            )
    check_gamma(config, topology.name)
    if topology.name == COMMON:
        return compressor, 1.0
    if config.gamma == "theory":
        # The largest parameter decides: small ones are packed together, and compressed with a smaller error.
        largest = max(parameters.values(), key=torch.numel)
        return compressor, choco_gamma(topology, compressor.typical_delta(Layout.of(largest.shape)))
    if config.gamma == "auto":
        return compressor, first_gamma(compressor)
    if config.gamma is not None:
        return compressor, config.gamma
    # Copies that are a round old are unstable with a gamma of 1 where the loss is steep, even if they are exact.
    return compressor, compressor.gamma if config.order == "fresh" else min(compressor.gamma, stale_gamma(topology))


def first_gamma(compressor: Compressor) -> float:
    """Where gamma="auto" begins, and its lower limit."""
    return compressor.gamma / 4


def digests(parameters: dict[str, Tensor]) -> dict[str, str]:
    """A claim per parameter about its values: public copies begin there, so they have to be equal on all ranks."""
    return {f"sync_init=False, start of {name}": _digest(p.detach()) for name, p in parameters.items()}


def _digest(tensor: Tensor) -> str:
    data = tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    return hashlib.sha256(data.tobytes()).hexdigest()[:12]


class ModelBuckets:
    """The parameters with their public copies and pulls, in buckets. They are cut again when a tensor is another one.

    Args:
        compressor: Q.
        dense: patterns of names whose differences are sent without compression.
        bucket_bytes: upper limit of the parameters that one message is about.
        owners: with a common model the number of workers that own buckets, equally many each. Then pulls are not kept.
    """

    def __init__(
        self, replica: Replica, compressor: Compressor, dense: Collection[str], bucket_bytes: int, owners: int = 0
    ) -> None:
        self._replica, self._compressor, self._dense, self._limit = replica, compressor, dense, bucket_bytes
        self._owners, self._kept = owners, (COPY, REMAINDER) if owners else (COPY, CONSENSUS_TERM, REMAINDER)
        self._trainable: dict[str, Tensor] = {}
        self._entries: list[Tensor | None] = []
        self._states: dict[Fragment, list[BucketState]] = {}

    def of(self, fragment: Fragment) -> list[BucketState]:
        """The buckets that a round exchanges."""
        trainable, state = self._replica.trainable(), self._replica.optimizer.state
        own = [state[p] for p in trainable.values()]
        entries = [entry.get(key) for entry in own for key in self._kept]
        same = trainable is self._trainable and all(a is b for a, b in zip(entries, self._entries, strict=True))
        fragment = fragment._replace(graph=0)
        if not same or fragment.parts != next(iter(self._states), fragment).parts:
            self._trainable, self._entries, self._states = trainable, entries, {}
        if fragment not in self._states:
            mixables, limit = self.mixables(), self._limit
            if self._owners and (total := sum(m.x.nbytes for m in mixables)):
                shares = fragment.parts * self._owners
                limit = -(-total // (shares * -(-total // (shares * limit))))
            self._states[fragment] = cut(mixables, limit, fragment)
        return self._states[fragment]

    def mixables(self, names: Collection[str] | None = None) -> list[Mixable]:
        """The parameters of these names with their state; None: all."""
        state = self._replica.optimizer.state
        return [
            Mixable(
                p,
                state[p][COPY],
                None if self._owners else state[p][CONSENSUS_TERM],
                self._compressor_of(name),
                state[p].get(REMAINDER),
            )
            for name, p in self._replica.trainable().items()
            if names is None or name in names
        ]

    def _compressor_of(self, name: str) -> Compressor:
        return Identity() if any(fnmatchcase(name, pattern) for pattern in self._dense) else self._compressor
