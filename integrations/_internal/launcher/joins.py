"""Let an unmodified script train on uneven inputs with torch's `Join`, which is also behind DDP's `join()`.

torch would have a rank without batches answer the others' all-reduces, and finally broadcast one replica. With local
steps, that rank takes empty steps instead (`Worker.join`), and the replicas are averaged at the end.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.distributed.algorithms.join import Join, JoinHook
from torch.nn.parallel import DistributedDataParallel

from decent_opt._patching import once, patch
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher.averaging import average_replicas, rounds_of
from decent_opt.integrations._internal.launcher.ddp_passes import loop_for
from decent_opt.integrations._internal.launcher.skips import end_open_steps
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring.optimizer_steps import trains


@once
def patch_joins() -> None:
    """Patch `Join` for the models that take local steps."""
    original_init = Join.__init__
    original_enter = Join.__enter__
    original_exit = Join.__exit__

    @functools.wraps(original_init)
    def __init__(
        self: Any, joinables: list[Any], enable: bool = True, throw_on_early_termination: bool = False, **kwargs: Any
    ) -> None:
        owners = [_owner_of(one) if enable else None for one in joinables]
        self.local_steps = None
        if not any(owners):
            original_init(self, joinables, enable, throw_on_early_termination, **kwargs)
        elif any(owner is not owners[0] for owner in owners):
            raise ConfigError(
                "Join must have only DDP models that share their optimizer with local steps, got "
                f'{[type(one).__name__ for one in joinables]}. Use algorithm="allreduce".'
            )
        elif throw_on_early_termination:  # All ranks then stop after the same step.
            original_init(self, joinables, enable, throw_on_early_termination, **kwargs)
            self._join_hooks = [_Average()]
        else:
            self.local_steps = owners[0]

    @functools.wraps(original_enter)
    def __enter__(self: Any) -> Any:
        if self.local_steps is None:
            return original_enter(self)
        self.block = _uneven_steps(self.local_steps)
        return self.block.__enter__()

    @functools.wraps(original_exit)
    def __exit__(self: Any, *error: Any) -> Any:
        return original_exit(self, *error) if self.local_steps is None else self.block.__exit__(*error)

    patch("torch.distributed.algorithms.join.Join", __init__=__init__, __enter__=__enter__, __exit__=__exit__)


class _Average(JoinHook):
    def post_hook(self, is_last_joiner: bool) -> None:
        average_replicas()


def _owner_of(joinable: object) -> Any:
    """Return the loop or the optimizer that takes the local steps of a model, or None. Collective."""
    if not isinstance(joinable, DistributedDataParallel):
        return None
    prepared = (one for one in script.registered if hasattr(one, "join") and trains(rounds_of(one).optimizer, joinable))
    return loop_for(joinable) or next(prepared, None)


@contextmanager
def _uneven_steps(owner: Any) -> Iterator[None]:
    """Enclose steps between which the ranks neither meet nor share scalars, because some may have left their loop."""
    average_replicas()
    rendezvous = script.rendezvous
    script.rendezvous = None
    script.is_uneven = True
    try:
        with owner.join():
            yield
            end_open_steps()
    finally:
        script.is_uneven = False
        script.rendezvous = rendezvous
    average_replicas()
