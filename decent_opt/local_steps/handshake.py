"""The start of a run: the ranks compare their options and parameters, and take rank 0's initial values."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import nullcontext

import torch
from torch import Tensor

from decent_opt.communication import Transport, agreement
from decent_opt.communication.transport import world_of
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.local_steps.adam.detect import LearnsFromAverages, is_adam
from decent_opt.local_steps.algorithm import AlgorithmSetup
from decent_opt.local_steps.setup import make_setup
from decent_opt.local_steps.state import param_groups
from decent_opt.local_steps.state.consistency import digest_of, fingerprint_of
from decent_opt.local_steps.state.replica import Replica
from decent_opt.local_steps.state.saved_method import enter_method
from decent_opt.local_steps.state.sharding import check_layout
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.fingerprint import PIPELINE_HINT, describe
from decent_opt.replica.initial_sync import broadcast_differing_, digests
from decent_opt.replica.known_updates import stepping_optimizer
from decent_opt.replica.transports import Transports

logger = logging.getLogger(__name__)


def agree(
    replica: Replica,
    config: DecentConfig | ConfigError,
    transports: Transports,
    rest_of_model: Callable[[], dict[str, str]],
    learner: LearnsFromAverages | None,
    fresh: bool,
) -> AlgorithmSetup:
    """Validate the options, and verify that all ranks have the same options and parameters. Collective.

    Args:
        config: the options, or the error that reading them raised. The other ranks are told before it is re-raised.
        rest_of_model: returns the fingerprint of the non-optimized tensors, which start from rank 0's values.
        learner: the base optimizer, if it learns from averaged gradients.
        fresh: whether the run starts here, so that reference copies start from the current parameters.

    Raises:
        ConfigError: an option is invalid. Every rank raises.
        Disagreement: the ranks differ in options, or in names, shapes or dtypes of parameters. Every rank raises.
    """
    optimizer = replica.optimizer
    # Each rank compares with its counterparts on the other hosts, and then with the ranks of its own host.
    others = world_of(transports.inter_node) or transports.intra_node
    on_host = nullcontext(dict[str, str]()) if others is None else agreement(others)
    with on_host as host_fingerprint, agreement(transports.inter_node, PIPELINE_HINT) as fingerprint:
        host_fingerprint["config"] = repr(config)

        # Validate locally. An error that is raised inside this block reaches the other ranks.
        if isinstance(config, ConfigError):
            raise config
        check_layout(config, replica, transports)
        if config.averaged_moment and not any(map(is_adam, replica.stepping)):
            kinds = " and ".join(type(stepping_optimizer(one)).__name__ for one in replica.stepping)
            raise ConfigError(f"averaged_moment must be False with {kinds}, got True. It requires Adam or AdamW.")
        for group in optimizer.param_groups[1:]:
            param_groups.check_alike(optimizer, group)
        setup = make_setup(replica, config, transports)

        # Collect everything that must be equal on all ranks.
        in_force = enter_method(optimizer, config, setup.gamma)
        fingerprint.update(fingerprint_of(setup.config, digest_of(setup.topology), setup.compressor, in_force))
        if setup.compressor is not None and fresh and not config.sync_init and transports.inter_node.size > 1:
            fingerprint.update(digests(replica.parameters()))
        fingerprint["base optimizer"] = replica.kind
        fingerprint["entries of its state that are mixed"] = ", ".join(replica.weight_like) or "none"
        fingerprint.update(describe(replica.parameters()))
        fingerprint.update(replica.place)
        rest = rest_of_model()  # always called, because it also validates the option `buffers`
        if fresh and config.sync_init:
            fingerprint.update(rest)
        if learner is not None:
            fingerprint.update(learner.fingerprint(setup.config))
    return setup


def take_values_of_rank_0(
    replica: Replica, model: torch.nn.Module | None, buffers: Sequence[Tensor], transport: Transport, bucket_bytes: int
) -> None:
    """Broadcast rank 0's parameters (optimized or not), weight-like optimizer state and buffers. Collective.

    Tensors whose checksums are already equal, such as pretrained weights, are not sent.
    A buffer whose shape differs between workers, such as a cache, is left unchanged on all of them.
    """
    others: list[Tensor] = [] if model is None else [p for p in model.parameters() if not is_ddp_ignored(p)]
    others += replica.shared_entries(transport, following=True).values()
    layouts = transport.gather([(tuple(b.shape), b.dtype) for b in buffers])
    matching = [buffer for buffer, *seen in zip(buffers, *layouts, strict=True) if all(one == seen[0] for one in seen)]
    everything = {id(t): t for t in (*replica.parameters().values(), *others, *matching)}
    broadcast_differing_(transport, {f"tensor {i}": t for i, t in enumerate(everything.values())}, bucket_bytes)


def warn_about_options(replica: Replica, config: DecentConfig, gamma: float | None) -> None:
    """Warn about options that have no effect, and about optimizers that may undo or distort the rounds."""
    if config.overlap_steps and gamma is not None and gamma < 1 and config.gamma is None:
        logger.warning(
            "overlap_steps delays corrections by %d steps, so they are damped by gamma=%.2g to keep the replicas from "
            "diverging",
            *(config.overlap_steps, gamma),
        )
    packages = {type(stepping_optimizer(one)).__module__.partition(".")[0] for one in replica.stepping}
    if config.shard_state and packages - {"torch", "decent_opt"}:
        logger.warning(
            "With shard_state, %s sees only this rank's parameters, which is correct only if it updates each "
            "parameter independently",
            replica.kind,
        )
    if replica.recomputed and config.momentum_sync != "average":
        logger.warning(
            "%s does not compute the parameters from their previous values, so it soon undoes the effect of a round. "
            'If it computes them from its state, set momentum_sync="average" to average that state too.',
            replica.kind,
        )
