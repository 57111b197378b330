"""Validate the options of CPD-SGDM, and choose its compressor, consensus step size and transport."""

from __future__ import annotations

from fnmatch import fnmatchcase

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.communication.hosts import HostTransport
from decent_opt.compression import PHILOX, Compressor, Key, Layout, Sign, make_compressor
from decent_opt.config import DecentConfig
from decent_opt.config.presets import SIGN_GAMMA
from decent_opt.config.values import parts_for, periods_of
from decent_opt.errors import ConfigError
from decent_opt.local_steps.cpd.fused_ops import has_sign_kernels
from decent_opt.local_steps.cpd.gamma import first_gamma
from decent_opt.replica.transports import Transports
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
    compressor = _compressor_for(config, parameters)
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


def compile_kernels(compressor: Compressor, device: torch.device) -> None:
    """On an accelerator, compile the compressor's kernels and check them against torch before the first round."""
    if device.type == "cpu":
        return
    x = torch.zeros(64, dtype=torch.float32, device=device)
    layout = Layout.of((64,))
    message = torch.empty(compressor.nbytes(layout, x.dtype), dtype=torch.uint8, device=device)
    compressor.encode(x, layout, message, Key(draws=PHILOX))
    if isinstance(compressor, Sign):
        has_sign_kernels(device)


def check_message_path(config: DecentConfig, transports: Transports) -> None:
    """Raise `ConfigError` if the ranks of a host must share messages that would stay in device memory."""
    if transports.each_holds_all and config.message_path == "device":
        raise ConfigError('message_path must be "host" with hosts and algorithm="cpd", got "device"')


def transport_for_deltas(transports: Transports) -> Transport:
    """Return the transport for compressed differences. The ranks of a host take turns if they send the same."""
    if transports.intra_node is not None and transports.each_holds_all:
        return HostTransport(transports.inter_node, transports.intra_node)
    return transports.inter_node


def _compressor_for(config: DecentConfig, parameters: dict[str, Tensor]) -> Compressor:
    """Create the configured compressor.

    Raises:
        ConfigError: the compressor is unknown, or a pattern of `dense` matches no parameter.
    """
    compressor = make_compressor(config.compressor)
    for pattern in config.dense:
        if not any(fnmatchcase(name, pattern) for name in parameters):
            raise ConfigError(
                f"dense must match a parameter name, such as {next(iter(parameters))!r}, got {pattern!r}. To use the "
                "model's names, pass model=, or call connect(model=...) on a copied optimizer."
            )
    return compressor
