"""The start of a run: the workers agree on options and parameters, and get the exchange that follows from these."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TypeAlias, cast

import torch
from torch import Tensor

from decent_opt.algorithms.adam.detect import LearnsFromAverages, has_plain_parameters, is_adam, stepping_optimizer
from decent_opt.algorithms.cpd_sgdm.gossip import CompressedGossip
from decent_opt.algorithms.cpd_sgdm.setup import check_topology, compressor_and_gamma, digests
from decent_opt.algorithms.onebit.exchange import OneBitExchange
from decent_opt.algorithms.onebit.first_moment import corrected_groups
from decent_opt.algorithms.onebit.sgd_momentum import groups_with_momentum
from decent_opt.algorithms.pd_sgdm.gossip import HostGossip, OverlappedGossip, PeriodicGossip
from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import Transport, agreement
from decent_opt.communication.hosts import HostTransport
from decent_opt.compression import Compressor
from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import (
    DEFAULT_EXCHANGE,
    DEFAULT_EXCHANGE_WITH_ADAM,
    DEFAULT_EXCHANGE_WITH_SGD,
    SPARSE_EXCHANGE,
    has_exchange_options,
    with_preset,
)
from decent_opt.config.values import periods_of
from decent_opt.errors import ConfigError
from decent_opt.state import param_groups
from decent_opt.state.consistency import digest_of, fingerprint_of
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.state.param_groups import PRESET, STEP
from decent_opt.state.replica import Replica, describe
from decent_opt.state.sharding import Transports, check_layout
from decent_opt.theory import late_gamma
from decent_opt.topology import Topology, make_topology
from decent_opt.topology.factory import COMMON

logger = logging.getLogger(__name__)

Gossip: TypeAlias = PeriodicGossip | OverlappedGossip | CompressedGossip
SPARSE = json.dumps(dict(SPARSE_EXCHANGE))  # as a rule
_IF_MISSING = (
    ". Ranks that train another part of a model, as pipeline stages do, mix with those that train the same part: "
    "process_group=dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])[0], for two stages on two ranks each"
)


@dataclass(frozen=True)
class AlgorithmSetup:
    """How the workers exchange.

    Attributes:
        config: the options in force.
        rule: where they come from if the user has given none about the exchange, see `preset_of`.
        matrix: the digest of the graph.
        compressor: of CPD-SGDM, else None.
        gamma: the share of the way to their mean that workers move in a round; None: all of it.
        shards: as `Transports.shards`.
    """

    config: DecentConfig
    rule: str | None
    matrix: str
    gossip: Gossip
    compressor: Compressor | None
    gamma: float | None
    shards: Transport | None = None


def make_setup(replica: Replica, asked: DecentConfig, transports: Transports) -> AlgorithmSetup:
    """The exchange that the options, or a loaded state, ask for.

    Raises:
        ConfigError: a value is not allowed here.
    """
    rule = preset_of(asked, replica)
    if rule is None and not has_exchange_options(asked):
        with_preset(asked, {"algorithm": "pd"})  # refuses what would adjust the default, which this run cannot have
    config = asked if rule is None else with_preset(asked, json.loads(rule))
    compressor, gamma = None, None
    _check_weight_like_state(replica, config)
    topology = make_topology(config.topology, transports.inter_node.size)
    if config.algorithm == "cpd":
        check_topology(topology)
        compressor, gamma = compressor_and_gamma(config, topology, replica.parameters())
    elif config.overlap_steps:
        late = config.overlap_steps / min(periods_of(config.period))
        gamma = config.gamma if isinstance(config.gamma, float) else late_gamma(topology, late)
    gossip = make_gossip(config, transports, topology)
    return AlgorithmSetup(config, rule, digest_of(topology), gossip, compressor, gamma, transports.shards)


def preset_of(config: DecentConfig, replica: Replica) -> str | None:
    """How a run without exchange options exchanges, as JSON; None if it has any.

    The rule is kept in `param_groups`, because another release may have another default. A new run gets the best one
    that it can have. A loaded state says its own; one without an entry is of a time when parameters went around a ring
    at every 8th step.
    """
    group = replica.optimizer.param_groups[0]
    if has_exchange_options(config) or replica.weight_like or not config.sync_init:
        return None  # public copies need equal parameters at the start, and there are none of positions in the state
    if STEP in group:
        loaded: str | None = group.get(PRESET)
        if not is_slow_link_preset(loaded) or leaves_moments_open(config):
            return loaded
    return default_preset(config, replica)


def is_slow_link_preset(rule: str | None) -> bool:
    """Is it one that `period="auto"` has changed to?"""
    return rule is not None and (rule == SPARSE or "owner_momentum" in json.loads(rule))


def leaves_moments_open(config: DecentConfig) -> bool:
    """Does the config leave Adam's moments and the owners' to us? The rule for slow links changes both."""
    return not config.model_fields_set & {"averaged_moment", "momentum_pull", "owner_momentum"}


def default_preset(config: DecentConfig, replica: Replica) -> str:
    """The best exchange that these optimizers can have, as JSON."""
    adam, on_device = any(map(is_adam, replica.stepping)), config.message_path == "device"  # owners use host memory
    # After a warm-up Adam's second moment is that of averaged gradients for about 1 / (1 - beta2) steps.
    correct = adam and not config.warmup_steps
    if (correct or (adam and not on_device)) and has_plain_parameters(replica):
        rule = dict(DEFAULT_EXCHANGE_WITH_ADAM)
        if not (corrected_groups(replica) and with_preset(config, rule).averaged_moment):
            del rule["momentum_pull"]
        return json.dumps(rule)
    if groups_with_momentum(replica) and not on_device:
        return json.dumps(dict(DEFAULT_EXCHANGE_WITH_SGD))
    return json.dumps({**DEFAULT_EXCHANGE, "averaged_moment": correct})


def agree(
    replica: Replica,
    config: DecentConfig | ConfigError,
    transports: Transports,
    rest: Callable[[], dict[str, str]],
    learner: LearnsFromAverages | None,
    fresh: bool,
) -> AlgorithmSetup:
    """Compare options and parameters between the workers; collective.

    Args:
        config: the options, or what is wrong with them, which the other ranks are told before it is raised.
        rest: returns the claims about the rest of the model, which begins with rank 0's values.
        learner: the base optimizer, if it learns from averaged gradients.
        fresh: does the run begin here, so that public copies begin at the parameters as they are?

    Raises:
        ConfigError: a value is not allowed; every rank raises.
        Disagreement: the ranks differ in options, or in names, shapes or dtypes of parameters; every rank raises.
    """
    groups, parameters = replica.optimizer.param_groups, replica.parameters
    # Each rank compares with its counterparts on other hosts, and then with the ranks of its host.
    in_host = nullcontext(dict[str, str]()) if transports.intra_node is None else agreement(transports.intra_node)
    with in_host as alike_in_host, agreement(transports.inter_node, _IF_MISSING) as fingerprint:
        alike_in_host["config"] = repr(config)
        if isinstance(config, ConfigError):
            raise config
        replica.check_not_empty()
        check_layout(config, replica, transports)
        if config.averaged_moment and not any(map(is_adam, replica.stepping)):
            kinds = " and ".join(type(stepping_optimizer(one)).__name__ for one in replica.stepping)
            raise ConfigError(f"averaged_moment: allowed is False with {kinds}, True with Adam and AdamW")
        for group in groups[1:]:
            param_groups.check_alike(replica.optimizer, group)
        setup = make_setup(replica, config, transports)
        in_force = param_groups.enter(replica.optimizer, setup.config, setup.gamma, setup.rule)
        fingerprint.update(fingerprint_of(setup.config, setup.matrix, setup.compressor, in_force))
        if setup.compressor is not None and fresh and not config.sync_init and transports.inter_node.size > 1:
            fingerprint.update(digests(parameters()))
        fingerprint["base optimizer"] = replica.kind
        fingerprint["entries of its state that are mixed"] = ", ".join(replica.weight_like) or "none"
        fingerprint.update(describe(parameters()))
        fingerprint.update(replica.place)
        of_the_rest = rest()
        if fresh and config.sync_init:
            fingerprint.update(of_the_rest)
        if learner is not None:
            fingerprint.update(learner.fingerprint(setup.config))
    return setup


def _check_weight_like_state(replica: Replica, config: DecentConfig) -> None:
    """Raise `ConfigError` for rounds that would mix the parameters, but not the positions in the optimizer's state."""
    if replica.weight_like and isinstance(config.period, str):
        raise ConfigError(f"period: allowed is a number with {replica.kind}, got {config.period!r}")
    plain = {"algorithm": "pd", "overlap_steps": 0, "outer_momentum": 0.0, "parts": 1}
    for name, allowed in plain.items() if replica.weight_like else ():
        if (value := getattr(config, name)) != allowed:
            raise ConfigError(
                f"{name}: allowed is {allowed!r} with {replica.kind}, whose state holds places that "
                f"are mixed with the parameters ({', '.join(replica.weight_like)}), got {value!r}"
            )


def make_gossip(config: DecentConfig, transports: Transports, topology: Topology) -> Gossip:
    """The exchange of a round that the options ask for.

    Raises:
        ConfigError: it does not work with hosts.
    """
    bucket_bytes = bytes_of_buckets(config)
    if config.algorithm == "cpd":
        transport = transports.inter_node
        if transports.intra_node is not None and transports.shards is None:
            if config.message_path == "device":
                raise ConfigError('message_path: allowed is "host" with hosts and algorithm="cpd", got "device"')
            transport = HostTransport(transports.inter_node, transports.intra_node)
        kind_of_cpd = OneBitExchange if topology.name == COMMON else CompressedGossip
        return kind_of_cpd(transport, topology, bucket_bytes, config.seed)
    dtype = getattr(torch, config.message_dtype) if config.message_dtype else None
    if transports.intra_node is None or transports.shards is not None:
        kind = OverlappedGossip if config.overlap_steps else PeriodicGossip
        return kind(transports.inter_node, topology, bucket_bytes, dtype)
    if config.overlap_steps:
        raise ConfigError(f"overlap_steps: allowed is 0 with hosts, got {config.overlap_steps}")
    return HostGossip(transports.inter_node, transports.intra_node, topology, bucket_bytes, dtype)


def take_values_of_rank_0(
    replica: Replica, model: torch.nn.Module | None, buffers: Sequence[Tensor], transport: Transport, bucket_bytes: int
) -> None:
    """All workers begin with rank 0's parameters, stepped or not, positions in the state, and buffers; collective.

    A buffer that has another shape on some worker, as caches have, stays as it is on all.
    """
    others: list[Tensor] = [] if model is None else [p for p in model.parameters() if not is_ddp_ignored(p)]
    others += replica.shared_entries(transport, following=True).values()
    layouts = cast("list[list[object]]", transport.gather([(tuple(b.shape), b.dtype) for b in buffers]))
    alike = [buffer for buffer, *seen in zip(buffers, *layouts, strict=True) if all(one == seen[0] for one in seen)]
    everything = {id(t): t for t in (*replica.parameters().values(), *others, *alike)}
    broadcast_(transport, list(everything.values()), bucket_bytes)


def warn_about_options(replica: Replica, config: DecentConfig, gamma: float | None) -> None:
    """Warn of options and optimizers with which rounds do less than they could."""
    if config.overlap_steps and gamma is not None and gamma < 1 and config.gamma is None:
        logger.warning(
            "overlap_steps: corrections that come %d steps late are damped by gamma=%.2g, or workers would part",
            *(config.overlap_steps, gamma),
        )
    common = isinstance(config.topology, str) and config.topology == COMMON
    has_pull = (config.averaged_moment and corrected_groups(replica)) or groups_with_momentum(replica)
    if config.momentum_pull and not (common and has_pull):
        logger.warning(
            'momentum_pull: %g does nothing here; it is for topology="common", with SGD that has a momentum, or with '
            "Adam and AdamW of torch or DeepSpeed and averaged_moment=True",
            config.momentum_pull,
        )
    if config.waiting_rounds is not None and (not common or (config.order == "fresh" and config.waiting_rounds)):
        logger.warning(
            "waiting_rounds: %d does nothing here; it is for hidden rounds about a common model, which SGD with a "
            "momentum, Adam and AdamW have without an option of the exchange",
            config.waiting_rounds,
        )
    makers = {type(stepping_optimizer(one)).__module__.partition(".")[0] for one in replica.stepping}
    if config.shard_state and makers - {"torch", "decent_opt"}:
        logger.warning("%s sees this rank's parameters alone: right if it takes each for itself", replica.kind)
    if replica.recomputed and config.momentum_sync != "average":
        logger.warning(
            "%s computes parameters from something else than what they were, so what a round does to them is soon "
            'lost. If that lies in its state, momentum_sync="average" mixes it, too',
            replica.kind,
        )


def bytes_of_buckets(config: DecentConfig) -> int:
    """The upper limit of a message."""
    return int(config.bucket_mb * 1e6)
