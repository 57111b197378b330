"""One model's state under `sparse`, and the order of its events.

    an exchange begins    each rank notes what its script has done since the previous one    `usage.py`, `regularity.py`
    a step begins         with `tau="auto"`, the ranks may change p, the rank and `weight_share`      `auto_share.py`
                          they may raise the bits of whole gradients for Muon                        `whole_bits.py`
    an all-reduce ends    it looks whether the step is ordinary, and averages low-rank factors   `fresh_and_late.py`
    an exchange ends      the all-reduce's slices leave
    an optimizer steps    each rank checks how its script has edited the gradients and the weights    `edits.py`

A model that is sharded across hosts cannot wait for the end of its backward pass, and has three more:

    an exchange begins    the ranks vote on whether its steps are regular, and drop the carry if not   `pattern.py`
    a reduce-scatter      it asks for the `turn`, and delays and spreads its gradients                   `carry.py`
    an optimizer steps    the weights move as their public copy                                 `public_weights.py`

Turns depend only on what all ranks share: the step counter, which gradients were exchanged, and votes. All else may
differ between ranks, and never selects a collective.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence, Set
from functools import partial, wraps
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._debug import debug
from decent_opt._patching import once, patch
from decent_opt._private_api import SPARSE
from decent_opt.collectives.turns import WHOLE, Places, Turn
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.config.shares import MAX_RANK, weight_share_for
from decent_opt.config.switches import Switch
from decent_opt.errors import ConfigError
from decent_opt.monitoring.optimizer_events import (
    Order,
    after_closure,
    follow_scalers,
    members_of,
    scaled_step,
    subscribe,
)
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.steps import StepCounter
from decent_opt.replica.base_step import enclose_base_step, inherits_step
from decent_opt.replica.muon_bits import follow_new_muons, is_muon
from decent_opt.sparse.auto_share import AutoShare
from decent_opt.sparse.carry import Carry
from decent_opt.sparse.edits import Edits
from decent_opt.sparse.fresh_and_late import FreshAndLate, Replicas, Schedule, factor_entries
from decent_opt.sparse.optimizers import additive_class, momentum_of
from decent_opt.sparse.pattern import StepPattern
from decent_opt.sparse.public_weights import ONE_PARAMETER, PublicWeights, Spans
from decent_opt.sparse.reasons import REASONS
from decent_opt.sparse.regularity import Regularity
from decent_opt.sparse.usage import GradientUsage
from decent_opt.sparse.whole_bits import WholeBits

_PATIENCE = 100  # exchanges, which is more than most steps have
_READ_EVERY = 32  # Regular accumulation waits for the GPU only once in so many steps.
_models: WeakSet[Sparse] = WeakSet()
_lock = threading.Lock()  # Horovod connects on a thread.


class Sparse:
    """The turns, the delayed gradients and the residuals of one model. `bind` connects it to the model's other ranks.

    Attributes:
        steps: The counter that turns follow.
        has_attachment: Whether that counter is an attachment's, which reports the exchanges to it.
        period: The current p.
        bits: The bits per element in the current exchange.
        auto: Chooses it, unless the options have fixed it.
        warmup_steps: The last step of `steps` that is not compressed, or 0.
        loss_scale: Returns the factor that the current gradients include.
        dense_keys: The gradients that are never sliced.
        is_draining: Whether the model is paused or about to pause, so that nothing may be delayed.
        has_optimizer: Whether any optimizer has updated the model.
    """

    def __init__(self, config: DecentConfig) -> None:
        self.config = config
        self.carry = Carry(config)
        self.usage = GradientUsage()
        self.regularity = Regularity()
        self.weights = PublicWeights(self._locate_exchanged)
        self.warmup_steps = config.warmup_steps
        self.loss_scale: Callable[[], Tensor | float] = lambda: 1.0
        self.dense_keys: set[Hashable] = set()
        self.is_draining = False
        self.has_optimizer = False
        self._edits = Edits()
        self._streaks: dict[Hashable, range] = {}  # the latest consecutive steps that have exchanged a gradient
        self._replicas: dict[int, FreshAndLate] = {}  # by the ID of the transport; Megatron's experts have their own
        self._scaler: GradScaler | None = None  # of the current gradients
        self._stepping_scaler: GradScaler | None = None  # of the latest scaled step
        self._scaled_in: object = None  # the iteration of its latest loss; None if its `scale` bypasses our patch
        self._exchanges = 0
        self._earlier_steps = 0  # of a checkpoint
        self._notes: dict[str, str | None] = {}  # by topic; None once it is printed
        self._stepping: tuple[Optimizer, list[Tensor], bool] | None = None  # with whether its update is additive
        self.bind(())
        with _lock:
            _follow_optimizers()
            _models.add(self)

    def bind(
        self,
        levels: Sequence[Transport],
        steps: StepCounter | None = None,
        *,
        ends_steps: bool = True,
        has_replicas: bool = True,
        sends_weights: bool = False,
    ) -> None:
        """Connect the model to its other ranks. The defaults suit an all-reduce without an attachment.

        Args:
            levels: Transports that, one after the other, reach those ranks.
            steps: The counter of the model's attachment.
            ends_steps: Whether the model's optimizers end its steps. Otherwise the engine does.
            has_replicas: Whether other ranks update the same weights.
            sends_weights: Whether the model is sharded across hosts. Otherwise its weights are never touched.
        """
        self.pattern = StepPattern(levels, accumulates=ends_steps)
        self.steps = steps or StepCounter(lambda: None)
        self.steps.ignores_optimizers = True  # `after_update` knows which of them train this model.
        if self.config.slices > 1 or ends_steps:
            self.steps.agree_by(self._begin_exchange, lambda _: True)
        self.has_attachment = steps is not None
        self.ends_steps = ends_steps
        self.has_replicas = has_replicas
        self.sends_weights = sends_weights
        self.auto = AutoShare(levels, self.config.bits, sends_weights) if self.config.tau == "auto" else None
        self.period = 1 if self.auto else self.config.slices
        self.bits = self.config.bits
        self._whole = WholeBits(self.config, levels)

    @property
    def weight_share(self) -> float:
        """The current value of that option."""
        return weight_share_for(self.period) if self.config.weight_share == "auto" else self.config.weight_share

    @property
    def share(self) -> float:
        """`weight_share` if weights cross the network, and otherwise 1."""
        return self.weight_share if self.sends_weights else 1.0

    @property
    def is_warming_up(self) -> bool:
        """Whether the current step sends whole gradients without quantization."""
        return self.warmup_steps > 0 and self.steps.number <= self.warmup_steps

    @property
    def moves_weights(self) -> bool:
        """Whether anything of a sharded model is delayed, so that its weights need the look-ahead."""
        return self.sends_weights and (self.period > 1 or self.share < 1)

    def resume_at(self, steps: int) -> None:
        """Count the steps of a checkpoint, which shorten the warm-up and allow a larger p."""
        self._earlier_steps = steps - self.steps.number
        remaining = self.config.warmup_steps - steps
        self.warmup_steps = self.steps.number + remaining if remaining > 0 else 0

    # -- gradients -----------------------------------------------------------------------------------------------

    def schedule(
        self, keys: Sequence[Hashable], levels: Sequence[Transport], is_exact: Callable[[], bool], are_sums: bool
    ) -> Schedule:
        """Return what applies to a bucket of the all-reduce over `levels`. Collective, and in program order.

        Args:
            is_exact: Returns whether the step, once it has begun, is not quantized.
            are_sums: Whether the gradients include the result of an earlier exchange.
        """
        if not (self.has_attachment or self.steps.is_exchanging):
            if not self.steps.number:
                self.bind(levels)
            self.steps.begin_exchange()
        period = self._current_period()
        self._extend_streaks(keys)
        self.regularity.note_gradients(are_sums)
        if are_sums and period > 1:
            _explain(self._notes, "sums")
        step = self.steps.number
        whole_bits = self._whole_bits(step)
        max_rank = self.auto.max_rank if self.auto else MAX_RANK
        scale = self.loss_scale()
        schedule = Schedule(step, period, self.config.bits, whole_bits, scale, max_rank, self.sends_weights)
        if self.auto:
            is_starting = self.auto.is_about_to_start and step >= self.warmup_steps
            schedule = schedule._replace(is_preset=True, needs_norms=is_starting)
        else:
            schedule = schedule._replace(needs_norms=self.period > 1 and step == self.warmup_steps)
        return schedule._replace(bits=None, whole_bits=None) if is_exact() else schedule

    def delayed_of(self, replicas: Replicas) -> FreshAndLate:
        """Return the delayed gradients of an all-reduce."""
        if (key := id(replicas.transport)) not in self._replicas:
            self._replicas[key] = FreshAndLate(replicas, self.regularity, partial(_explain, self._notes))
        return self._replicas[key]

    def wait_for_slices(self) -> None:
        """Wait until no slice is in flight."""
        for replicas in list(self._replicas.values()):
            replicas.transfers.wait()

    def turn(self, keys: Iterable[Hashable]) -> Turn:
        """Return the turn of sharded gradients that are sent together now.

        They are sent whole unless the previous step had all of them too. Otherwise a layer that is used in every second
        step would always send the same slice.
        """
        period = self._current_period()
        is_sliced = self._extend_streaks(keys) and period > 1
        return Turn(self.steps.number % period, period, bool(self.auto)) if is_sliced else WHOLE

    def reserve(
        self, gradients: Set[Hashable], sent: Places, own: Places, device: torch.device, levels: Sequence[Transport]
    ) -> None:
        """Run `Carry.reserve`."""
        self.carry.reserve(gradients, sent, own, device, levels)

    def delay_(self, values: Tensor, places: Places, turn: Turn) -> None:
        """Run `Carry.exchange_`."""
        self.count(values)
        self.carry.exchange_(values, places, turn, self.steps.number, self.loss_scale())

    def spread_(self, values: Tensor, places: Places, turn: Turn) -> None:
        """Run `Carry.spread_`."""
        self.carry.spread_(values, places, turn, self.steps.number, self.loss_scale())

    def count(self, values: Tensor, matrices: tuple[Matrix, ...] = ()) -> None:
        """Note gradients that would cross the link if all were whole, and the matrices of replicas among them."""
        if self.auto:
            self.auto.elements += values.numel()
            self.auto.factor_entries += factor_entries(matrices)
            self.auto.device = values.device

    def drop_delayed(self) -> None:
        """Forget all delayed gradients. All ranks must do so between the same two exchanges."""
        self.carry.drop()
        while self._replicas:
            self._replicas.popitem()[1].clear()

    def end_exchange(self, report: RunReport) -> None:
        """Count an exchange, and tell the user if gradients cannot be sliced."""
        if not self.has_attachment:
            self.steps.is_exchanging = False
        if self.auto:
            self.auto.report = report
        self.usage.may_be_cleared = self.sends_weights and self.config.slices > 1 and not self.usage.has_stepped
        self.usage.may_synchronize = not self.pattern.passes_left or self.steps.number % _READ_EVERY == 0
        if self.period > 1 and self._delays and (self.sends_weights or self.regularity.has_looked):
            self._edits.end_exchange(self.usage.stepped)
        else:
            self._edits.clear()
        self._exchanges += 1
        if self._exchanges == _PATIENCE and not self.has_optimizer:
            report.note(
                f"sparse has seen no torch optimizer step this model's parameters in {_PATIENCE} backward passes. It "
                "sends whole gradients until one does, so it cannot serve a script that keeps its own master weights."
            )
        is_paused = self.sends_weights and self.pattern.was_interrupted and not self.pattern.is_slicing
        if is_paused and self.period > 1 and "optimizer" not in self._notes:
            self._notes.setdefault(
                "pattern",
                f"sparse sends whole gradients in step {self.steps.number}, because the script has discarded or "
                "edited gradients, changed weights or run more backward passes than before. It slices them again "
                f"whenever the steps are regular; {report.usage.spell_switch(Switch.DEBUG)} logs each change.",
            )
        for topic, note in list(self._notes.items()):
            if note is not None:
                report.note(note)
                self._notes[topic] = None

    def discard(self) -> None:
        """Note that the gradients since the last step are dropped, unless an optimizer steps before the next ones."""
        if not self.usage.has_stepped:
            self.usage.discard()

    def _current_period(self) -> int:
        """Return p, or 1 if this exchange must send whole gradients. The first call in each is collective."""
        step = self.steps.number
        self._drop_discarded()
        self.usage.begin_exchange()
        if self.auto and self._delays:
            if self.auto.is_due(step):
                self.wait_for_slices()
            self.period = self.auto.choose(step, self._earlier_steps, self.period)
        may_slice = self.config.slices > 1 and self._delays and (not self.sends_weights or self.pattern.allows_slices())
        period = self.period if may_slice else 1
        self.bits = self.config.bits if period > 1 else self._whole_bits(step)
        return period

    def _whole_bits(self, step: int) -> int:
        """Return the bits of whole gradients. Collective if a vote on them is due."""
        if self._whole.is_due(step):
            for replicas in self._replicas.values():
                replicas.free_link()
            self._whole.vote(step, self.has_optimizer)
            if self._whole.is_settled:
                self._notes["bits"] = (
                    f"whole gradients take {self._whole.bits} bits, because Muon trains worse with {self.config.bits}"
                )
        return self._whole.bits

    def _extend_streaks(self, keys: Iterable[Hashable]) -> bool:
        """Note that gradients are exchanged, and return whether all may be sliced and were in the previous step too."""
        step = self.steps.number
        are_regular = True
        for key in keys:
            streak = self._streaks.get(key)
            first = streak.start if streak is not None and streak.stop >= step else step
            self._streaks[key] = range(first, step + 1)
            are_regular &= first < step and key not in self.dense_keys
        return are_regular

    def _begin_exchange(self, has_ended: bool) -> Callable[[], bool]:
        self.regularity.begin_exchange(self.usage.has_applied_all)
        self.usage.check_states()
        self._drop_discarded()
        return self.pattern.begin_exchange(has_ended)

    def _drop_discarded(self) -> None:
        """Drop a sharded model's carry after a discard, because it mixes the discarded gradients with older ones."""
        if self.usage.has_discarded:
            if self.usage.has_lost_all:
                self.regularity.restart()
            self.usage.forget_discards()
            self.carry.drop()
            self.pattern.has_deviated = True

    # -- the script's calls --------------------------------------------------------------------------------------

    def before_update(self, optimizer: Optimizer, is_additive: bool, claimed: set[Tensor]) -> None:
        """Copy the weights that an optimizer is about to update. Of nested calls, the innermost counts.

        Args:
            is_additive: Whether it will only add to them. Otherwise they move as it decides.
            claimed: The tensors that a model with a later exchange moves, such as a new wrapper of the same module.

        Raises:
            ConfigError: If the step trains a sharded model, and is being captured into a CUDA graph.
        """
        self.weights.find(_tensors_of(optimizer), {})
        if not (own := self._own(optimizer)):
            return
        if self.sends_weights and own[0].is_cuda and torch.cuda.is_current_stream_capturing():
            raise ConfigError(
                "optimizer.step() must stay outside CUDA graphs with sparse, because replays would skip the "
                "look-ahead, got a capture. In Megatron, turn off optimizer_cuda_graph."
            )
        if (scaled := scaled_step()) is not None:
            SPARSE.check(scaled.scaler)
            if scaled.scaler is not self._scaler and self.has_optimizer:  # The carry has the wrong scale.
                self.usage.lose()
            self._use_scaler(scaled.scaler)
            self._stepping_scaler = scaled.scaler
        if getattr(optimizer, "found_inf", None):  # A fused optimizer skips on the device, so this waits for it.
            return
        is_additive |= not self.sends_weights  # Only the look-ahead needs that.
        pending = set(filter(self.usage.is_pending, own)) - claimed
        claimed |= pending
        self._stepping = optimizer, own, is_additive or not pending
        found = self._edits.before_update()
        if found.has_new_edit or found.has_reset:
            self.usage.discard_all()
        if found.has_reset:
            self.usage.lose()
        elif found.has_new_edit:
            _explain(self._notes, "edited")
        if self.auto and pending:
            self.auto.before_update(optimizer, is_additive, self.steps.number)
        momenta: dict[Tensor, float] = {}
        if is_additive and self.moves_weights and self._delays:
            for group in optimizer.param_groups:
                tensors = [tensor for tensor in group["params"] if tensor in pending and tensor.grad is not None]
                momenta |= dict.fromkeys(tensors, momentum_of(group))
        if any(tensor.itemsize < 4 for tensor in momenta):
            self._notes.setdefault(
                "dtype",
                "warning: the optimizer updates 16-bit weights, whose rounding errors the look-ahead of sparse "
                "amplifies. Keep float32 master weights, as in mixed precision, or use the default method.",
            )
        self.weights.remember(momenta)

    def after_update(self, optimizer: Optimizer) -> None:
        """Move the weights, and end the step."""
        if self._stepping is None or self._stepping[0] is not optimizer:
            return
        _, own, is_additive = self._stepping
        self._stepping = None
        self.weights.publish(self.period, self.share)
        if self._catches_up or not self.moves_weights:
            self.weights.flush(tensor for tensor in own if tensor.grad is not None)
        if (self.moves_weights or self.auto) and not is_additive:
            self.pattern.has_deviated = True
            self._notes.setdefault(
                "optimizer",
                f"warning: sparse sends whole gradients and moves all weights, without its look-ahead, because this "
                f"{type(optimizer).__name__} is not known to only add updates to the weights (docs/sparse.md).",
            )
        self._edits.after_update()
        self.usage.step(optimizer, own)
        self.pattern.has_stepped = True
        self.has_optimizer = True
        if self.ends_steps:
            self.steps.end_step()

    def on_create(self, optimizer: Optimizer) -> None:
        """Note a new optimizer now, because the gradients of its first step precede that step."""
        self.usage.replace_owner(_tensors_of(optimizer))

    def on_muon(self, optimizer: Optimizer) -> None:
        """Note whether a Muon that is about to step trains this model."""
        if not self._whole.has_muon:
            tensors = list(_tensors_of(optimizer))
            self._whole.has_muon = bool(self._own(optimizer) or self.weights.locate(tensors).keys() & tensors)

    def on_scale(self, scaler: GradScaler, is_new: bool) -> None:
        """Follow a scaler that scales a loss. A new one replaces the model's, unless that is used again."""
        if scaler is self._stepping_scaler or (is_new and self._scaler is not None):
            self._use_scaler(scaler)
        if scaler is self._scaler:
            self._scaled_in = _iteration_of(scaler)

    def on_zero_grad(self, owner: Optimizer | nn.Module) -> None:
        """Note which of the model's gradients the script clears."""
        if self.ends_steps and isinstance(owner, Optimizer) and not _is_wrapper(owner):
            self.weights.find(_tensors_of(owner), {})  # It may not have stepped yet.
        self.usage.discard(tensor for tensor in self._own(owner) if tensor.requires_grad)

    def on_load(self, owner: Optimizer | nn.Module) -> None:
        """Run `restart` if the script has loaded the state of the model or of its optimizer."""
        if self._own(owner):
            self.restart()

    def restart(self) -> None:
        """Forget what was computed for other weights. Replicas notice by content that their residuals are stale."""
        self.usage.lose()
        if not self.has_replicas:
            self.weights.drop()

    def reconnect(self, steps: int) -> None:
        """Start from the state that a new worker has, after so many steps."""
        self.clear()
        self._streaks.clear()
        self.usage = GradientUsage()
        self.regularity = Regularity()
        self.bind(())
        self.resume_at(steps)

    def clear(self) -> None:
        """Release the memory."""
        self.drop_delayed()
        self._edits.clear()
        self.carry.clear()
        self.weights.drop()

    def close(self) -> None:
        """Release the memory, and leave the optimizers alone."""
        with _lock:
            _models.discard(self)
        self.clear()
        self._streaks.clear()

    @property
    def _delays(self) -> bool:
        return not self._catches_up and self.steps.number > self.warmup_steps

    @property
    def _catches_up(self) -> bool:
        """Whether this step must get all that is delayed, because a pause or the run's end follows."""
        return self.is_draining or (self.auto is not None and self.auto.steps_left == 1)

    def _use_scaler(self, scaler: GradScaler) -> None:
        if scaler is not self._scaler:
            self._scaled_in = None
        self._scaler = scaler
        self.loss_scale = self._scale_of_scaler

    def _scale_of_scaler(self) -> Tensor | float:
        # A loss may have been scaled before another optimizer's step, but not before the scaler's `update`.
        is_over = self._scaled_in is not None and self._scaled_in is not _iteration_of(self._scaler)
        scale: Tensor | None = getattr(self._scaler, "_scale", None)
        return 1.0 if scale is None or is_over else scale

    def _own(self, owner: Optimizer | nn.Module) -> list[Tensor]:
        return list(filter(self.weights.knows, _tensors_of(owner)))

    def _locate_exchanged(self, tensors: Sequence[Tensor]) -> dict[Tensor, Spans]:
        return {tensor: ONE_PARAMETER for tensor in tensors if tensor in self._streaks}


def _explain(notes: dict[str, str | None], reason: str) -> None:
    debug("whole gradients: %s", reason)
    if reason != "irregular" or notes.keys().isdisjoint(("sums", "edited")):  # Those two name its cause.
        notes.setdefault(reason, REASONS[reason])


def _tensors_of(owner: Optimizer | nn.Module) -> Iterator[Tensor]:
    if isinstance(owner, nn.Module):
        return owner.parameters()
    return (tensor for group in owner.param_groups for tensor in group["params"])


def _iteration_of(scaler: GradScaler | None) -> object:
    """Return an object that each `update` replaces. Steps cannot tell: an iteration may have none, or several."""
    return getattr(scaler, "_per_optimizer_states", None)


def _is_wrapper(optimizer: Optimizer) -> bool:
    """Return whether other optimizers make its updates, as in `ZeroRedundancyOptimizer`."""
    return additive_class(optimizer) is None and bool(members_of(optimizer))


@once
def _follow_optimizers() -> None:
    follow_scalers()
    _follow_scaled_losses()
    follow_new_muons()
    subscribe("create", Order.METHOD, partial(_for_all_models, Sparse.on_create))
    subscribe("before_update", Order.METHOD, _before_update)
    subscribe("after_update", Order.METHOD, partial(_for_all_models, Sparse.after_update))
    subscribe("zero_grad", Order.METHOD, partial(_for_all_models, Sparse.on_zero_grad))
    subscribe("load", Order.METHOD, partial(_for_all_models, Sparse.on_load))
    subscribe("load_weights", Order.METHOD, partial(_for_all_models, Sparse.on_load))


def _follow_scaled_losses() -> None:
    """Patch `GradScaler.scale`. A step names its scaler too late, since the backward pass needs the scale."""
    original = GradScaler.scale
    seen: WeakSet[GradScaler] = WeakSet()

    @wraps(original)
    def scale(scaler: GradScaler, *args: Any, **kwargs: Any) -> Any:
        _for_all_models(Sparse.on_scale, scaler, scaler not in seen)
        seen.add(scaler)
        return original(scaler, *args, **kwargs)

    patch("torch.amp.GradScaler", scale=scale)


@untraced
def _before_update(optimizer: Optimizer, is_in_base_step: bool = False) -> None:
    if is_muon(optimizer):  # DeepSpeed's is also the wrapper of an Adam.
        _for_all_models(Sparse.on_muon, optimizer)
    if _is_wrapper(optimizer):
        originals = getattr(optimizer, "inner_param_to_orig_param", {})  # of Megatron's offloaded weights
        _for_all_models(lambda model: model.weights.find(originals, originals))
        return
    base = additive_class(optimizer)
    is_additive = base is not None and (is_in_base_step or inherits_step(optimizer, base))
    if base is not None and not is_additive and any(model.sends_weights for model in _all_models()):
        enclose_base_step(base, _follow_base_step)
    _for_all_models(Sparse.before_update, optimizer, is_additive, set())


def _follow_base_step(
    _: type[Optimizer], update: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    """Report the update of a known `step`, if a subclass has called it."""
    optimizer = args[0]
    if (base := additive_class(optimizer)) is None or inherits_step(optimizer, base):
        return update(*args, **kwargs)
    args, kwargs = after_closure(partial(_before_update, optimizer, is_in_base_step=True), args, kwargs)
    result = update(*args, **kwargs)
    _for_all_models(Sparse.after_update, optimizer)
    return result


@untraced
def _for_all_models(method: Callable[..., None], *arguments: object) -> None:
    for model in _all_models():
        method(model, *arguments)


def _all_models() -> list[Sparse]:
    """Return the models of this process, beginning with the one that has exchanged gradients last."""
    with _lock:
        return sorted(_models, key=lambda model: -model.usage.exchanged_at)


def wait_for_all_slices() -> None:
    """Wait until no model of this process has slices in flight."""
    _for_all_models(Sparse.wait_for_slices)
