"""Turn options into a validated `AlgorithmSetup`. This is the only place that maps options to an algorithm."""

from __future__ import annotations

import logging

from decent_opt._private_api import LOCAL_STEPS
from decent_opt._upgrades import upgrade_state
from decent_opt.communication.transport import weights_of
from decent_opt.config import DecentConfig
from decent_opt.config.method import ResolvedMethod, resolve_method
from decent_opt.errors import ConfigError
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.local_steps.algorithm import Algorithm, AlgorithmSetup
from decent_opt.local_steps.cpd.algorithm import CPDSGDMAlgorithm
from decent_opt.local_steps.pd.algorithm import PDSGDMAlgorithm
from decent_opt.local_steps.state.replica import Replica
from decent_opt.local_steps.state.saved_method import saved_method
from decent_opt.replica.transports import Transports
from decent_opt.topology import make_topology
from decent_opt.topology.base import WeightedTopology

logger = logging.getLogger(__name__)


def method_to_run(replica: Replica, requested: DecentConfig, is_first: bool) -> ResolvedMethod:
    """Return the method of the requested options, or that of the optimizer's state if the run continues it.

    This also upgrades the state of an earlier release, and says so on the first worker.
    """
    replica.check_not_empty()
    if isinstance(replica.optimizer, LearnsFromAverages):  # Its rules depend on the period, and count periods.
        requested = requested.with_fixed_period()
    method = resolve_method(requested, saved_method(replica.optimizer.param_groups[0]))
    if upgrade_state(replica, method.config.averaged_moment) and is_first:
        logger.warning(
            "The resumed run was saved by an earlier onebit, with a global model. It continues as CPD-SGDM, from "
            "the average of its replicas and with its optimizer state."
        )
    return method


def make_setup(replica: Replica, config: DecentConfig, transports: Transports) -> AlgorithmSetup:
    """Choose and validate the algorithm of a resolved method. Does not communicate.

    Raises:
        ConfigError: an option is not supported in this setting.
    """
    if not config.has_rounds:
        raise ConfigError(
            'algorithm must be "onebit", "pd" or "cpd" for a hook that runs rounds, such as gossip_hook, got '
            f'"{config.algorithm}". Register quantized_hook or block_sparse_hook, or call decentralize().'
        )
    LOCAL_STEPS.check()
    _check_weight_like_state(replica, config)
    topology = make_topology(config.topology, transports.inter_node.size)
    algorithm: type[Algorithm] = PDSGDMAlgorithm if config.algorithm == "pd" else CPDSGDMAlgorithm
    compressor, gamma = algorithm.configure(config, topology, replica, transports)
    if len(set(weights := weights_of(transports.inter_node))) > 1:
        topology = WeightedTopology(topology, weights)
    return AlgorithmSetup(algorithm, config, transports, topology, compressor, gamma)


def make_setup_after_regrouping(replica: Replica, config: DecentConfig, transports: Transports) -> AlgorithmSetup:
    """Like `make_setup`, but fall back to a ring if the topology does not exist for the new number of workers."""
    try:
        return make_setup(replica, config, transports)
    except ConfigError:  # for example, a hypercube of seven workers
        return make_setup(replica, DecentConfig.load(config, topology="ring"), transports)


def _check_weight_like_state(replica: Replica, config: DecentConfig) -> None:
    """Raise `ConfigError` for rounds that would mix the parameters but not the optimizer's weight-like state."""
    replica.may_keep_weights = config.algorithm == "pd"
    if replica.recomputed and not (replica.weight_like or replica.may_keep_weights):
        raise ConfigError(
            f'algorithm must be "allreduce" with {replica.kind}, whose step would undo the rounds because it does not '
            f"compute the parameters from their previous values, got {config.algorithm!r}"
        )
    if not replica.weight_like:
        return
    supported = {"algorithm": "pd", "overlap_steps": 0, "outer_momentum": 0.0, "parts": 1}
    for name, allowed in supported.items():
        if (value := getattr(config, name)) != allowed:
            raise ConfigError(
                f"{name} must be {allowed!r} with {replica.kind}, whose state holds weight-like tensors that are "
                f"averaged with the parameters ({', '.join(replica.weight_like)}), got {value!r}"
            )
    if isinstance(config.period, str):
        raise ConfigError(f"period must be a number with {replica.kind}, got {config.period!r}")
