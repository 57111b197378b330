"""Mirror an optimizer of DTensors in an optimizer of shards, so that a script can keep using the former.

Schedulers and checkpoint tools need the model's own parameters in the groups, and DTensors in the state. Local steps
need plain tensors, and add entries that differ between replicas. Both optimizers share the memory of their moments.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.shards import Shard
from decent_opt.state.param_groups import without_ours
from decent_opt.state.replica import OWN_PREFIX


class OptimizerMirror:
    """Copies hyperparameters and state entries between the script's optimizer and the one that takes its steps.

    Attributes:
        original: The script's optimizer, which never has any of decent-opt's entries.
        local: A copy without hooks. `ShardedModel.take_over` must replace its parameters before any method is called.
    """

    def __init__(self, original: Optimizer) -> None:
        self.original = original
        self.local = object.__new__(type(original))
        # A scheduler has bound `step` to the original.
        kept = {key: value for key, value in vars(original).items() if key != "step" and not _holds_hooks(key)}
        kept["defaults"] = dict(original.defaults)
        kept["param_groups"] = [dict(group) for group in original.param_groups]
        kept["state"] = defaultdict(dict, original.state)
        Optimizer.__setstate__(self.local, kept)
        # For each shard and key, the local value and the original's. Creating DTensors in every step would be slow.
        self._pairs: dict[Shard, dict[str, tuple[Any, Any]]] = {}

    def added_groups(self) -> list[dict[str, Any]]:
        """Return the groups that only the original has, with shards as their parameters."""
        added = self.original.param_groups[len(self.local.param_groups) :]
        if not all(isinstance(p, DTensor) for group in added for p in group["params"]):
            raise ConfigError("A new parameter group must hold only sharded parameters with local steps under FSDP2.")
        return [group | {"params": list(map(Shard.of, group["params"]))} for group in added]

    def update_local(self) -> None:
        """Adopt the script's changes, such as a new learning rate or a loaded state."""
        for source, group in zip(self.original.param_groups, self.local.param_groups, strict=True):
            if list(map(id, source["params"])) != [id(shard.whole) for shard in group["params"]]:
                raise ConfigError(
                    "A parameter group must keep its parameters after the first training pass with local steps under "
                    "FSDP2. Use add_param_group for new ones, and call decentralize, if at all, before that pass."
                )
            group.update(source, params=group["params"])
            for shard in group["params"]:
                entries = self.original.state.get(shard.whole, {})
                pairs = self._pairs.setdefault(shard, {})
                for key in pairs.keys() - entries.keys():
                    self.local.state[shard].pop(key, None)
                for key, value in entries.items():
                    if key not in pairs or pairs[key][1] is not value:
                        self.local.state[shard][key] = value._local_tensor if isinstance(value, DTensor) else value
                        pairs[key] = (self.local.state[shard][key], value)

    def update_original(self) -> None:
        """Show the script what a step has changed."""
        for target, group in zip(self.original.param_groups, self.local.param_groups, strict=True):
            target.update(_plain(without_ours(group)), params=target["params"])
            for shard in group["params"]:
                known = self._pairs.get(shard, {})
                pairs = {}
                for key, value in _plain(self.local.state.get(shard, {})).items():
                    is_known = key in known and known[key][0] is value
                    pairs[key] = known[key] if is_known else (value, _as_whole(value, shard))
                    self.original.state[shard.whole][key] = pairs[key][1]
                for key in known.keys() - pairs.keys():
                    self.original.state.get(shard.whole, {}).pop(key, None)
                self._pairs[shard] = pairs


def _holds_hooks(attribute: str) -> bool:
    return attribute.startswith("_optimizer_") and attribute.endswith("_hooks")


def _plain(entries: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in entries.items() if not str(key).startswith(OWN_PREFIX)}


def _as_whole(value: Any, shard: Shard) -> Any:
    return shard.as_part(value) if isinstance(value, Tensor) and value.shape == shard.shape else value
