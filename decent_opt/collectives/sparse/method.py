"""One model's state under `sparse`, and the order of its events.

    exchange          a collective asks for the `turn`, and passes its gradients through the carry      `carry.py`
    optimizer step    the weights move as their public copy                                     `public_weights.py`
    next exchange     the carry is committed, or rolled back if the script has skipped the step          `usage.py`

Turns depend only on what all ranks share: the step counter, which gradients were exchanged, and votes. All else may
differ between ranks, and never selects a collective.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from decent_opt.collectives.sparse import hooks
from decent_opt.collectives.sparse.carry import Carry, Places
from decent_opt.collectives.sparse.optimizers import check_optimizer, is_wrapper, momentum_of
from decent_opt.collectives.sparse.public_weights import ONE_PARAMETER, PublicWeights, Spans
from decent_opt.collectives.sparse.usage import GradientUsage
from decent_opt.collectives.turns import WHOLE, Turn
from decent_opt.config import DecentConfig
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.steps import StepCounter

_PATIENCE = 100  # exchanges, which is more than most steps have


class Sparse:
    """The turns, the carry and the residuals of one model. The defaults suit an all-reduce without an attachment.

    Attributes:
        on_any_rank: A blocking logical OR over the model's ranks.
        steps: The counter that turns follow.
        has_attachment: Whether that counter is an attachment's, which reports the exchanges to it.
        ends_steps: Whether the model's optimizers end those steps. Otherwise the engine does.
        share: `weight_share` if weights cross the network, and otherwise 1.
        warmup_steps: The last step of `steps` that is not compressed, or 0.
        loss_scale: Returns the factor that the current gradients include.
        dense_keys: The gradients that are never sliced.
        has_replicas: Whether other ranks update the same weights.
        is_draining: Whether the model is paused or about to pause, so that nothing may be delayed.
        has_optimizer: Whether any optimizer has updated the model.
    """

    def __init__(self, config: DecentConfig) -> None:
        self.config = config
        self.period = config.slices
        self.carry = Carry(config)
        self.usage = GradientUsage(self.carry, self.period)
        self.on_any_rank: Callable[[bool], bool] = bool
        self.weights = PublicWeights(self._locate_exchanged)
        self.steps = StepCounter(lambda: None)
        self.has_attachment = False
        self.ends_steps = True
        self.share = 1.0
        self.warmup_steps = config.warmup_steps
        self.loss_scale: Callable[[], Tensor | float] = lambda: 1.0
        self.dense_keys: set[Hashable] = set()
        self.has_replicas = True
        self.is_draining = False
        self.has_optimizer = False
        self._streaks: dict[Hashable, range] = {}  # the latest consecutive steps that have exchanged a gradient
        self._exchanges = 0
        self._has_noted_irregular = False
        self._stepping: tuple[Optimizer, list[Tensor]] | None = None
        hooks.subscribe(self)

    @property
    def is_warming_up(self) -> bool:
        """Whether the current step sends whole gradients without quantization."""
        return self.warmup_steps > 0 and self.steps.number <= self.warmup_steps

    @property
    def moves_weights(self) -> bool:
        """Whether anything is delayed, so that the weights need the look-ahead."""
        return self.period > 1 or self.share < 1

    def resume_at(self, steps: int) -> None:
        """Shorten the warm-up by the steps of a checkpoint."""
        remaining = self.config.warmup_steps - steps
        self.warmup_steps = self.steps.number + remaining if remaining > 0 else 0

    # -- gradients -----------------------------------------------------------------------------------------------

    def turn(self, keys: Iterable[Hashable]) -> Turn:
        """Return the turn of gradients that are sent together now.

        They are sent whole unless the previous step had all of them too. Otherwise a layer that is used in every second
        step would always send the same slice, and so would a model that no known optimizer steps.
        """
        step = self.steps.number
        self.usage.begin_exchange(step)
        if self.ends_steps and self.period > 1:  # An engine applies all gradients or none.
            self.usage.check(step, self.on_any_rank)
        is_sliced = self._delays and not self.usage.is_irregular
        for key in keys:
            streak = self._streaks.get(key)
            first = streak.start if streak is not None and streak.stop >= step else step
            self._streaks[key] = range(first, step + 1)
            is_sliced &= first < step and key not in self.dense_keys
        return Turn(step % self.period, self.period) if is_sliced else WHOLE

    def delay_(self, values: Tensor, places: Places, turn: Turn) -> list[Tensor]:
        """Run `Carry.exchange_`."""
        return self.carry.exchange_(values, places, turn, self.loss_scale())

    def end_exchange(self, report: RunReport) -> None:
        """Count an exchange, and tell the user if gradients cannot be sliced."""
        if not self.has_attachment:
            self.steps.is_exchanging = False
        if self.usage.is_irregular and not self._has_noted_irregular:
            self._has_noted_irregular = True
            report.note(
                "sparse sends whole gradients for as long as the script discards gradients or loads weights in many "
                "steps, as with optimizers that take turns. Slices that wait for their turn would be lost."
            )
        self._exchanges += 1
        if self._exchanges == _PATIENCE and self.ends_steps and not self.has_optimizer:
            report.note(
                f"sparse has seen no torch optimizer step this model's parameters in {_PATIENCE} backward passes. It "
                "sends whole gradients until one does, so it cannot serve a script that keeps its own master weights."
            )

    def discard(self) -> None:
        """Note that the gradients since the last step are dropped, unless an optimizer steps before the next ones."""
        if not self.usage.has_stepped:
            self.usage.discard()

    # -- the script's calls --------------------------------------------------------------------------------------

    def before_step(self, optimizer: Optimizer, scaler: Any, claimed: set[Tensor]) -> None:
        """Copy the weights that an optimizer is about to update. Of nested calls, the innermost counts.

        Args:
            claimed: The tensors that a model with a later exchange moves, such as a new wrapper of the same module.

        Raises:
            ConfigError: If the optimizer trains this model, and is not supported.
        """
        if is_wrapper(optimizer):
            originals = getattr(optimizer, "inner_param_to_orig_param", {})  # of Megatron's offloaded weights
            self.weights.find(originals, originals)
            return
        self.weights.find(_tensors_of(optimizer), {})
        if not (own := self._own(optimizer)):
            return
        if scaler is not None:
            self.loss_scale = lambda: scaler._scale
        if getattr(optimizer, "found_inf", None):  # A fused optimizer skips on the device, so this waits for it.
            return
        self._stepping = optimizer, own
        pending = set(filter(self.usage.is_pending, own)) - claimed
        claimed |= pending
        momenta: dict[Tensor, float] = {}
        if pending and self.moves_weights:
            check_optimizer(optimizer)
            for group in optimizer.param_groups:
                tensors = [tensor for tensor in group["params"] if tensor in pending and tensor.grad is not None]
                momenta |= dict.fromkeys(tensors, momentum_of(group))
        self.weights.remember(momenta if self._delays else {})

    def after_step(self, optimizer: Optimizer) -> None:
        """Move the weights, and end the step."""
        if self._stepping is None or self._stepping[0] is not optimizer:
            return
        self.weights.publish(self.period, self.share)
        if self.is_draining:
            self.weights.flush(tensor for tensor in self._stepping[1] if tensor.grad is not None)
        self.usage.step(self._stepping[1])
        self._stepping = None
        self.has_optimizer = True
        if self.ends_steps:
            self.steps.end_step()

    def on_zero_grad(self, owner: Optimizer | nn.Module) -> None:
        """Note which of the model's gradients the script has cleared."""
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
        self.usage = GradientUsage(self.carry, self.period)
        self.steps = StepCounter(lambda: None)
        self.resume_at(steps)

    def clear(self) -> None:
        """Release the memory."""
        self.carry.clear()
        self.weights.drop()

    def close(self) -> None:
        """Release the memory, and leave the optimizers alone."""
        hooks.unsubscribe(self)
        self.clear()
        self._streaks.clear()

    @property
    def _delays(self) -> bool:
        return not self.is_draining and self.steps.number > self.warmup_steps

    def _own(self, owner: Optimizer | nn.Module) -> list[Tensor]:
        return list(filter(self.weights.knows, _tensors_of(owner)))

    def _locate_exchanged(self, tensors: Sequence[Tensor]) -> dict[Tensor, Spans]:
        return {tensor: ONE_PARAMETER for tensor in tensors if tensor in self._streaks}


def _tensors_of(owner: Optimizer | nn.Module) -> Iterator[Tensor]:
    if isinstance(owner, nn.Module):
        return owner.parameters()
    return (tensor for group in owner.param_groups for tensor in group["params"])
