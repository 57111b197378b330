"""Validate the topology of CPD-SGDM, and choose its compressor and consensus step size."""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt.compression import Compressor, Layout
from decent_opt.config import DecentConfig
from decent_opt.config.presets import SIGN_GAMMA
from decent_opt.config.values import parts_for, periods_of
from decent_opt.errors import ConfigError
from decent_opt.local_steps.cpd.gamma import first_gamma
from decent_opt.local_steps.cpd.reference_copies import compressor_for
from decent_opt.theory import choco_gamma, stale_gamma
from decent_opt.topology import Topology
from decent_opt.topology.validation import is_symmetric


def check_topology(topology: Topology) -> None:
    """Raise `ConfigError` unless the mixing matrix is symmetric and the same in all rounds."""
    directed = topology.period == 1 and not is_symmetric(topology.matrix(0))
    if topology.period > 1 or directed:
        why = "is directed" if directed else f"changes over {topology.period} rounds"
        raise ConfigError(
            'topology must have one symmetric mixing matrix for all rounds with algorithm="cpd", whose public copies '
            f"depend on it, got {topology.name}, which {why}. Use ring, torus, hypercube or complete, or "
            'algorithm="pd".'
        )


def compressor_and_gamma(
    config: DecentConfig, topology: Topology, parameters: dict[str, Tensor]
) -> tuple[Compressor, float]:
    """Return the compressor and the initial consensus step size.

    Raises:
        ConfigError: the compressor is unknown, or a pattern of `dense` matches no parameter.
    """
    compressor = compressor_for(config, parameters)
    if config.gamma == "theory":
        # The largest parameter decides, because small ones are packed together and compressed with less error.
        largest = max(parameters.values(), key=torch.numel)
        return compressor, choco_gamma(topology, compressor.typical_delta(Layout.of(largest.shape)))
    if config.gamma == "auto":
        return compressor, first_gamma(compressor)
    if config.gamma is not None:
        return compressor, config.gamma
    periods = periods_of(config.period)
    has_round_per_step = all(period == (config.parts or parts_for(period)) for period in periods)
    if config.algorithm != "cpd-paper" and compressor.name == "sign":
        gamma = SIGN_GAMMA * (1 - config.outer_momentum)  # Outer momentum acts like a larger gamma.
        if has_round_per_step:
            return compressor, gamma
    else:
        gamma = compressor.gamma
    # With copies that are a round old, a gamma of 1 is unstable where the loss is steep, even without compression.
    return compressor, gamma if config.order == "fresh" else min(gamma, stale_gamma(topology))
