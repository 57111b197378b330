"""DeepSpeed's Muon under ZeRO-3, with each matrix sent only to the rank that orthogonalizes it.

DeepSpeed all-gathers the gradient and the momentum, calls `muon_update` on one rank, and all-gathers both results.
We call it with the same values, so the step is bit-identical.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt._private_api import ZERO3_MUON
from decent_opt.allreduce.sharded.matrix_exchange import DirectExchange, Split, Transfer, assign_owners
from decent_opt.exchange.attachment import Attachment
from decent_opt.exchange.sharded import ShardedCollectives


def runs_muon_in_step(engine: Any) -> bool:
    """Return whether Muon works on the reduced shards. Other stages and older versions need whole gradients."""
    has_muon = engine.zero_optimization_stage() == 3 and getattr(engine.optimizer, "use_muon", False)
    return has_muon and ZERO3_MUON.is_available(engine.optimizer)


def send_to_owners(engine: Any, attachment: Attachment) -> bool:
    """Replace the collectives of an engine's Muon, and return True, unless it keeps the momentum for offloading."""
    zero = engine.optimizer
    sharded = attachment.sharded
    if not runs_muon_in_step(engine) or zero.offload_optimizer or zero.save_muon_momentum_buffer_in_memory:
        return False
    indices = [index for index, members in enumerate(zero.fp16_groups) if members and zero.sub_groups_using_muon[index]]
    sizes = {parameter.ds_process_group.size() for index in indices for parameter in zero.fp16_groups[index]}
    # Experts and MiCS have smaller groups, of which only some may span hosts.
    if not indices or sizes | {zero.partition_count} != {sharded.active[0].group.size}:
        return False
    attachment.replacements.wrap(zero, "_apply_muon_to_accumulated_grads", lambda _: _apply(zero, sharded, indices))
    return True


@torch.no_grad()
def _apply(zero: Any, sharded: ShardedCollectives, indices: list[int]) -> None:
    exchange = DirectExchange(sharded.active[0].group, sharded.state.meter)
    for index in indices:
        zero.sub_groups_lacking_loss_scale.add(index)
        _update_sub_group(zero, index, exchange)


def _update_sub_group(zero: Any, index: int, exchange: DirectExchange) -> None:
    """Advance the momentum, and replace the shards of the gradients with those of the updates."""
    parameters = zero.fp16_groups[index]
    gradients = zero.averaged_gradients[index]
    momenta = _momentum_shards(zero, index)
    ranks = zero.partition_count
    for owners in assign_owners({key: parameter.ds_numel for key, parameter in enumerate(parameters)}, [ranks]):
        transfers = []
        for key, (owner,) in owners.items():
            pair = torch.stack([shards[key].to(zero.communication_data_type) for shards in (gradients, momenta)])
            transfers.append(Transfer(pair, Split(torch.Size([2, ranks * pair.shape[1]]), 1, ranks), owner))
        pairs = exchange.gather(transfers)
        owned = [parameters[key] for key, (owner,) in owners.items() if owner == exchange.rank]
        for parameter, pair in zip(owned, pairs, strict=True):
            _update_(zero, parameter, pair[:, : parameter.ds_numel])
        exchange.scatter_(transfers, pairs)
        for key, transfer in zip(owners, transfers, strict=True):
            gradients[key].copy_(transfer.shard[0])
            momenta[key].copy_(transfer.shard[1])


def _momentum_shards(zero: Any, index: int) -> list[Tensor]:
    master = zero.fp32_partitioned_groups_flat[index]
    if "momentum_buffer" not in zero.optimizer.state.get(master, {}):
        zero._create_momentum_buffer(zero.fp16_partitioned_groups_flat_numel[index], index, master.ds_id)
    flat = zero.optimizer.state[master]["momentum_buffer"]
    return list(flat.split([parameter.partition_numel() for parameter in zero.fp16_groups[index]]))


def _update_(zero: Any, parameter: Any, pair: Tensor) -> None:
    """Turn two rows with a whole gradient and its momentum into the update and the new momentum."""
    from deepspeed.runtime.zero.muon.original_muon import muon_update

    # Copies, because a compiled function cannot always mutate inputs that share their storage.
    gradient, momentum = (row.view(parameter.ds_shape).clone() for row in pair)
    options = {"beta": zero.muon_beta, "ns_method": zero.muon_ns_method}
    if hasattr(parameter, "muon_num_heads"):  # optional for DeepSpeed too
        options["num_heads"] = parameter.muon_num_heads
    pair[0] = muon_update(gradient, momentum, **options).flatten()
    pair[1] = momentum.flatten()
