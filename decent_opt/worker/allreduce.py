"""`AllReduceWorker`: what a `Decentralized` optimizer does with `algorithm="allreduce"`.

Gradients are averaged before every step, so replicas stay bit-identical. There are no rounds, and nothing is added to
the optimizer's state or parameter groups. Usually a hook on the model (DDP, FSDP2) averages the gradients during the
backward pass, and this class only counts steps. For a plain module it averages them itself (`gradient_exchange.py`).
"""

from __future__ import annotations

import io
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_  # bound here because `decent_opt.run` patches it

from decent_opt.algorithms.adam.detect import LearnsFromAverages
from decent_opt.algorithms.base import bytes_of_buckets
from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.reference_copies import digests
from decent_opt.buckets.collectives import average_, broadcast_
from decent_opt.communication import DistributedTransport, Transport, agreement, time_limit
from decent_opt.config import DecentConfig, short_repr
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.monitoring import Monitor
from decent_opt.state.buffer_rules import asked_rule, check_patterns, persistent_buffers
from decent_opt.state.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored
from decent_opt.state.initial_sync import broadcast_differing_, differing
from decent_opt.state.param_groups import STEP
from decent_opt.state.replica import PIPELINE_HINT, describe, mixer_of, place_in_model, wait_for_mixers_of
from decent_opt.state.sharding import Transports, needs_closure
from decent_opt.worker.averaging import distance, restored
from decent_opt.worker.gradient_exchange import GradientExchange
from decent_opt.worker.local_step import Closure, Scaling, scaled_step

logger = logging.getLogger(__name__)

Join = Callable[[], AbstractContextManager[object]]
_COMPARED = ("bits", "bucket_mb", "buffers", "host_size", "sync_init")
_CHECKED_STEP = 2  # by now every other optimizer has stepped once, whether before or after this one
_COMPARE_EVERY = 100  # steps between comparisons of checksums, each of which synchronizes with an accelerator


class AllReduceWorker:
    """Steps a base optimizer on averaged gradients; this is `optimizer.rounds` with `algorithm="allreduce"`.

    It has the part of `Worker`'s interface that does not concern rounds.

    Args:
        optimizer: the base optimizer, or a combined view of several.
        layout: the transports for small collectives, and how a replica is laid out over the ranks of a host.

    Attributes:
        steps: the number of optimizer steps taken.
    """

    # No rank holds a shard of our state, because there is none.
    sharded_state = None
    # The set of workers is fixed.
    elastic = None

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        config: DecentConfig,
        allreduce: QuantizedAllReduce,
        layout: Transports,
        model: nn.Module | None,
    ) -> None:
        self.optimizer = optimizer
        self.config = config
        self.allreduce = allreduce
        self.transport = layout.inter_node
        self.transports = [one for one in (layout.inter_node, layout.intra_node) if one is not None]
        self.copies = layout.intra_node if layout.have_copies else None
        self.shards = layout.shards
        self._layout = layout
        # Together these reach all ranks that hold the same tensors as this one.
        self._replicas = [one for one in (self.transport, self.copies) if one is not None]
        self.alone = all(transport.size == 1 for transport in self._replicas)
        self.bucket_bytes = bytes_of_buckets(config)
        self.steps = 0
        self._exchange: GradientExchange | None = None  # None with a single rank, or if an integration does it all
        self._model = model
        self._join: Join | None = None
        self._is_in_join = False
        self._has_warned = False

    @classmethod
    def connect(
        cls,
        optimizer: torch.optim.Optimizer,
        config: DecentConfig,
        make_allreduce: Callable[[], QuantizedAllReduce],
        layout: Transports,
        model: nn.Module | None,
        fresh: bool,
    ) -> AllReduceWorker:
        """Create a worker that averages the gradients itself. Collective.

        Args:
            make_allreduce: called once the ranks have agreed on the options.
            fresh: whether the run starts here, from rank 0's values. False for a copied or unpickled optimizer.

        Raises:
            ConfigError, Disagreement: an option is invalid, or the ranks differ in options or parameters.
        """
        # The nesting is that of `handshake.agree`, which a rank with another algorithm runs at this point.
        on_host = nullcontext(dict[str, str]()) if layout.intra_node is None else agreement(layout.intra_node)
        with on_host as host_fingerprint, agreement(layout.inter_node, PIPELINE_HINT) as fingerprint:
            host_fingerprint["config"] = repr(config)
            fingerprint.update(_fingerprint(optimizer, config, model, fresh))
        worker = cls(optimizer, config, make_allreduce(), layout, model)
        if worker.alone:
            return worker
        worker._exchange = GradientExchange(worker.allreduce, worker._replicas, optimizer, model)
        if fresh and config.sync_init:
            buffers = worker._matching({} if model is None else dict(model.named_buffers()))
            worker._broadcast_(_named_parameters(optimizer, model) | buffers)
        return worker

    def leave_averaging_to_hook(self, parameters: Iterable[Tensor], join: Join | None) -> None:
        """Stop averaging the gradients of these parameters, because a hook on the model now does.

        Args:
            join: returns the model's context manager for uneven inputs, if it has one.
        """
        if self._exchange is not None:
            self._exchange.hooked = set(parameters)
        self._join = join

    @property
    def exchange(self) -> GradientExchange | None:
        """The object that averages gradients in the step; None if they all arrive averaged."""
        return self._exchange if self._exchange is not None and self._exchange.is_needed else None

    @property
    def _is_plain_module(self) -> bool:
        return self._exchange is not None and not self._exchange.hooked

    def close(self) -> None:
        """Release the transports."""
        self.allreduce.close()
        for transport in self.transports:
            transport.close()

    def hand_over_transports(self) -> Transports:
        """Stop working, and return the transports, still open, for another worker."""
        if self._exchange is not None:
            self._exchange.forget()
        if self.allreduce.transport is not self.transport:
            self.allreduce.close()
        return self._layout

    # -- one optimizer step --------------------------------------------------------------------------------------

    def step(self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None) -> Any:
        """Step one base optimizer on the averaged gradients, unless they have overflowed or some rank skips."""
        parameters = _parameters(base)
        exchange = self.exchange
        wait_for_mixers_of(parameters)
        try:
            if closure is not None:
                with suppress(_Skipped):
                    return base.step(self._averaging(closure, base))
                return None
            if exchange is not None:
                exchange.average_scaled_(parameters, scaling)
                if exchange.is_dropped(parameters):
                    return None
            return base.step() if scaling.found_inf is None else scaled_step(base, scaling, parameters)
        finally:
            if exchange is not None:
                exchange.forget(parameters)

    def count_step(self) -> None:
        """End the step, after the last base optimizer has stepped or skipped."""
        self.steps += 1
        if self._exchange is not None:
            self._exchange.end_step()
        if self.steps == _CHECKED_STEP and self._is_plain_module and not self._is_in_join:
            self._warn_about_other_parameters()
        if self.steps % _COMPARE_EVERY == 0 and not self._is_in_join:
            self._average_diverged_parameters()

    @torch.no_grad()
    def _average_diverged_parameters(self) -> None:
        """Average the parameters that differ, which equal gradients never bring together. Collective."""
        # Those that another optimizer exchanges in rounds are expected to differ.
        parameters = [p for p in self._differing_parameters() if mixer_of(p) is None]
        if not parameters:
            return
        self._average_(parameters)
        if not self._has_warned and self.transport.rank == 0:
            logger.warning(
                "The replicas differ at step %d, and are now averaged whenever a check finds that, every %d steps. "
                "Set the same weights and learning rates on all ranks to avoid this traffic.",
                self.steps,
                _COMPARE_EVERY,
            )
        self._has_warned = True

    def _warn_about_other_parameters(self) -> None:
        """Warn if an optimizer that is not wrapped trains part of the model on local gradients. Collective."""
        own = set(_parameters(self.optimizer))
        named = _named_parameters(self.optimizer, self._model).items()
        others = {name: p for name, p in named if p.requires_grad and p not in own and mixer_of(p) is None}
        if others and (names := differing(self.transport, others)) and self.transport.rank == 0:
            logger.warning(
                "The workers differ in %s, which this optimizer does not train. If another one does, pass both: "
                "decentralize(model, [first, second]).",
                short_repr(names),
            )

    def _averaging(self, closure: Closure, base: torch.optim.Optimizer) -> Closure:
        """Return a closure that calls the given one and then averages what the base optimizer will read."""
        parameters = _parameters(base)

        def averaging_closure() -> Any:
            if self.exchange is not None:
                self.exchange.forget(parameters)
            loss = closure()
            if self.exchange is not None:
                self.exchange.average_scaled_(parameters, Scaling(None, None))
                if self.exchange.is_dropped(parameters):
                    raise _Skipped
            if self.alone or not needs_closure(base):
                return loss
            # The loss determines how often LBFGS calls the closure, so it must be equal on all ranks.
            mean = torch.as_tensor(loss).detach().clone().reshape(1)
            for transport in reversed(self._replicas):
                transport.average_([mean])
            return mean[0]

        return averaging_closure

    def skip(self, base: torch.optim.Optimizer) -> None:
        """Skip this step's update of one base optimizer on all ranks.

        Raises:
            PeerLost: the gradients were averaged already, and the other ranks do not skip.
        """
        parameters = _parameters(base)
        exchange = self.exchange
        if exchange is None or not exchange.is_dropped(parameters):
            if exchange is not None and (own := exchange.own(parameters)):
                exchange.average_(own, skip=True)
            elif not self._is_in_join:  # a rank that has run out of batches would not answer
                self._check_that_all_skip()
        if exchange is not None:
            exchange.forget(parameters)
        base.zero_grad()

    def _check_that_all_skip(self) -> None:
        """Wait for the other ranks. If they applied the mean gradient instead, the replicas would stay different."""
        try:
            for transport in self._replicas:
                transport.gather(None)
        except PeerLost as error:
            raise PeerLost(
                'skip_step() must be called on all ranks with algorithm="allreduce". Decide by a value that all ranks '
                f"share, such as the gradient norm. {error}",
                rank=error.rank,
                round=error.round,
            ) from error

    def clip_grad_norm_(self, parameters: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Clip the averaged gradients with torch's function."""
        listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if self.exchange is not None:
            self.exchange.average_for_clipping_(listed if self.shards is None else self._shards_of(listed))
        return clip_grad_norm_(listed, *args, **kwargs)

    def _shards_of(self, parameters: list[Tensor]) -> list[Tensor]:
        """Return the local shards that stand for these DTensors in the optimizer."""
        local = _named_parameters(self.optimizer, self._model).values()
        shard_of = {getattr(shard, "whole", shard): shard for shard in local}
        return [shard_of.get(parameter, parameter) for parameter in parameters]

    # -- uneven inputs -------------------------------------------------------------------------------------------

    @contextmanager
    def join(self, bases: Sequence[torch.optim.Optimizer]) -> Iterator[None]:
        """After the block, contribute zero gradients until all ranks are done, and then catch up with the last one.

        Raises:
            ConfigError: the model or an optimizer does not support uneven inputs.
        """
        if self.alone:
            yield
            return
        hook_can_join = self._join is not None and self.exchange is None
        if any(map(needs_closure, bases)) or not (self._is_plain_module or hook_can_join):
            raise ConfigError(
                'All ranks must have the same number of batches with algorithm="allreduce" and a sharded model, '
                "hosts=, LBFGS or parameters that DDP does not reduce, got join(). Pad or truncate the data, as "
                "DistributedSampler does."
            )
        self._is_in_join = True
        try:
            with nullcontext() if self._join is None else self._join():
                yield
        finally:
            self._is_in_join = False
        if self.exchange is not None:
            self.exchange.shadow_until_all_are_done()
        for transport in reversed(self._replicas):
            self._catch_up(bases, transport)

    def _catch_up(self, bases: Sequence[torch.optim.Optimizer], transport: Transport) -> None:
        """Take the parameters and optimizer states of the rank that has taken the most steps."""
        steps = cast("list[int]", transport.gather(self.steps))
        if min(steps) == max(steps):
            return
        source = steps.index(max(steps))
        broadcast_(transport, list(_named_parameters(self.optimizer, self._model).values()), self.bucket_bytes, source)
        for base in bases:
            _broadcast_state_(base, transport, source, self.bucket_bytes)
        self.steps = max(steps)

    # -- consensus: training keeps parameters identical, but buffers and weights that the script sets may differ --

    @torch.no_grad()
    def consensus_(self) -> None:
        """Average the parameters that differ, if any, and synchronize the buffers."""
        self._average_(self._differing_parameters())
        self._synchronize_buffers_()

    def _average_(self, tensors: list[Tensor]) -> None:
        for transport in reversed(self._replicas):
            average_(transport, tensors, self.bucket_bytes)

    def _differing_parameters(self) -> list[Tensor]:
        """Return the parameters of a plain module whose checksums differ between workers. Collective."""
        if not self._is_plain_module:
            return []
        named = _named_parameters(self.optimizer, self._model)
        mixable = {name: p for name, p in named.items() if p.is_floating_point() or p.is_complex()}
        names = set(differing(self.transport, mixable))
        if self.copies is not None:
            names.update(*cast("list[list[str]]", self.copies.gather([*names, *differing(self.copies, mixable)])))
            names.update(*cast("list[list[str]]", self.transport.gather([*names])))
        return [p for name, p in mixable.items() if name in names]

    def _synchronize_buffers_(self) -> None:
        """Average running statistics, and take rank 0's value of other buffers, unless `buffers` says otherwise."""
        buffers = self._unsynchronized_buffers()
        if not buffers:
            return
        averaged: dict[str, Tensor] = {}
        broadcast: dict[str, Tensor] = {}
        for name, buffer in self._matching(buffers).items():
            is_statistic = name.rpartition(".")[2].startswith("running_")
            rule = asked_rule(self.config.buffers, name) or ("average" if is_statistic else "broadcast")
            (averaged if rule == "average" and buffer.is_floating_point() else broadcast)[name] = buffer
        self._broadcast_(broadcast)
        self._average_(list(averaged.values()))

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Hold the result of `consensus_` inside the block, and restore this rank's own values after it."""
        parameters = self._differing_parameters()
        with restored([*parameters, *self._unsynchronized_buffers().values()]):
            with torch.no_grad():
                self._average_(parameters)
                self._synchronize_buffers_()
            yield

    def consensus_distance(self) -> float:
        """Return the workers' distance from their average, which is 0 unless the script has set different weights."""
        parameters = self._differing_parameters()
        own = distance(self.transport, parameters, [None] * len(parameters), self.bucket_bytes) if parameters else 0.0
        if self.shards is None:
            return own
        return math.hypot(*cast("list[float]", self.shards.gather(own)))

    def _unsynchronized_buffers(self) -> dict[str, Tensor]:
        """Return the buffers of a plain module. DDP broadcasts them itself, so there only the option asks for more."""
        is_requested = self._exchange is not None and "buffers" in self.config.model_fields_set
        if self._model is None or not (self._is_plain_module or is_requested):
            return {}
        named = persistent_buffers(self._model).items()
        return {name: buffer for name, buffer in named if asked_rule(self.config.buffers, name) != "local"}

    def _matching(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the shared buffers that have the same shape and dtype on all ranks, unlike a cache. Collective."""
        layouts = {name: (tuple(b.shape), b.dtype) for name, b in buffers.items() if not is_ddp_ignored(b)}
        for transport in reversed(self._replicas):
            everyone = cast("list[dict[str, object]]", transport.gather(layouts))
            layouts = {name: own for name, own in layouts.items() if all(one.get(name) == own for one in everyone)}
        return {name: buffers[name] for name in layouts}

    def _broadcast_(self, tensors: dict[str, Tensor]) -> None:
        for transport in self._replicas:
            broadcast_differing_(transport, tensors, self.bucket_bytes)

    # -- changes of the optimizer --------------------------------------------------------------------------------

    def admit(self, group: dict[str, Any]) -> None:
        """Take in a parameter group that every rank has just added. Collective."""
        if self._exchange is None:
            return
        new = {f"{i} of the new group": p for i, p in enumerate(group["params"]) if not is_ddp_ignored(p)}
        for transport in self._replicas:
            with agreement(transport) as fingerprint:
                fingerprint.update(describe(new))
        if self.config.sync_init:
            self._broadcast_(new)

    @staticmethod
    def check_loadable(state_dict: dict[str, Any]) -> None:
        """Raise `ConfigError` for the state of a method with rounds, whose replicas would never converge here."""
        if any(STEP in group for group in state_dict["param_groups"]):
            raise ConfigError(
                'The optimizer state must come from a plain optimizer or from algorithm="allreduce", got that of a '
                "method whose replicas differ. Resume with the options of the saved run. To switch methods afterward, "
                "call consensus_() and load rank 0's plain_state_dict() on all ranks."
            )

    def enter_loaded(self) -> None:
        """Continue counting from the base optimizer's own step counter, if it has one, as Adam does."""
        counts = [entries["step"] for entries in self.optimizer.state.values() if "step" in entries]
        scalars = [count for count in counts if isinstance(count, (int, float)) or getattr(count, "ndim", None) == 0]
        self.resume_at(max(map(int, scalars), default=0))

    def resume_at(self, steps: int) -> None:
        """Continue counting steps, also in the monitor's records, from this number."""
        self.steps = steps
        self.allreduce.step = steps

    def flush_state(self) -> None:
        """Do nothing, because nothing is in flight between steps."""

    def finish_round(self) -> None:
        """Do nothing, because nothing is in flight between steps."""

    def wait_until_read(self) -> None:
        """Do nothing, because no other thread reads the parameters."""


def connect_allreduce(
    config: DecentConfig,
    layout: Transports,
    monitor: Monitor,
    process_group: dist.ProcessGroup | None,
    finds_hosts: bool,
) -> QuantizedAllReduce:
    """Create an all-reduce over the transports, or with `finds_hosts` over the hosts of the process group."""
    timeout = config.timeout if "timeout" in config.model_fields_set else None
    if timeout is None:  # Like DDP, wait while one rank evaluates or saves.
        for transport in (layout.inter_node, layout.intra_node):
            if isinstance(transport, DistributedTransport) and (limit := time_limit(process_group)) is not None:
                transport.wait_up_to(limit)
    monitor.report.enabled = config.report
    options: dict[str, Any] = {"monitor": monitor, "bucket_bytes": bytes_of_buckets(config)}
    if finds_hosts:
        return QuantizedAllReduce.connect(
            process_group, config.bits, host_size=config.host_size, timeout=timeout, **options
        )
    copies = layout.intra_node if layout.have_copies else None
    return QuantizedAllReduce(layout.inter_node, config.bits, intra_node=copies, **options)


class _Skipped(Exception):
    """Raised from a closure to leave the base optimizer's step, because another rank skips it."""


def _parameters(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _named_parameters(optimizer: torch.optim.Optimizer, model: nn.Module | None) -> dict[str, Tensor]:
    """Return the parameters that all ranks share: the optimizer's in its order, and then the rest of the model's."""
    ddp_ignored_tensors(model)  # marks those that the model lists only by name
    of_model: dict[Tensor, str] = {} if model is None else {p: name for name, p in model.named_parameters()}
    names = {p: of_model.get(p, str(index)) for index, p in enumerate(_parameters(optimizer))} | of_model
    return {name: p for p, name in names.items() if not is_ddp_ignored(p)}


def _fingerprint(
    optimizer: torch.optim.Optimizer, config: DecentConfig, model: nn.Module | None, fresh: bool
) -> dict[str, str]:
    """Validate the options, and return everything that must be equal on all ranks."""
    if isinstance(optimizer, LearnsFromAverages):
        raise ConfigError(
            'algorithm must be "pd" or "cpd" with LocalAdamW, which takes local steps, got "allreduce". '
            "Use decentralize() with torch.optim.AdamW."
        )
    check_patterns(config.buffers, [] if model is None else dict(model.named_buffers()))
    parameters = _named_parameters(optimizer, model)
    fingerprint: dict[str, str] = {"algorithm": config.algorithm}
    fingerprint |= {name: repr(getattr(config, name)) for name in _COMPARED}
    fingerprint["base optimizer"] = " and ".join(
        type(o).__name__ for o in getattr(optimizer, "optimizers", [optimizer])
    )
    fingerprint |= describe(parameters)
    fingerprint |= place_in_model(model)
    fingerprint["order of the parameters"] = ", ".join(parameters)
    if fresh and not config.sync_init:
        fingerprint |= digests(parameters)  # replicas that start apart would stay apart
    return fingerprint


def _broadcast_state_(optimizer: torch.optim.Optimizer, transport: Transport, source: int, bucket_bytes: int) -> None:
    """Load one rank's optimizer state on all ranks. It is serialized, because the others may have no state yet."""
    state_dict = optimizer.state_dict()
    # Hyperparameters go separately, because `weights_only` rejects some of them, such as NumPy's floats.
    groups = cast("list[list[dict[str, Any]]]", transport.gather(state_dict.pop("param_groups")))
    rates = [[float(group.get("lr") or 0) for group in of_rank] for of_rank in groups]
    if rates[transport.rank] != rates[source]:
        logger.warning(
            "This rank ran out of batches in join(), so its learning rate scheduler is behind. Advance the scheduler "
            "to optimizer.decent_step before training continues, or the replicas will diverge."
        )
    stream = io.BytesIO()
    if transport.rank == source:
        torch.save(state_dict, stream)
    size = cast("list[int]", transport.gather(stream.tell()))[source]
    data = bytearray(stream.getbuffer()) if transport.rank == source else bytearray(size)
    transport.broadcast_(torch.frombuffer(data, dtype=torch.uint8).split(bucket_bytes), source)
    if transport.rank != source:
        received = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
        optimizer.load_state_dict({**received, "param_groups": groups[source]})
