"""Resume on a different number of workers, all of which start from the mean of the saved replicas.

    x_k' = (1/N) sum_i x_i           for each of the n new workers: the consensus model of the N saved ones

The mean of the workers evolves like a single optimizer on the mean gradient (exactly for SGDM, with any doubly
stochastic W), and its momentum is the mean of their momenta. All floating-point state of the base optimizer and of the
outer momentum is therefore averaged. Counters come from rank 0. State that is tied to the old workers is handled as
follows:

    pending corrections of a round         sum to zero over the workers, so the mean already includes them
    public copies                          are reset: the next round takes an exact average, then xhat = x
    error-feedback residuals               every worker gets the mean, which preserves (1/n) sum_k e_k, the
                                           residual of the averaged gradient
    control variates h_i, hbar             every worker gets the mean of the h_i, which is hbar

Each new worker reads some of the saved replicas, and the workers all-reduce their partial sums.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor, nn

from decent_opt.checkpoint.files import emptied, filled, names_in
from decent_opt.checkpoint.rank_local import OF_ONE_RUN, without
from decent_opt.checkpoint.replica import Replica, dequantized
from decent_opt.checkpoint.sharing import batches
from decent_opt.communication import Transport, agreement
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.optimizer_state import REMAINDER


def resized(
    own: Sequence[Replica],
    saved: int,
    across: Transport,
    place: Callable[[str, Tensor], Tensor],
    model: nn.Module | None = None,
    optimizer: torch.optim.Optimizer | None = None,
) -> dict[str, Any]:
    """Return the mean of all saved replicas. This is a collective operation.

    Args:
        own: The replicas that this rank reads.
        saved: The number of saved replicas, N.
        across: The connection to the ranks that need the same tensors. Together they read each replica once.
        place: Moves a mean to where it waits for the others.
        model, optimizer: Used to match each remainder in the optimizer's state with its 16-bit parameter.

    Raises:
        ConfigError: If a replica cannot be read. The collectives finish first, so that no other rank hangs.
    """
    with agreement(across):
        outlines_here = [_outline(replica) for replica in own]
    gathered = across.gather(outlines_here)
    outlines = sorted((outline for some in gathered for outline in some), key=itemgetter(0))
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
                    sums[name].add_(dequantized(value).reshape(-1), alpha=replica.home.about.weight)
        except ConfigError as error:
            failure = failure or error
        across.average_([total])
        total *= across.size / saved
        tensors.update({name: place(name, flat.view(sizes[name].shape)) for name, flat in sums.items()})
    if failure is not None:
        raise failure
    _split_remainders(tensors, model, optimizer)
    for name, kind in sizes.items():
        tensors[name] = tensors[name].to(kind.dtype)
    state: dict[str, Any] = filled(rest, tensors)
    return state


def _outline(replica: Replica) -> tuple[int, dict[str, Any]]:
    """Return a replica's home rank and its state, with meta tensors in place of the tensors to be averaged."""
    rest = without({**replica.rest, "extra": None}, OF_ONE_RUN)
    sizes = {name: replica.sizes()[name] for name in names_in(rest)}
    counts = replica.read([name for name, tensor in sizes.items() if not _is_averaged(tensor)])
    return replica.home.rank, filled(rest, {**sizes, **counts})


def _is_averaged(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _merged(states: Sequence[Any]) -> Any:
    """Return the union of nested states. A parameter unused on some rank has no momentum there, which counts as 0."""
    if not isinstance(states[0], dict):
        return states[0]
    keys = dict.fromkeys(key for state in states if isinstance(state, dict) for key in state)
    return {key: _merged([state[key] for state in states if isinstance(state, dict) and key in state]) for key in keys}


def _split_remainders(
    means: dict[str, Tensor], model: nn.Module | None, optimizer: torch.optim.Optimizer | None
) -> None:
    """Round each 16-bit parameter from the mean of parameter plus remainder, and keep the error as its remainder."""
    if model is None or optimizer is None:
        return
    names: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(parameter), []).append(f"/model/{name}")
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    for index, parameter in enumerate(parameters):
        remainder, own = f"/optimizer/state/{index}/{REMAINDER}", names.get(id(getattr(parameter, "whole", parameter)))
        if remainder in means and own:
            value = means[own[0]].to(means[remainder].device) + means[remainder]
            rounded = value.to(parameter.dtype).float()
            means.update(dict.fromkeys(own, rounded))
            torch.sub(value, rounded, out=means[remainder])
