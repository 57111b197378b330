"""The workers of the Trainer and of Accelerate: the hosts, for as long as DDP can keep the ranks of each equal.

A program may do what only a silent DDP bears, or load a run whose workers were ranks. From there on each rank is a
worker, and a line says why; with `host_size` it is an error.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from weakref import ref

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.checkpoint.anew import OF_ONE_RUN
from decent_opt.checkpoint.layout import bare
from decent_opt.checkpoint.mixture import watch
from decent_opt.communication import Hosts
from decent_opt.config import Source
from decent_opt.integrations.ddp import decentralize
from decent_opt.integrations.inside.ddp.host_choice import (
    DIFFERENT,
    SAVED_BY_RANKS,
    choose_hosts,
    note_hosts,
    saved_by_ranks,
    tell_or_refuse,
)
from decent_opt.integrations.inside.ddp.inside_host import average_inside, misses_gradients, settle_buckets
from decent_opt.integrations.inside.ddp.silence import NoReducer, silence
from decent_opt.integrations.inside.patience import wait_as_long_as
from decent_opt.optim import Decentralized
from decent_opt.rounds.checksums import checksums
from decent_opt.rounds.local_step import is_state_probe
from decent_opt.rounds.untraced import untraced

COMPARED_STEPS = 3
"""Before so many steps the ranks of a host compare their values: the first one often has a learning rate of 0."""

_FROZEN = "parameters were frozen, unfrozen or replaced after DDP was made"
_UNUSED = "some parameters get no gradient, and DDP has find_unused_parameters=False"


class Workers:
    """Decentralises an optimizer; collective. Call `take` when its model is under DDP.

    Attributes:
        optimizer: the one to step.
        hosts: None: each rank is a worker.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, config: Source) -> None:
        self._module, self._to_compare = bare(model), COMPARED_STEPS
        self._ddp: Any = None
        self.hosts: Hosts | None = None
        if not isinstance(optimizer, Decentralized) and _is_of_all_ranks(model):
            self.hosts = choose_hosts(self._module, optimizer, config)
        if self.hosts is None:
            self.optimizer = decentralize(model, optimizer, config=config)
        else:
            self.optimizer = Decentralized(optimizer, model=self._module, config=config, process_group=self.hosts)
            self.optimizer._subset = False  # a copy of it, and `_to_ranks`, may connect to the world
            self.optimizer.join = self._join  # type: ignore[method-assign, assignment]
            self.optimizer.register_step_pre_hook(self._before_step)
            self.optimizer.register_load_state_dict_pre_hook(self._before_load)
            self.optimizer.register_load_state_dict_post_hook(lambda loaded: note_hosts(loaded, self.hosts))
        # On the base and without `self`: this one must not keep an optimizer from being freed.
        self.optimizer.base.register_load_state_dict_post_hook(lambda loaded: note_hosts(loaded, None), prepend=True)
        note_hosts(self.optimizer, self.hosts)

    def take(self, model: nn.Module) -> None:
        """Have DDP average inside the host, or silence it; collective."""
        ddp: Any = getattr(model, "_orig_mod", model)
        for key, hook in list(ddp._forward_pre_hooks.items()):
            if isinstance(hook, _BeforeForward):  # of an earlier training
                del ddp._forward_pre_hooks[key]
        if self.hosts is not None and (obstacle := _obstacle(ddp)) is not None:
            self._to_ranks(obstacle)
        if self.hosts is None:
            decentralize(model, self.optimizer)
            return
        self._ddp = ddp
        ddp.decent_trained = _trained(ddp)  # on the model, which may be trained again by another optimizer
        average_inside(ddp, self.hosts.inside)
        settle_buckets(ddp)
        ddp.register_forward_pre_hook(_BeforeForward(self))
        wait_as_long_as(None, self.optimizer.rounds)
        watch(self._module, self.optimizer)

    def before_forward(self) -> None:
        """DDP knows the parameters that were trained when it was made, and waits for a gradient of each."""
        if self.hosts is None or not torch.is_grad_enabled():
            return
        if _trained(self._ddp) not in (self._ddp.decent_trained, []):
            self._to_ranks(_FROZEN)
        elif self._to_compare and misses_gradients(self._ddp):
            self._to_ranks(_UNUSED)

    @untraced
    def _before_step(self, *_: object) -> None:
        if self.hosts is None or self._ddp is None or not self._to_compare or is_state_probe(self.optimizer.base, None):
            return
        self._to_compare -= 1
        across, inside = self.optimizer.rounds.transports
        tensors = [t for p in self._module.parameters() if p.requires_grad for t in (p, p.grad) if t is not None]
        own = checksums({str(place): tensor.detach().to_dense() for place, tensor in enumerate(tensors)})
        if any(across.gather(any(inside.gather(misses_gradients(self._ddp))))):
            self._to_ranks(_UNUSED)
        elif any(across.gather(any(other != own for other in inside.gather(own)))):
            self._to_ranks(DIFFERENT)

    def _before_load(self, _: object, saved: dict[str, Any]) -> None:
        if self.hosts is None or not saved_by_ranks(saved["param_groups"][0]):
            return
        self._to_compare = COMPARED_STEPS
        if self.optimizer.rounds.config.host_size is None:  # else `checkpoint.load` gives all the mean
            self._to_ranks(SAVED_BY_RANKS, goes_on=False)

    def _join(self) -> AbstractContextManager[None]:
        if self.hosts is not None:
            self._to_ranks("join() lets ranks take different numbers of steps")
        return Decentralized.join(self.optimizer)

    def _to_ranks(self, obstacle: str, goes_on: bool = True) -> None:
        """Each rank is a worker from here on; collective. A run that goes on does so from the hosts' average."""
        optimizer = self.optimizer
        tell_or_refuse(optimizer.rounds.config, obstacle)
        if goes_on and optimizer.decent_step:
            optimizer.consensus_()
        optimizer.close()
        for entries in optimizer.state.values():
            for key in OF_ONE_RUN:
                entries.pop(key, None)
        self.hosts = None
        note_hosts(optimizer, None)
        wait_as_long_as(None, optimizer.connect())
        if self._ddp is not None:
            silence(self._ddp)
            self._ddp.reducer, self._ddp.logger = NoReducer(), None  # it may be waiting for gradients


class _BeforeForward:
    """A hook of the DDP model. Copies and pickles of the model take one along that keeps them silent."""

    def __init__(self, workers: Workers | None = None) -> None:
        self.workers: Callable[[], Workers | None] = (lambda: None) if workers is None else ref(workers)

    @torch.compiler.disable
    def __call__(self, ddp: DistributedDataParallel, inputs: object) -> None:
        if (workers := self.workers()) is not None:
            workers.before_forward()
        if workers is None or workers.hosts is None:
            ddp.require_backward_grad_sync = False  # the end of a `no_sync` may have switched it on again

    def __reduce__(self) -> tuple[Any, ...]:
        return _BeforeForward, ()


def _trained(model: nn.Module) -> list[int]:
    return [id(p) for p in model.parameters() if p.requires_grad]


def _is_of_all_ranks(model: nn.Module) -> bool:
    ddp = getattr(model, "_orig_mod", model)
    return not isinstance(ddp, DistributedDataParallel) or ddp.process_group is torch.distributed.group.WORLD


def _obstacle(ddp: nn.Module) -> str | None:
    if not isinstance(ddp, DistributedDataParallel) or not ddp.require_backward_grad_sync or ddp._comm_hooks:
        return "the model is under no DDP that averages its gradients"
    if getattr(ddp, "decent_trained", None) not in (None, _trained(ddp)):
        return _FROZEN
    recompute = [getattr(part, "_gradient_checkpointing_func", None) for part in ddp.modules()]  # of transformers
    if ddp.find_unused_parameters and any(getattr(f, "keywords", {}).get("use_reentrant") for f in recompute):
        return "gradient checkpointing has use_reentrant=True, and DDP has find_unused_parameters=True"
    return None
