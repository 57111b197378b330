"""Resume on another number of workers: all start alike, from the mean of what was saved.

    x_k' = (1/N) sum_i x_i           for each of the n new workers: the consensus model of the N saved ones

The mean of the workers moves like one optimizer on the mean gradient (for SGDM exactly, any doubly stochastic W), and
its momentum is the mean of theirs; so all floating state of the base optimizer and of outer momentum is averaged.
Counters are rank 0's. Of what only makes sense between the old workers:

    corrections of a round in flight     sum to zero over the workers, so the mean has them already
    public copies, pulls                 begin anew: one exact average at the next round, then xhat = x
    residuals of error feedback          every worker gets the mean, so (1/n) sum_k e_k, what the averaged gradient is
                                         still owed, is kept
    control variates h_i, hbar           every worker gets the mean of the h_i, which is hbar

Each of the new workers reads some of the saved replicas, and they add up what they have read.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import itemgetter
from typing import Any, cast

import torch
from torch import Tensor, nn

from decent_opt.checkpoint.files import emptied, filled, names_in
from decent_opt.checkpoint.rank_local import OF_ONE_RUN, without
from decent_opt.checkpoint.replica import Replica
from decent_opt.checkpoint.sharing import batches
from decent_opt.communication import Transport, agreement
from decent_opt.errors import ConfigError
from decent_opt.state.optimizer_state import REMAINDER


def resized(
    own: Sequence[Replica],
    saved: int,
    across: Transport,
    model: nn.Module | None = None,
    optimizer: torch.optim.Optimizer | None = None,
) -> dict[str, Any]:
    """The mean of all saved replicas; collective.

    Args:
        own: those that this rank reads.
        saved: N.
        across: to the ranks that want the same tensors; together they read all replicas, each once.
        model, optimizer: tell which 16-bit parameter a remainder in the optimizer's state belongs to.

    Raises:
        ConfigError: a replica cannot be read; not before the others have what they wait for.
    """
    with agreement(across):
        outlines_here = [_outline(replica) for replica in own]
    told = cast("list[list[tuple[int, dict[str, Any]]]]", across.gather(outlines_here))
    outlines = sorted((outline for some in told for outline in some), key=itemgetter(0))
    rest, tensors = emptied(_merged([outline for _, outline in outlines]))
    sizes = {name: tensor for name, tensor in tensors.items() if tensor.is_meta}
    failure: ConfigError | None = None
    for batch in batches({name: tensor.nbytes for name, tensor in sizes.items()}):
        wide = reduce(torch.promote_types, (sizes[name].dtype for name in batch), torch.float32)
        total = torch.zeros(sum(sizes[name].numel() for name in batch), dtype=wide)
        sums = dict(zip(batch, total.split([sizes[name].numel() for name in batch]), strict=True))
        try:
            for replica in own:
                for name, value in replica.read(replica.names & sums.keys()).items():
                    sums[name] += value.reshape(-1)
        except ConfigError as error:
            failure = failure or error
        across.average_([total])
        total *= across.size / saved
        tensors.update({name: flat.view(sizes[name].shape) for name, flat in sums.items()})
    if failure is not None:
        raise failure
    _split_remainders(tensors, model, optimizer)
    tensors.update({name: tensors[name].to(kind.dtype) for name, kind in sizes.items()})
    state: dict[str, Any] = filled(rest, tensors)
    return state


def _outline(replica: Replica) -> tuple[int, dict[str, Any]]:
    """Its first rank and its state, in which tensors that are to be averaged have no values."""
    rest = without({**replica.rest, "extra": None}, OF_ONE_RUN)
    sizes = {name: replica.sizes()[name] for name in names_in(rest)}
    counts = replica.read([name for name, tensor in sizes.items() if not _is_averaged(tensor)])
    return replica.home.rank, filled(rest, {**sizes, **counts})


def _is_averaged(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _merged(states: Sequence[Any]) -> Any:
    """What any of them has; a parameter that was not used on a rank has no momentum there, which is zero."""
    if not isinstance(states[0], dict):
        return states[0]
    keys = dict.fromkeys(key for state in states if isinstance(state, dict) for key in state)
    return {key: _merged([state[key] for state in states if isinstance(state, dict) and key in state]) for key in keys}


def _split_remainders(
    means: dict[str, Tensor], model: nn.Module | None, optimizer: torch.optim.Optimizer | None
) -> None:
    """A 16-bit parameter is rounded from its mean value, parameter and remainder, and the remainder is what is left."""
    if model is None or optimizer is None:
        return
    names: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(parameter), []).append(f"/model/{name}")
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    for index, parameter in enumerate(parameters):
        remainder, own = f"/optimizer/state/{index}/{REMAINDER}", names.get(id(getattr(parameter, "whole", parameter)))
        if remainder in means and own:
            value = means[own[0]] + means[remainder]
            rounded = value.to(parameter.dtype).float()
            means.update(dict.fromkeys(own, rounded))
            means[remainder] = value - rounded
