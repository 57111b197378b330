"""Let a plain optimizer that has loaded the state of local steps continue from the workers' average.

This happens at its next step. Only then is it known that the script does not ask for local steps after loading.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt.communication import connect, time_limit
from decent_opt.config.buckets import BUCKET_MB
from decent_opt.config.method import warn_of_average
from decent_opt.local_steps.state.replica_mean import average_replicas_, has_state_of_local_steps, remove_own_entries
from decent_opt.monitoring.optimizer_events import members_of
from decent_opt.monitoring.optimizer_steps import trains
from decent_opt.monitoring.process import is_decentralized, process

_KEEPS_STATE = "_decent_keeps_state"  # An attribute of an optimizer whose entries are not ours to drop.


def check_loaded_state(optimizer: Optimizer, models: Iterable[DistributedDataParallel]) -> None:
    """Before a step, drop the state of local steps if one of these models, or Horovod, averages the gradients.

    With DDP, the ranks then average whatever they have loaded differently, which is collective.
    """
    if has_state_of_local_steps(optimizer) and _KEEPS_STATE not in vars(optimizer):
        _resume_from_average(optimizer, models)


@untraced
def _resume_from_average(optimizer: Optimizer, models: Iterable[DistributedDataParallel]) -> None:
    model = next((model for model in models if trains(optimizer, model)), None)
    is_averaged = hasattr(optimizer, "_allreduce_grad_async") if model is None else not _takes_local_steps(model)
    members = [optimizer, *members_of(optimizer)]
    if not is_averaged or is_decentralized(optimizer) or any(map(_has_gossip_state, members)):
        vars(optimizer)[_KEEPS_STATE] = True
        return
    loaded = list(filter(has_state_of_local_steps, members))  # A container may share its members' groups.
    for member in loaded:
        remove_own_entries(member)
    if model is not None:  # Horovod's scripts broadcast their state.
        with closing(connect(model.process_group, time_limit(model.process_group))) as transport:
            for member in loaded:
                average_replicas_(member, transport, BUCKET_MB * 10**6)
    warn_of_average(f"The state of {type(optimizer).__name__}")


def _takes_local_steps(model: DistributedDataParallel) -> bool:
    if any(hasattr(state, "rounds") for _, state in model._comm_hooks):  # a `GossipState`
        return True
    served: list[Any] = list(filter(is_decentralized, process.served_optimizers))
    return any(
        optimizer.rounds.config.has_rounds and any(trains(wrapper, model) for wrapper in optimizer.wrappers)
        for optimizer in served
    )


def _has_gossip_state(optimizer: Optimizer) -> bool:
    """Return whether a `GossipState` runs its rounds from this optimizer's hooks."""
    hooks = getattr(optimizer, "_optimizer_step_post_hooks", {}).values()
    return any(hasattr(getattr(hook, "__self__", None), "rounds") for hook in hooks)
