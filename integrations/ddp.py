"""Replace DistributedDataParallel's gradient all-reduce with a method for slow networks.

`decentralize` takes the DDP model and the optimizer, and returns the optimizer to step:

    optimizer = decentralize(ddp_model, optimizer, algorithm="pd", period=8, topology="ring")

`gossip_hook` is a communication hook, for code that can register a hook but cannot replace the optimizer:

    ddp_model.register_comm_hook(GossipState(optimizer, ddp=ddp_model, algorithm="pd", period=8), gossip_hook)

By default, `decentralize` instead registers `quantized_hook` and leaves the rest of DDP as it is.
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, overload

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from decent_opt import islands
from decent_opt._patching import replaced
from decent_opt._private_api import GOSSIP_HOOK
from decent_opt._warnings import warn_for_job
from decent_opt.checkpoint.mixture import watch
from decent_opt.communication import DistributedTransport, Hosts, connect, host_groups, ring_all_reduce_bytes
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.errors import ConfigError
from decent_opt.exchange.quantized_mean import QuantizedMean
from decent_opt.integrations._internal.ddp.hook_state import all_reduced
from decent_opt.integrations._internal.ddp.integration import DDPIntegration
from decent_opt.integrations._internal.ddp.pipeline_stages import reject_pipeline_stages
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.local_steps.state.optimizer_state import for_base, restore_own_entries
from decent_opt.local_steps.state.param_groups import STEP
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import Monitor, RoundRecord, engine_info
from decent_opt.monitoring.optimizer_events import closure_in, with_closure
from decent_opt.optim import Decentralized
from decent_opt.optim.multi import CombinedOptimizer, together
from decent_opt.optim.worker import wait_as_long_as
from decent_opt.replica.initial_sync import parameters_of
from decent_opt.replica.optimizer_step import Scaling, called, is_state_probe

__all__ = ["GossipState", "Hosts", "decentralize", "gossip_hook", "host_groups"]

logger = logging.getLogger(__name__)
_SUSPICIOUS_BACKWARDS = 256


@overload
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    config: Source = None,
    hosts: Hosts | None = None,
    meet: str | None = None,
    **options: Any,
) -> Decentralized: ...
@overload
def decentralize(
    model: nn.Module,
    optimizer: Sequence[torch.optim.Optimizer],
    *,
    config: Source = None,
    hosts: Hosts | None = None,
    meet: str | None = None,
    **options: Any,
) -> list[Decentralized]: ...
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *,
    config: Source = None,
    hosts: Hosts | None = None,
    meet: str | None = None,
    **options: Any,
) -> Decentralized | list[Decentralized]:
    """Replace DDP's all-reduce with a method for slow networks, and return the optimizer to step.

    With `algorithm="allreduce"`, the default, and with `"sparse"` or `"blocks"`, DDP keeps averaging gradients, through
    `quantized_hook`, and its `no_sync`, buffers and `find_unused_parameters` work as before. The gradients of a plain
    module are averaged at the end of each backward pass outside `optimizer.no_sync()`.

    Args:
        model: A `DistributedDataParallel` model, which may be compiled, or a plain module, since DDP is not required.
            With local steps, DDP's gradient all-reduce, its exchange of the used-parameter map
            (`find_unused_parameters`) and its buffer broadcast are disabled permanently. `no_sync` still says in which
            backward passes the ranks of a host do not average their gradients.
        optimizer: A torch optimizer for the model's parameters, or a decent-opt optimizer, which is returned as is. It
            may also be a list of torch optimizers that divide the parameters among them, such as Muon and AdamW. They
            are returned in the same order, and the round runs in the last one's step.
        hosts: The result of `host_groups`, to make each host one worker of the topology. The DDP model must be built on
            `hosts.intra_node`. The option `host_size` does the same without these groups. See `communication.hosts`.
        meet: For elastic training, the "host:port" of any machine in the run. If the address is this machine's own and
            no run is listening there, this machine starts the run. Defaults to the environment variable
            DECENT_OPT_MEET. See docs/elastic.md.
        config, options: As in `Decentralized`. `process_group` defaults to the DDP model's group, and
            `timeout` to that group's timeout.

    Returns:
        The optimizer to step. It works with learning rate schedulers and `GradScaler` like the original one.

    Raises:
        ConfigError, Disagreement: As in `Decentralized`.
    """
    if hosts is not None and not isinstance(hosts, Hosts):
        raise ConfigError(f"hosts must be None or the result of host_groups(), got {hosts!r}.")
    inner = getattr(model, "_orig_mod", model)
    if (meet := meet or os.environ.get(islands.VARIABLE)) is not None:
        if hosts is not None or not isinstance(optimizer, torch.optim.Optimizer):
            raise ConfigError("meet must be used with a single optimizer and without hosts.")
        return islands.decentralize(inner, optimizer, meet, config, options)
    if hosts is not None:
        if not isinstance(inner, DistributedDataParallel) or inner.process_group is not hosts.intra_node:
            raise ConfigError(
                "model must be DistributedDataParallel(model, process_group=hosts.intra_node) with hosts, so that "
                f"gradients are averaged within each host, got {type(inner).__name__}."
            )
        options["process_group"] = hosts
    elif isinstance(inner, DistributedDataParallel) and inner.process_group is not dist.group.WORLD:
        options.setdefault("process_group", inner.process_group)
    group = options.pop("process_group", None)
    if isinstance(optimizer, Decentralized):
        if given := sorted([*options, *(["config"] if config is not None else [])]):
            raise ConfigError(
                f"Options must be passed to the optimizer's constructor if it is already decentralized, got {given}."
            )
        if isinstance(inner, DistributedDataParallel) or optimizer.allreduce_worker is None:
            optimizer.move_to(DDPIntegration(inner, group, None, inside_hosts=hosts is not None))
        optimizer.monitor.report.info = engine_info.DDP
        return optimizer
    integration = DDPIntegration(inner, group, options.pop("transport", None), inside_hosts=hosts is not None)
    options = {"default_algorithm": "allreduce", **options, "config": config, "integration": integration}
    wrappers = (
        together(optimizer, **options) if isinstance(optimizer, Sequence) else [Decentralized(optimizer, **options)]
    )
    wrappers[-1].monitor.report.info = engine_info.DDP
    is_eager_module = model is inner and not isinstance(inner, DistributedDataParallel)
    if is_eager_module and group is None and integration.transport is None:
        reject_pipeline_stages(inner)
    return wrappers if isinstance(optimizer, Sequence) else wrappers[0]


class _HookWorker(Worker):
    """The worker of `gossip_hook`. Scripts average through it, so it records when they do."""

    equal_at = 0

    def consensus_(self) -> None:
        super().consensus_()
        self.equal_at = self.group[STEP]

    @contextmanager
    def averaged(self) -> Iterator[None]:
        with super().averaged(), replaced(self, equal_at=self.group[STEP]):
            yield


class GossipState:
    """The state of `gossip_hook`, which runs rounds from the optimizer's step hooks instead of wrapping the optimizer.

    It behaves like `Decentralized`, with two limits, because a hook has no access to the DDP model:
    `find_unused_parameters=True` makes DDP all-reduce its used-parameter map at every step, and
    `broadcast_buffers=True` makes every forward pass wait for rank 0. If you pass `ddp=`, the former raises
    `ConfigError` and the latter is disabled.

    With `ddp=`, the model's `state_dict()` warns once if it is called while the replicas differ.

    A deep-copied or unpickled optimizer has no step hooks, so it runs no rounds. Create a new state for it.

    Args:
        optimizer: The optimizer that the training loop steps.
        ddp: The model that the hook is registered on.
        config, sinks, process_group, options: As in `Decentralized`.

    Attributes:
        rounds: The `Worker`, which provides `consensus_()`, `averaged()` and `consensus_distance()`.
        monitor: The `Monitor` that receives the records.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        *,
        ddp: DistributedDataParallel | None = None,
        config: Source = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | None = None,
        **options: Any,
    ) -> None:
        if isinstance(optimizer, Decentralized):
            raise ConfigError(
                "optimizer must be a plain torch optimizer, got one that is already decentralized. Pass its `.base`, "
                "or do not register gossip_hook."
            )
        if isinstance(optimizer, LearnsFromAverages):
            raise ConfigError(
                f"{type(optimizer).__name__} is not supported with a communication hook, because it needs the "
                "gradients both before and after averaging. Use LocalAdamW with decentralize()."
            )
        if ddp is not None:
            if not isinstance(getattr(ddp, "_orig_mod", ddp), DistributedDataParallel):
                raise ConfigError(f"ddp must be None or a DistributedDataParallel, got {type(ddp).__name__}.")
            if ddp.find_unused_parameters and not ddp.static_graph:
                raise ConfigError(
                    "find_unused_parameters must be False, got True, which makes DDP all-reduce at every step with any "
                    "hook. Build DDP with find_unused_parameters=False, or use decentralize()."
                )
        module = None if ddp is None else ddp.module
        self._connect(optimizer, module, resolve(config, options, "cpd"), sinks, process_group)
        if ddp is not None:
            ddp.broadcast_buffers = False
            wait_as_long_as(ddp.process_group, self.rounds)

    def _connect(
        self,
        optimizer: torch.optim.Optimizer,
        module: nn.Module | None,
        config: DecentConfig | ConfigError,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        """Start the worker, and hook the optimizer. Collective."""
        members = optimizer.joined if isinstance(optimizer, CombinedOptimizer) else [optimizer]
        GOSSIP_HOOK.check(*members)
        self.optimizer = optimizer
        self.monitor = Monitor(sinks)
        self.monitor.report.info = engine_info.DDP
        buffers = [] if module is None else list(module.buffers())
        if getattr(config, "shard_state", False):  # The script would save only one rank's shard.
            config = ConfigError("shard_state must be False in a training loop without decentralize(), got True.")
        transport = connect(process_group, getattr(config, "timeout", None))
        self.rounds = _HookWorker(
            optimizer, config, transport, self.monitor, buffers, module, connect_mean=QuantizedMean
        )
        watch(module, self, "state.rounds")
        self._depth = 0
        self._hidden: AbstractContextManager[None] | None = None
        self._overflowed: list[tuple[Tensor, Tensor]] = []
        self._warmup_bytes = self._backwards = 0
        self._probe = self._corrects = False
        self._found_inf: Tensor | None = None
        self._native_scaling = {one: bool(getattr(one, "_step_supports_amp_scaling", False)) for one in members}
        self._loading: dict[str, Any] = {}
        self._handles: list[RemovableHandle] = []
        for member in members:
            # Otherwise GradScaler would not call `step` on a rank that overflowed, and that rank would miss a round.
            member._step_supports_amp_scaling = True  # type: ignore[attr-defined]
            self._handles += [
                member.register_state_dict_pre_hook(self._before_save),
                member.register_load_state_dict_pre_hook(self._before_load),
                member.register_load_state_dict_post_hook(self._after_load),
                member.register_step_pre_hook(self._call_closure),
                member.register_step_pre_hook(self._enter_step),
                member.register_step_post_hook(self._leave_step),
            ]
        self.rounds.scaled_steps.attach()

    @property
    def equal_at(self) -> int:
        """The step at which the replicas were last averaged."""
        return self.rounds.equal_at

    def _before_save(self, _: torch.optim.Optimizer) -> None:
        self.rounds.flush_state()

    def _before_load(self, _: torch.optim.Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
        state_dict = self.rounds.before_load(state_dict)
        self._loading = state_dict
        return for_base(state_dict)

    def _after_load(self, optimizer: torch.optim.Optimizer) -> None:
        restore_own_entries(optimizer, self._loading)
        self._loading = {}
        self.rounds.enter_loaded()

    def _call_closure(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = closure_in(args, kwargs)
        if closure is None or not self.rounds.local_step.corrects(optimizer):
            return None
        return with_closure(args, kwargs, called(closure))

    def _enter_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Begin a step once, although torch runs the hooks again if a subclass calls its parent's `step`."""
        hooked = sum(getattr(vars(kind).get("step"), "hooked", False) for kind in type(optimizer).__mro__)
        self._depth = self._depth + 1 if self._depth < hooked else 1  # In the latter case, the last step has raised.
        return self._before_step(optimizer, args, kwargs) if self._depth == 1 else None

    def _leave_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        is_outermost = self._depth == 1
        self._depth = max(0, self._depth - 1)
        if is_outermost:
            self._after_step(optimizer, args, kwargs)

    def _before_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = closure_in(args, kwargs)
        self._probe = is_state_probe(optimizer, closure)
        self.rounds.replica.note_update(optimizer)
        self.rounds.before_step()
        scaling = Scaling.of(optimizer)
        if not self._probe:
            closure = self.rounds.average_within_host(optimizer, scaling, closure)
        self._hidden = self.rounds.hide_own_state()
        self._hidden.__enter__()
        self._found_inf = scaling.found_inf
        steps_alone = not (self._probe or self.rounds.averages_gradients)
        self._corrects = steps_alone and self.rounds.local_step.prepare(optimizer, scaling)
        if scaling.found_inf is not None:
            self._apply_scaling(optimizer, scaling)
        return None if closure is None else with_closure(args, kwargs, closure)

    def _apply_scaling(self, optimizer: torch.optim.Optimizer, scaling: Scaling) -> None:
        parameters = parameters_of(optimizer)
        if self._corrects or not self._native_scaling[optimizer]:
            scaling.unscale_(parameters)
        vars(optimizer).update(grad_scale=scaling.grad_scale, found_inf=scaling.found_inf)
        if not self._native_scaling[optimizer]:
            if scaling.overflowed:
                # Without gradients the optimizer's step changes nothing, which is how to skip it from a hook.
                self._overflowed = [(p, p.grad) for p in parameters if p.grad is not None]
                for parameter, _ in self._overflowed:
                    parameter.grad = None
            # Optimizers without native gradient scaling raise an error in `step` while these attributes are set.
            optimizer.found_inf = None  # type: ignore[attr-defined]

    def _after_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        assert self._hidden is not None
        self._hidden.__exit__(None, None, None)
        if self._corrects:
            self.rounds.local_step.complete(optimizer, self._found_inf)
            for handle in self._handles:  # Run our hooks after the others, which may modify gradients.
                if handle.id in optimizer._optimizer_step_pre_hooks:
                    optimizer._optimizer_step_pre_hooks.move_to_end(handle.id)  # type: ignore[attr-defined]
        for parameter, gradient in self._overflowed:
            parameter.grad = gradient
        self._overflowed = []
        if self._probe:
            return
        self._backwards = 0
        self.rounds.after_step()

    def all_reduce(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        """Average a bucket over the workers during the warm-up, in the same way as DDP."""
        buffer, transport = bucket.buffer(), self.rounds.transport
        assert isinstance(transport, DistributedTransport)
        self._warmup_bytes += ring_all_reduce_bytes(buffer.nbytes, transport.size)
        if bucket.is_last():
            sent, self._warmup_bytes = self._warmup_bytes, 0
            step = self.rounds.group["decent_step"] + 1
            self.monitor.emit(RoundRecord("gradient", step, -1, {-1: sent}, {-1: sent}, sent))
        if self.rounds.copies is not None:
            return all_reduced(buffer, None, dist.get_world_size())
        return all_reduced(buffer, transport.group, transport.size)

    def note_backward(self) -> None:
        """Count a backward pass, and warn if the optimizer is never stepped, as when the loop steps a copy of it."""
        self._backwards += 1
        if self._backwards == _SUSPICIOUS_BACKWARDS:
            warn_for_job(
                logger,
                "gossip_hook has seen %d backward passes but no step of the optimizer that was passed to GossipState. "
                "Replicas are synchronized only if the training loop steps that same optimizer object.",
                self._backwards,
            )


def gossip_hook(state: GossipState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Keep gradients local, except during the warm-up, as a DDP communication hook. Rounds run in the step."""
    if bucket.is_last():
        state.note_backward()
    if state.rounds.averages_gradients:
        return state.all_reduce(bucket)
    future: torch.futures.Future[Tensor] = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future
