"""Describe a `Worker`'s method and workers to the run's report."""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from decent_opt.algorithms.base import Algorithm
from decent_opt.compression.base import Layout
from decent_opt.monitoring.bandwidth import Network
from decent_opt.monitoring.estimate import Method
from decent_opt.state.param_groups import period_now


def method_of(algorithm: Algorithm, reason: str) -> Method:
    """Return the method in force."""
    config = algorithm.config
    bits = None
    if not isinstance(config.period, str):
        parameters = [p for p in algorithm.replica.trainable().values() if p.numel()]
        nbytes = sum(_message_bytes(algorithm, p) for p in parameters)
        bits = 8 * nbytes / max(1, sum(p.numel() for p in parameters)) / period_now(algorithm.group)
    return Method(config.algorithm, bits, reason, is_tunable=not algorithm.replica.weight_like)


def adapted(network: Network, algorithm: Algorithm) -> Network:
    """Return the network with what depends on how this algorithm sends its messages."""
    on_device = algorithm.config.message_path == "device" and algorithm.replica.device.type != "cpu"
    turns = network.ranks_per_worker if algorithm.transports.each_holds_all else 1
    # A rank whose neighbors are all on its own host says nothing about the links between hosts.
    if not (algorithm.uses_reducers or network.hosts in (1, network.workers)):
        network = replace(network, share=None, interfaces=())
    return replace(network, turns=turns, is_timed=not on_device)


def _message_bytes(algorithm: Algorithm, parameter: Tensor) -> int:
    if algorithm.compressor is not None:
        return algorithm.compressor.nbytes(Layout.of(parameter.shape), parameter.real.dtype)
    return parameter.nbytes if algorithm.config.message_dtype is None else 2 * parameter.numel()
