"""`AllReduceWorker`: what a `Decentralized` optimizer does with `algorithm="allreduce"`, `"sparse"` or `"blocks"`.

The model's `Attachment` owns the all-reduce, and gradients arrive averaged, so replicas stay bit-identical. There are
no rounds, and nothing is added to the optimizer's state or parameter groups. This class adds what needs the optimizer:
skipped steps, uneven inputs, closures and new parameter groups.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_  # bound here because `decent_opt.run` patches it

from decent_opt._patching import replaced
from decent_opt.communication import agreement
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError, DecentError, PeerLost
from decent_opt.exchange.attachment import Attachment, ModuleAdapter
from decent_opt.local_steps.peer_loss import ElasticGroup
from decent_opt.local_steps.state.param_groups import HYPERPARAMETERS
from decent_opt.local_steps.state.replica import mixer_of
from decent_opt.local_steps.state.sharding import ShardedState
from decent_opt.optim.gradient_exchange import GradientExchange
from decent_opt.optim.replica_sync import ReplicaSync
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.fingerprint import describe
from decent_opt.replica.initial_sync import COMPARE_EVERY, parameters_of
from decent_opt.replica.optimizer_step import Closure, Scaling, Wrapper, is_state_probe, needs_closure, scaled_step
from decent_opt.replica.transports import Transports

# A script's own schedule may keep `warmup_steps` in its groups.
_KEYS_OF_ROUNDS = {*HYPERPARAMETERS, *HYPERPARAMETERS.values()} - {"warmup_steps"}


class AllReduceWorker(ReplicaSync):
    """Steps a base optimizer on averaged gradients. It implements `BaseWorker`, and construction does not communicate.

    Args:
        optimizer: the base optimizer, or a combined view of several.
        layout: the transports for small collectives. By default those of the all-reduce.
        ddp: the model's wrapper, if that averages its gradients.

    Attributes:
        steps: the number of optimizer steps taken.
        exchange: averages the gradients that the framework does not. None with FSDP, or with a single rank.
    """

    # No rank holds a shard of our state, because there is none.
    sharded_state: ShardedState | None = None
    # The set of workers is fixed.
    elastic: ElasticGroup | None = None

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module | None,
        attachment: Attachment,
        layout: Transports | None = None,
        ddp: DistributedDataParallel | None = None,
    ) -> None:
        is_plain_module = ddp is None and isinstance(attachment.adapter, ModuleAdapter)
        layout = layout or Transports(attachment.allreduce.transport, attachment.allreduce.intra_node)
        super().__init__(optimizer, attachment.config, layout, model, is_plain_module, attachment.monitor.report)
        self.attachment = attachment
        self.transports = [one for one in (layout.inter_node, layout.intra_node) if one is not None]
        self.steps = 0
        self.exchange: GradientExchange | None = None
        self._ddp = ddp
        self._is_in_join = False
        self._own_keys = {key for group in optimizer.param_groups for key in group if key in HYPERPARAMETERS}
        if self.is_plain_module:
            self.exchange = GradientExchange(attachment, self.replicas)
            if model is not None:  # If it ended with a dropped optimizer, it would do so at different times per rank.
                kept = vars(model).setdefault("_decent_attachments", [])
                kept.append(attachment)
                attachment.step_hooks.on_undo(partial(kept.remove, attachment))
        elif ddp is not None and not self.alone:
            reduced = {p for p in ddp.module.parameters() if p.requires_grad}
            self.exchange = GradientExchange(attachment, self.replicas, reduced, partial(_is_in_no_sync, ref(ddp)))

    @property
    def config(self) -> DecentConfig:
        """The options in force."""
        return self.attachment.config

    def watch_gradients(self) -> None:
        """Average in each backward pass what the framework does not. All ranks must call this."""
        if self.exchange is None:
            return
        of_model = [] if self._model is None else list(self._model.parameters())
        self.attachment.allreduce.index([*of_model, *parameters_of(self.optimizer)])
        self.exchange.watch(parameters_of(self.optimizer))
        if self.is_plain_module:  # As with DDP, an optimizer that is not wrapped may train the rest.
            self.exchange.watch(p for p in of_model if mixer_of(p) is None)

    def stop(self) -> None:
        """Close the attachment, and leave the transports open for another worker."""
        self.attachment.close()

    def close(self) -> None:
        """Close the attachment and the transports."""
        self.stop()
        for transport in self.transports:
            transport.close()

    # -- one optimizer step --------------------------------------------------------------------------------------

    def run_step(self, wrapper: Wrapper, scaling: Scaling, closure: Closure | None) -> Any:
        """Step the wrapper's base optimizer on the averaged gradients, unless some rank skips, and count the step."""
        base = wrapper.base
        if is_state_probe(base, closure):
            return base.step()
        _check_no_options_of_rounds(base, self.config, self._own_keys)
        parameters = parameters_of(base)
        result = None
        if closure is not None:
            with suppress(_Skipped):
                result = base.step(partial(self._evaluate, closure, base))
        elif (exchange := self._exchange_for(parameters)) is None or exchange.complete_(parameters):
            result = base.step() if scaling.found_inf is None else scaled_step(base, scaling, parameters)
        self._count_step(wrapper)
        return result

    def skip_step(self, wrapper: Wrapper) -> None:
        """Skip this step's update of one base optimizer on all ranks.

        Raises:
            PeerLost: the framework has averaged the gradients, and the other ranks do not skip.
        """
        parameters = parameters_of(wrapper.base)
        if (exchange := self._exchange_for(parameters)) is not None:
            exchange.complete_(parameters, skips=True)
        elif not self._is_in_join:  # a rank that has run out of batches would not answer
            self._check_that_all_skip()
        wrapper.zero_grad()
        self._count_step(wrapper)

    def clip_grad_norm_(self, parameters: Any, *args: Any, **kwargs: Any) -> Tensor:
        """Clip the averaged gradients with torch's function."""
        if (exchange := self._exchange_for(parameters_of(self.optimizer))) is not None:
            exchange.average_for_clipping_()
        return clip_grad_norm_(parameters, *args, **kwargs)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Keep the gradients of the backward passes inside the block local.

        Raises:
            ConfigError: the model is sharded.
        """
        if self._ddp is None and not isinstance(self.attachment.adapter, ModuleAdapter):
            raise ConfigError(
                "model must be a plain module or use DDP for optimizer.no_sync(), got a sharded one. Use FSDP's "
                "set_requires_all_reduce(False), or the option micro_batches."
            )
        of_ddp = nullcontext() if self._ddp is None else self._ddp.no_sync()
        with of_ddp, nullcontext() if self.exchange is None else replaced(self.exchange, is_holding=True):
            yield

    def _exchange_for(self, parameters: list[Tensor]) -> GradientExchange | None:
        """Return the exchange if a step needs it, after showing it any parameters that the script has added."""
        if self.exchange is None:
            return None
        if not self.attachment.is_closed:
            self.exchange.watch(parameters)
        if not self.exchange.is_needed:
            return None
        if self.attachment.is_closed:
            raise DecentError(
                "This optimizer cannot average its gradients, because it was closed or its DDP model was passed to "
                "decentralize() again. Pass all optimizers in one call: decentralize(model, [first, second])."
            )
        return self.exchange

    def _evaluate(self, closure: Closure, base: torch.optim.Optimizer) -> Any:
        """Call a closure, and average what the base optimizer will read."""
        loss = closure()
        parameters = parameters_of(base)
        if (exchange := self._exchange_for(parameters)) is not None and not exchange.complete_(parameters):
            raise _Skipped
        if self.alone or not needs_closure(base):
            return loss
        # The loss determines how often LBFGS calls the closure, so it must be equal on all ranks.
        mean = torch.as_tensor(loss).detach().clone().reshape(1)
        for transport in reversed(self.replicas):
            transport.average_([mean])
        return mean[0]

    def _count_step(self, wrapper: Wrapper) -> None:
        if not wrapper.counts_steps:
            return
        self.steps += 1
        if self.is_plain_module:  # The attachment sees no skipped step, and no step of ranks that are threads.
            self.attachment.steps.end_step()
        if self.steps % COMPARE_EVERY == 0 and not self._is_in_join and self.average_diverged_parameters(self.steps):
            self._drop_residuals()

    def _check_that_all_skip(self) -> None:
        """Wait for the other ranks. If they applied the mean gradient instead, the replicas would stay different."""
        try:
            for transport in self.replicas:
                transport.gather(None)
        except PeerLost as error:
            raise PeerLost(
                f'skip_step() must be called on all ranks with algorithm="{self.config.algorithm}". Decide by a value '
                f"that all ranks share, such as the gradient norm. {error}",
                rank=error.rank,
                round=error.round,
            ) from error

    # -- uneven inputs -------------------------------------------------------------------------------------------

    @contextmanager
    def join(self, wrappers: Sequence[Wrapper]) -> Iterator[None]:
        """After the block, contribute zero gradients until all ranks are done, and then catch up with the last one.

        Raises:
            ConfigError: the model or an optimizer does not support uneven inputs.
        """
        if self.alone:
            yield
            return
        bases = [wrapper.base for wrapper in wrappers]
        exchange = self._exchange_for(parameters_of(*bases))
        spans_all_ranks = self._ddp is not None and self._ddp.process_group.size() == self.attachment.allreduce.size
        if any(map(needs_closure, bases)) or not (self.is_plain_module or (spans_all_ranks and exchange is None)):
            raise ConfigError(
                f'All ranks must have the same number of batches with algorithm="{self.config.algorithm}" and a '
                "sharded model, hosts=, LBFGS or parameters that DDP does not reduce, got join(). Pad or truncate the "
                "data, as DistributedSampler does."
            )
        with replaced(self, _is_in_join=True), nullcontext() if self._ddp is None else self._ddp.join():
            yield
        if exchange is not None:
            exchange.shadow_until_all_are_done()
        for transport in reversed(self.replicas):
            self.steps = self.catch_up(bases, transport, self.steps)

    def _drop_residuals(self) -> None:
        """Keep replicas that have just been made equal from moving apart again under `sparse`."""
        if self.attachment.state.sparse is not None:
            self.attachment.state.sparse.weights.drop()

    # -- changes of the optimizer --------------------------------------------------------------------------------

    def admit(self, group: dict[str, Any]) -> None:
        """Take in a parameter group that every rank has just added. Collective."""
        if self.exchange is None:
            return
        self.watch_gradients()
        new = {f"{i} of the new group": p for i, p in enumerate(group["params"]) if not is_ddp_ignored(p)}
        for transport in self.replicas:
            with agreement(transport) as fingerprint:
                fingerprint.update(describe(new))
        if self.config.sync_init:
            self.broadcast_(new)

    def enter_loaded(self) -> None:
        """Continue counting from the base optimizer's own step counter, if it has one, as Adam does."""
        counts = [entries["step"] for entries in self.optimizer.state.values() if "step" in entries]
        scalars = [count for count in counts if isinstance(count, (int, float)) or getattr(count, "ndim", None) == 0]
        self.resume_at(max(map(int, scalars), default=0))

    def resume_at(self, steps: int) -> None:
        """Continue counting steps, also in the monitor's records, from this number."""
        self.steps = steps
        self.attachment.resume_at(steps)

    def flush_state(self) -> None:
        """Do nothing, because nothing is in flight between steps."""

    def finish_round(self) -> None:
        """Do nothing, because nothing is in flight between steps."""

    def follow_moves(self) -> None:
        """Do nothing, because the optimizer holds the model's own parameters."""


def _check_no_options_of_rounds(optimizer: torch.optim.Optimizer, config: DecentConfig, own_keys: set[str]) -> None:
    """Raise `ConfigError` if the script has set an option of local steps in a group, where nothing would read it."""
    group = optimizer.param_groups[0]
    for key in group:
        if key in _KEYS_OF_ROUNDS and key not in own_keys:
            raise ConfigError(
                f'param_groups[0]["{key}"] must be unset with algorithm="{config.algorithm}", which has no local '
                f'steps, got {group[key]!r}. Pass algorithm="cpd" or "pd".'
            )


class _Skipped(Exception):
    """Raised from a closure to leave the base optimizer's step, because another rank skips it."""


def _is_in_no_sync(reference: ref[DistributedDataParallel]) -> bool:
    """The reference is weak, because a wrapper that its parameters' hooks kept alive would go on reducing them."""
    ddp = reference()
    return ddp is not None and not ddp.require_backward_grad_sync
