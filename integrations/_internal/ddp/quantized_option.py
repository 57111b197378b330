"""`decentralize(ddp_model, optimizer, algorithm="allreduce")`: connect the optimizer's all-reduce to DDP."""

from __future__ import annotations

import logging
from weakref import WeakKeyDictionary

from torch.nn.parallel import DistributedDataParallel

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.no_sync import is_grad_sync_disabled
from decent_opt.integrations._internal.ddp.script_hooks import hook_of, install_hook, is_installed
from decent_opt.integrations.ddp_quantized import QuantizedState
from decent_opt.monitoring.bypass import watch_ddp

logger = logging.getLogger(__name__)


# DDP accepts only one hook, but a model may get a second optimizer.
_states: WeakKeyDictionary[DistributedDataParallel, QuantizedState] = WeakKeyDictionary()


def register_quantized_hook(
    ddp: DistributedDataParallel, allreduce: QuantizedAllReduce, config: DecentConfig, inside_hosts: bool = False
) -> None:
    """Make DDP average its gradients with this all-reduce, during the backward pass.

    Args:
        inside_hosts: whether DDP's process group has only the ranks of one host.

    Raises:
        ConfigError: the model's hook can neither stay nor be replaced, or DDP cannot know which parameters other hosts
            have used.
    """
    if is_grad_sync_disabled(ddp):
        return  # it is a plain module now, so the worker averages the gradients in the step
    algorithm = config.algorithm
    if inside_hosts and (ddp.find_unused_parameters or ddp.static_graph):
        raise ConfigError(
            f'hosts must be None with algorithm="{algorithm}" and find_unused_parameters or static_graph. '
            "Build DistributedDataParallel on all ranks; hosts are then detected automatically."
        )
    if ddp in _states and is_installed(ddp):
        if _states[ddp].allreduce.method != allreduce.method:
            logger.warning(
                "A DDP model has only one hook, so all its gradients now use %s instead of %s.",
                allreduce.method.removeprefix("hadamard:"),
                _states[ddp].allreduce.method.removeprefix("hadamard:"),
            )
        _states[ddp].use(allreduce)
    else:
        hook = hook_of(ddp)
        # Inside hosts, only our hook would connect them.
        if hook is not None and (hook.is_ours or (inside_hosts and not hook.is_mean_of(ddp))):
            raise ConfigError(
                f'model must not have a communication hook with algorithm="{algorithm}", which registers its own, got '
                f"{hook.name}. Remove the call of register_comm_hook."
            )
        _states[ddp] = QuantizedState.around(allreduce)
    if install_hook(ddp, _states[ddp], None if inside_hosts else config):
        watch_ddp(ddp.module, allreduce.monitor.report)
    allreduce.index(ddp.module.parameters())
