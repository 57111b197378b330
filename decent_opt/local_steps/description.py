"""Describe a `Worker`'s method and workers to the run's report."""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatchcase

from torch import Tensor

from decent_opt.communication.transport import world_of
from decent_opt.compression.base import Layout
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.state.param_groups import period_now
from decent_opt.monitoring.description import Method, Network


def method_of(algorithm: Algorithm, reason: str) -> Method:
    """Return the method in force."""
    config = algorithm.config
    bits = None
    if not isinstance(config.period, str):
        numel = sum(p.numel() for p in algorithm.replica.trainable().values())
        bits = 8 * message_bytes(algorithm) / max(1, numel) / period_now(algorithm.group)
    return Method(config.algorithm, bits, reason, is_tunable=not algorithm.replica.weight_like)


def adapted(network: Network, algorithm: Algorithm) -> Network:
    """Return the network with what depends on how this algorithm sends its messages."""
    on_device = algorithm.config.message_path == "device" and algorithm.replica.device.type != "cpu"
    turns = algorithm.transports.senders
    # A rank whose neighbors are all on its own host says nothing about the links between hosts.
    if network.hosts not in (1, network.workers):
        network = replace(network, interfaces=())
    if world_of(algorithm.transport) is not None:  # The hosts have no common number of ranks.
        network = replace(network, ranks_per_worker=1)
    return replace(network, turns=turns, is_timed=not on_device)


def message_bytes(algorithm: Algorithm) -> int:
    """Return the bytes that this rank's parameters take in the messages to one neighbor, without headers."""
    return sum(_bytes_of(algorithm, name, p) for name, p in algorithm.replica.trainable().items() if p.numel())


def _bytes_of(algorithm: Algorithm, name: str, parameter: Tensor) -> int:
    if algorithm.compressor is not None and not any(fnmatchcase(name, pattern) for pattern in algorithm.config.dense):
        return algorithm.compressor.nbytes(Layout.of(parameter.shape), parameter.real.dtype)
    return parameter.nbytes if algorithm.config.message_dtype is None else 2 * parameter.numel()
